"""`Admin.ledgers`: lists, diagnoses and deletes ledgers without their passwords."""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Collection, Mapping
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial

from ..autorecovery.diagnosis import Findings, Verdict, collect_findings, judge
from ..autorecovery.manual import stores_entries
from ..client.deletion import NOT_FENCED, fence_segment, is_open_segment, refuse_segment
from ..client.store import Calls, OwnerLoop, StoreLedgers
from ..doctor.wording import examples
from ..errors import CorruptMetadata, NoSuchLedger, NoSuchLedgerOnMetadataError, StalePlanError
from ..metadata.ledger_metadata import LedgerMetadata, same_ledger
from ..metadata.update import remove_ledger
from ..metadata.walking import records
from ..types import BookieId
from .context import Operations, check_range, check_type, listed, operation

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ListedLedger:
    """One ledger of a listing."""

    ledger_id: int
    metadata: LedgerMetadata | None = None
    """None if the metadata was not requested, or cannot be parsed."""
    error: str = ""
    """The reason why the metadata cannot be parsed, or empty."""


@dataclass(frozen=True, slots=True)
class EntryDiagnosis:
    """The state of each replica of an entry, and whether the entry can be read."""

    findings: Findings
    verdict: Verdict


@dataclass(frozen=True, slots=True)
class DeletionPlan:
    """The ledgers that `Ledgers.delete` will delete."""

    ledgers: Mapping[int, LedgerMetadata | None]
    """Each ledger's metadata when the plan was made, by id. None if it was absent or could not be parsed."""


class Ledgers(Operations):
    """Lists, diagnoses and deletes ledgers. To read one without its password, use `client.open_ledger_as_admin`."""

    async def scan(self, *, metadata: bool = False, bookie: str | None = None) -> AsyncGenerator[ListedLedger, None]:
        """Iterate over all ledgers in order of id, in constant memory. With `metadata`, also read each one's metadata.

        `bookie` keeps only the ledgers that store, or may still write, entries on that bookie.
        """
        store = StoreLedgers(self._driver.ledgers, Calls(OwnerLoop(), self._context.uri, self._context.timeout_seconds))
        if bookie is None and not metadata:
            async with aclosing(store.ranges()) as ranges:
                async for bucket in ranges:
                    for ledger_id in bucket.ids:
                        yield ListedLedger(ledger_id)
            return
        async with aclosing(records(store)) as found:
            async for ledger_id, record in found:
                if isinstance(record, CorruptMetadata):
                    if bookie is None:
                        yield ListedLedger(ledger_id, error=str(record))
                elif bookie is None or stores_entries(record, BookieId(bookie)):
                    yield ListedLedger(ledger_id, record if metadata else None)

    @operation
    async def metadata(self, ledger_id: int) -> LedgerMetadata:
        """Return a ledger's metadata. Raises `NotFoundError`."""
        check_range("the ledger id", ledger_id)
        return (await self._driver.ledgers.read(ledger_id)).value

    @operation
    async def why(self, ledger_id: int, entry_id: int | None = None) -> EntryDiagnosis:
        """Explain why an entry, by default the last one, can or cannot be read. Raises `NotFoundError`."""
        check_range("the entry id", entry_id or 0)
        try:
            findings = await collect_findings(self._driver, self._context.client, ledger_id, entry_id)
        except NoSuchLedgerOnMetadataError:
            raise NoSuchLedgerOnMetadataError(
                f"there is no ledger {ledger_id}: it was never created, or has been deleted", ledger_id=ledger_id
            ) from None
        return EntryDiagnosis(findings, judge(findings))

    @operation
    async def plan_delete(
        self, ledger_ids: Collection[int], *, missing_ok: bool = False, ignore_stream: bool = False
    ) -> DeletionPlan:
        """Read the ledgers to delete.

        Raises `NotFoundError` for an unknown id, unless `missing_ok` is set, and `UnsafeOperationError` for a ledger of
        a stream or topic, unless `ignore_stream` is set.
        """
        found: dict[int, LedgerMetadata | None] = {}
        for ledger_id in listed("the ledger ids", ledger_ids):
            check_range("a ledger id", ledger_id)
            found[ledger_id] = None
            try:
                found[ledger_id] = (await self._driver.ledgers.read(ledger_id, fresh=True)).value
            except CorruptMetadata:
                continue  # an unreadable record may be deleted
            except NoSuchLedger as error:
                if not missing_ok:
                    raise NoSuchLedgerOnMetadataError(str(error), ledger_id=ledger_id) from error
        known = [each for each in found.values() if each is not None]
        if not ignore_stream:
            for record in known:
                refuse_segment(record)
        if unclosed := [str(each.ledger_id) for each in known if not (each.closed or is_open_segment(each))]:
            log.warning("ledger %s: still open; a running writer does not notice the deletion", examples(unclosed))
        return DeletionPlan(found)

    @operation
    async def delete(self, plan: DeletionPlan) -> None:
        """Delete the planned ledgers. Bookies reclaim the space at a later garbage collection.

        The writer of a stream's segment is fenced first, unless the connection is `metadata_only`.
        Raises `StalePlanError`, and stops, at an id that now belongs to a different ledger.
        """
        check_type("the plan", plan, DeletionPlan)
        for ledger_id, planned in plan.ledgers.items():
            if is_open_segment(planned):
                if (client := self._context.connected_client) is None:
                    log.warning(NOT_FENCED, ledger_id, "the connection is metadata_only")
                else:
                    await fence_segment(client.context, ledger_id)
            if not await remove_ledger(self._driver.ledgers, ledger_id, partial(_is_planned, planned)):
                raise StalePlanError(f"ledger {ledger_id} was created while this command ran, so it is kept")


def _is_planned(planned: LedgerMetadata | None, current: LedgerMetadata) -> bool:
    return planned is not None and same_ledger(planned, current)
