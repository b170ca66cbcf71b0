"""Reads the last add confirmed (LAC) from all bookies of the current ensemble (spec client §9.8).

Every valid response raises the handle's LAC, even after the operation has completed. A response with a wrong digest
does not count towards quorum coverage.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from functools import partial

from ...errors import DigestMismatchError, LedgerRecoveryError, from_code
from ...protocol.messages import ReadLacRequest, ReadLacResponse, ReadRequest, ReadResponse, Response
from ...quorum.coverage import CoverageSet, is_known
from ...types import INVALID_ENTRY_ID, LAST_ADD_CONFIRMED
from ..wire.results import CLIENT_CLOSED, DIGEST_MISMATCH, OK, READ, UNAUTHORIZED
from .fetch import LedgerReads, send


class _EnsembleRead(ABC):
    """Asks every bookie of a ledger's last ensemble for the LAC. Subclasses decide when the responses suffice."""

    def __init__(self, reads: LedgerReads, *, explicit: bool) -> None:
        """Prepare to ask the ledger's last ensemble for the LAC, by reading the last entry or, if `explicit`, by
        sending READ_LAC, which also returns the explicit LAC."""
        self._reads = reads
        self._explicit = explicit
        self._ensemble = reads.current_metadata().last_ensemble[1]
        self._in_flight = len(self._ensemble)
        self._lac = INVALID_ENTRY_ID  # the highest received
        self._result: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    async def run(self) -> int:
        """Return the highest LAC received. Raises `BKError`."""
        ledger_id = self._reads.ledger_id
        for index, bookie in enumerate(self._ensemble):
            request = ReadLacRequest(ledger_id) if self._explicit else ReadRequest(ledger_id, LAST_ADD_CONFIRMED)
            send(self._reads.context, bookie, request, partial(self._on_reply, index))
        return await self._result

    @abstractmethod
    def _record(self, index: int, code: int) -> None:
        """Count one bookie's response to the LAC request, and finish the read if the responses now suffice."""

    def _on_reply(self, index: int, code: int, response: Response | None) -> None:
        self._in_flight -= 1
        if code == OK and response is not None:
            try:
                lac, length = self._lac_in(response)
            except DigestMismatchError:
                code = DIGEST_MISMATCH
            else:
                self._lac = max(self._lac, lac)
                self._reads.raise_lac(lac, length)
        if self._result.done():
            return
        if code in (UNAUTHORIZED, CLIENT_CLOSED):
            bookie = self._ensemble[index] if code == UNAUTHORIZED else None
            self._result.set_exception(from_code(code, ledger_id=self._reads.ledger_id, bookie=bookie))
        else:
            self._record(index, code)

    def _lac_in(self, response: Response) -> tuple[int, int]:
        """Return the LAC in a response and the ledger's length (0 if unknown). Raises `DigestMismatchError`."""
        digest = self._reads.digest
        ledger_id = self._reads.ledger_id
        lac, length = INVALID_ENTRY_ID, 0
        if isinstance(response, ReadLacResponse):
            if response.lac_body:
                lac = digest.verify_lac(ledger_id, response.lac_body)
            if response.last_entry:
                lac = max(lac, digest.verify(ledger_id, None, response.last_entry)[0])
        elif isinstance(response, ReadResponse):
            lac, length, _ = digest.verify(ledger_id, None, response.entry or b"")
        return lac, length


class LacRead(_EnsembleRead):
    """Asks all bookies of the ensemble for the LAC and returns the highest value. It waits until the bookies that have
    not responded are too few to form an ack quorum."""

    def __init__(self, reads: LedgerReads, *, explicit: bool) -> None:
        super().__init__(reads, explicit=explicit)
        self._coverage = CoverageSet(reads.distribution)
        self._last_error = READ

    def _record(self, index: int, code: int) -> None:
        self._coverage.add(index, code)
        if not is_known(code):
            self._last_error = code
        if self._coverage.covered:
            self._result.set_result(self._lac)
        elif self._in_flight == 0:
            self._result.set_exception(from_code(self._last_error, ledger_id=self._reads.ledger_id))


class TryLacRead(_EnsembleRead):
    """Asks each bookie once for the LAC. Finishes when one reports more than the `known` LAC, or all have responded."""

    def __init__(self, reads: LedgerReads, known: int) -> None:
        super().__init__(reads, explicit=False)
        self._known = known
        self._valid = False

    def _record(self, index: int, code: int) -> None:  # noqa: ARG002
        self._valid = self._valid or is_known(code)
        if self._lac > self._known or (self._in_flight == 0 and self._valid):
            self._result.set_result(self._lac)
        elif self._in_flight == 0:
            problem = "no bookie of the ensemble sent a valid response"
            self._result.set_exception(LedgerRecoveryError(problem, ledger_id=self._reads.ledger_id))
