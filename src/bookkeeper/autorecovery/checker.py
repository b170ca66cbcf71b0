"""Checks whether a ledger's replicas are where its metadata says (spec autorecovery-admin §5.2).

- An unavailable bookie always counts as bad, even if it stores no entries, so that the metadata stops naming it.
- From every other bookie, the first and last entry of each fragment are read, plus a percentage of those between.
  Unlike in Java, a copy counts only if its digest and ids are right (`client.reads.replicas`).
- A ledger that is not closed is checked only up to its last add confirmed.
- Of a tiered ledger nothing is read. Any other ledger with an upload is read from the bucket if a bookie lacks it, so
  its bookies must also list the entries.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from dataclasses import dataclass
from itertools import islice

from ..client.context import ClientContext
from ..client.reads.replicas import Copy, Replicas, Reply
from ..metadata.cluster_state.tier_record import tier_record
from ..metadata.ledger_metadata import LedgerMetadata
from ..protocol.digest import Digest, digest_for
from ..runtime import Runtime
from ..types import BookieId, DigestType
from .fragments import Fragment, fragments_of
from .gaps import GapFinder

READS_AT_ONCE = 512
"""The most reads in flight to one bookie, unless `inFlightReadEntryNumInLedgerChecker` is lower."""


@dataclass(frozen=True, slots=True)
class Damage:
    """An under-replicated fragment, with the ensemble indexes of the bookies that lack entries or are unavailable."""

    fragment: Fragment
    bad: frozenset[int]
    silent: frozenset[BookieId] = frozenset()
    """The bad bookies that are unregistered or did not respond. Their copies may be intact."""
    failed_reads: tuple[tuple[int, int], ...] = ()
    """Pairs of an ensemble index and an entry that its bookie did not return intact."""

    @property
    def bookies(self) -> list[BookieId]:
        """The bookies that lack entries or are unavailable, in ensemble order."""
        return [self.fragment.ensemble[index] for index in sorted(self.bad)]


class LedgerChecker:
    """Finds a ledger's under-replicated fragments by reading a sample of its entries from each bookie."""

    def __init__(self, runtime: Runtime, context: ClientContext, *, in_flight: int = -1) -> None:
        """Create a checker with at most `in_flight` concurrent reads per bookie, or a default if that is not
        positive."""
        self._context = context
        self._random = runtime.random("ledger checker")
        self._at_once = min(in_flight, READS_AT_ONCE) if in_flight > 0 else READS_AT_ONCE

    async def check(
        self, metadata: LedgerMetadata, last_confirmed: int, available: Collection[BookieId], percentage: int
    ) -> list[Damage]:
        """Return a ledger's under-replicated fragments, in order.

        Reads each bookie's first and last entry of a fragment, and `percentage` percent of those between.
        """
        replicas = Replicas(self._context, metadata, digest_of(metadata))
        lists = None if tier_record(metadata) is None else GapFinder(replicas)
        found = []
        for fragment in fragments_of(metadata, last_confirmed):
            damage = await self._damage(replicas, lists, fragment, available, percentage)
            if damage.bad:
                found.append(damage)
        return found

    async def _damage(
        self,
        replicas: Replicas,
        lists: GapFinder | None,
        fragment: Fragment,
        available: Collection[BookieId],
        percentage: int,
    ) -> Damage:
        gone = fragment.gone(available)
        others = [] if fragment.is_tiered else [index for index in range(len(fragment.ensemble)) if index not in gone]
        unlisted = [] if lists is None else [index for index in others if await lists.omits_an_end(fragment, index)]
        others = [index for index in others if index not in unlisted]
        replies = await asyncio.gather(*(self._first_bad(replicas, fragment, index, percentage) for index in others))
        failed = {index: reply for index, reply in zip(others, replies, strict=True) if reply is not None}
        silent = gone.union(index for index, (_, reply) in failed.items() if reply.transient)
        reads = tuple((index, entry_id) for index, (entry_id, _) in failed.items())
        bad = gone.union(failed, unlisted)
        return Damage(fragment, bad, frozenset(fragment.ensemble[index] for index in silent), reads)

    async def _first_bad(
        self, replicas: Replicas, fragment: Fragment, index: int, percentage: int
    ) -> tuple[int, Reply] | None:
        """Read a sample of a fragment from one bookie. Returns the first bad entry and its response, or None."""
        bookie = fragment.ensemble[index]
        sample = fragment.sample(index, percentage, self._random)
        while entries := [*islice(sample, self._at_once)]:
            async for entry_id, reply in replicas.each(bookie, entries):
                if not isinstance(replicas.examine(entry_id, reply), Copy):
                    return entry_id, reply
        return None


def digest_of(metadata: LedgerMetadata) -> Digest:
    """Return the ledger's digest algorithm. The oldest metadata format has none, so only ids are then checked."""
    return digest_for(metadata.digest_type or DigestType.DUMMY, metadata.password or b"")
