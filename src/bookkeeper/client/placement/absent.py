"""Finds the bookies that a new ledger may name although they are not writable (spec client §3.3).

Only a bookie with a cookie qualifies, which excludes decommissioned ones. A cookie outlives a drained or replaced
machine, though, so bookies that existing ledgers name come first. The order affects only how soon the missing replica
is restored: entries need their full ack quorum on the other bookies in any case.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import aclosing
from typing import NamedTuple

from ...metadata.api import BookieDirectory, LedgerStore
from ...metadata.ledger_metadata import LedgerMetadata
from ...metadata.walking import records
from ...runtime import Runtime
from ...types import BookieId

SAMPLE_LEDGERS = 1000
"""The most ledgers that are read to find out which bookies are in use."""

SAMPLE_SECONDS = 30.0
"""How long that result is reused."""


class Sample(NamedTuple):
    """The bookies that the oldest ledgers name, and whether those are all ledgers."""

    in_use: Collection[BookieId]
    is_complete: bool


class AbsentBookies:
    """Ranks the members of the cluster that are down or read-only."""

    def __init__(self, runtime: Runtime, discovery: BookieDirectory, ledgers: LedgerStore) -> None:
        self._runtime = runtime
        self._discovery = discovery
        self._ledgers = ledgers
        self._sampling = asyncio.Lock()  # a broker opens many partitions at once
        self._sample = Sample((), False)
        self._expires = float("-inf")

    async def ranked(self, writable: Collection[BookieId], read_only: Collection[BookieId]) -> list[BookieId]:
        """List the absent bookies, the likeliest to accept writes again first. Raises `MetadataError`."""
        absent = (await self._discovery.list_all()).value.difference(writable)
        in_use = (await self.sample()).in_use if len(absent) > 1 else ()
        return sorted(absent, key=lambda bookie: (bookie not in in_use, bookie in read_only, bookie))

    async def sample(self) -> Sample:
        """Return a recent sample of the bookies in use. Raises `MetadataError`."""
        async with self._sampling:
            if self._runtime.now() >= self._expires:
                self._sample = await self._read_sample()
                self._expires = self._runtime.now() + SAMPLE_SECONDS
        return self._sample

    async def _read_sample(self) -> Sample:
        named: set[BookieId] = set()
        count = 0
        async with aclosing(records(self._ledgers)) as found:
            async for _, record in found:
                if isinstance(record, LedgerMetadata):
                    named.update(*record.ensembles.values())
                count += 1
                if count == SAMPLE_LEDGERS:
                    break
        return Sample(named, count < SAMPLE_LEDGERS)
