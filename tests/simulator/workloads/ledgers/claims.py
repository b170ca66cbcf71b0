"""Simulated clients that race to become the writer of a ledger that was created in advance without one. At most one may
succeed."""

from __future__ import annotations

import asyncio
import random

from bookkeeper.client.client import BookKeeper
from bookkeeper.client.writer import LedgerWriter
from bookkeeper.errors import BKError, IllegalOpError

from ...checkers.history import LedgerHistory, Violation
from .programs import PASSWORD, Programs, time_limit


class Claimers:
    """Simulated clients that reserve ledgers (`reserve_ledger`) and race to become their writer (`claim_ledger`)."""

    def __init__(self, programs: Programs) -> None:
        self._programs = programs
        self._reserved: list[LedgerHistory] = []
        """The reserved ledgers, oldest first."""
        self._writers: dict[int, str] = {}
        """For each ledger that was created without a writer, the machine that won the race to become its writer."""

    async def run(self, bk: BookKeeper, rng: random.Random) -> None:
        """Try to claim the most recently reserved ledger and write to it. Sometimes reserves a new ledger first."""
        if (
            not self._reserved
            or self._reserved[-1].ledger_id not in self._programs.history.ledgers
            or rng.random() < 0.2
        ):
            await self._reserve(bk)
        ledger = self._reserved[-1]
        try:
            async with time_limit("claiming a ledger"):
                writer = await bk.claim_ledger(ledger.ledger_id, password=PASSWORD)
        except IllegalOpError:
            self._programs.sometimes("claim: another client was first")
            await self._await_reservation(ledger, rng)
            return
        name = bk.context.runtime.hostname()
        first = self._writers.get(ledger.ledger_id)
        if first is not None:
            raise Violation(f"ledger {ledger.ledger_id} was claimed by {first}, and by {name}")
        self._writers[ledger.ledger_id] = name
        self._programs.sometimes("claim: became the writer")
        await self._write(writer, ledger, rng)

    async def _await_reservation(self, ledger: LedgerHistory, rng: random.Random) -> None:
        """Wait up to a second for a client to reserve a newer ledger than `ledger`."""
        for _ in range(rng.randint(1, 50)):
            if self._reserved[-1] is not ledger:
                return
            await asyncio.sleep(0.02)

    async def _reserve(self, bk: BookKeeper) -> None:
        async with time_limit("reserving a ledger"):
            ledger_id = await bk.reserve_ledger(**self._programs.ledger_arguments)
        self._reserved.append(self._programs.track(ledger_id))

    async def _write(self, writer: LedgerWriter, ledger: LedgerHistory, rng: random.Random) -> None:
        try:
            for _ in range(rng.randint(0, 5)):
                await self._programs.append(writer, ledger)
        finally:
            async with time_limit("closing a ledger"):
                try:
                    await writer.close()
                except BKError as error:
                    self._programs.sometimes(f"close: {type(error).__name__}")
