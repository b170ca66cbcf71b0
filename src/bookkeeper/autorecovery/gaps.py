"""Finds the entries that a running bookie lacks, so that they can be copied to it in place.

A writer without a spare bookie continues on its ack quorum, which leaves gaps in the middle of a fragment where the
checker's sample does not look. The bookie's list of entries shows them. A bookie that returns no list is asked for
every entry instead, unless the ledger has an upload: the bookie would serve the entries that it lacks from there.

Filling a gap needs no fence. It changes no metadata, and it gives a bookie only entries that the writer addressed to
it. That also holds after the last add confirmed: the writer receives no acknowledgement of the copy, and to a recovery
it looks like the write-back of a concurrent recovery.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Collection
from contextlib import aclosing, suppress
from dataclasses import replace
from itertools import islice

from ..client.reads.replicas import Copy, Replicas
from ..errors import TooManyRequestsError, from_code
from ..metadata.cluster_state.tier_record import tier_record
from ..protocol.availability import Availability
from ..types import BookieId
from .fragments import Fragment

WINDOW = 4096
"""Entries that are compared in one loop iteration."""

LIST_SECONDS = 60.0
LIST_ATTEMPTS = 3
"""Connections to a congested bookie often fail, and without its list that bookie must send its whole ledger."""


class GapFinder:
    """Finds the entries of one ledger that its bookies lack. Each bookie's list of entries is fetched only once."""

    def __init__(self, replicas: Replicas) -> None:
        self._replicas = replicas
        self._lists: dict[BookieId, Availability | None] = {}

    async def _list(self, bookie: BookieId) -> Availability | None:
        if bookie not in self._lists:
            self._lists[bookie] = await self._request_list(bookie)
        return self._lists[bookie]

    async def _request_list(self, bookie: BookieId) -> Availability | None:
        # With an upload, reads cannot show what a bookie holds, so its list is needed even if it may have lost entries.
        has_upload = tier_record(self._replicas.metadata) is not None
        with suppress(TimeoutError):
            for _ in range(LIST_ATTEMPTS):
                async with asyncio.timeout(LIST_SECONDS):
                    if (listed := await self._replicas.listed(bookie, in_limbo=has_upload)) is not None:
                        return listed
        return None

    async def with_tail(
        self, fragment: Fragment, peers: Collection[BookieId], outsiders: Collection[BookieId]
    ) -> Fragment:
        """Extend an open ledger's last fragment over the later entries that `peers` hold, which may be acknowledged.

        `outsiders` are bookies outside the ensemble that may hold entries too, as after a metadata restore.
        """
        outside = [found for bookie in outsiders if (found := await self._list(bookie)) is not None]
        lists = [await self._list(bookie) if bookie in peers else None for bookie in fragment.ensemble]
        held: list[Availability | tuple[()]] = [() if found is None else found for found in lists]
        following = fragment.last + 1
        write_set = self._replicas.distribution.write_set
        while any(following in each for each in (*outside, *(held[index] for index in write_set(following)))):
            following += 1
            if following % WINDOW == 0:
                await asyncio.sleep(0)
        return replace(fragment, last=following - 1)

    async def missing(self, fragment: Fragment, index: int, *, verify: bool) -> AsyncGenerator[list[int], None]:
        """Yield the entry ids that the bookie at an ensemble index lacks, in ascending, non-empty groups.

        With `verify` every copy is read, so that damaged ones count too. Raises `BKError` if the bookie is unreachable.
        """
        bookie = fragment.ensemble[index]
        listed = None if verify else await self._list(bookie)
        has_upload = tier_record(self._replicas.metadata) is not None
        if has_upload and not verify and listed is None:
            raise TooManyRequestsError("the bookie does not list its entries", bookie=bookie)
        also_listed = self._lists.get(bookie) if has_upload and verify else None
        expected = fragment.holds(index)
        while window := [*islice(expected, WINDOW)]:
            found = await self._unreadable(bookie, window) if listed is None else listed.missing(window)
            if also_listed is not None:
                found = sorted({*found, *also_listed.missing(window)})
            if found:
                yield found
            await asyncio.sleep(0)

    async def first_missing(self, fragment: Fragment, index: int, *, verify: bool) -> int | None:
        """Return an entry id that the bookie at an ensemble index lacks, or None if it has all.

        The first and last entries are always read. With `verify`, all are.
        """
        if (ends := fragment.ends(index)) is None:
            return None
        if not verify and (found := await self._unreadable(fragment.ensemble[index], sorted({*ends}))):
            return found[0]
        async with aclosing(self.missing(fragment, index, verify=verify)) as groups:
            async for group in groups:
                return group[0]
        return None

    async def lists_all(self, fragment: Fragment, index: int) -> bool:
        """Whether the bookie at an ensemble index lists all of its entries. A read may be served from the bucket."""
        if await self._list(fragment.ensemble[index]) is None:
            return False
        async with aclosing(self.missing(fragment, index, verify=False)) as groups:
            return await anext(groups, None) is None

    async def omits_an_end(self, fragment: Fragment, index: int) -> bool:
        """Whether the bookie at an ensemble index returns a list that lacks its first or its last entry."""
        ends = fragment.ends(index)
        listed = None if ends is None else await self._list(fragment.ensemble[index])
        return ends is not None and listed is not None and bool(listed.missing(ends))

    async def any_damaged(self, bookie: BookieId, entry_ids: Collection[int]) -> bool:
        """Whether a bookie lists one of these entries, but has no intact copy. Raises `BKError` if unreachable."""
        listed = await self._list(bookie) if entry_ids else None
        held = [each for each in entry_ids if listed is not None and each in listed]
        return bool(held and await self._unreadable(bookie, held))

    async def _unreadable(self, bookie: BookieId, entry_ids: list[int]) -> list[int]:
        found = []
        async for entry_id, reply in self._replicas.each(bookie, entry_ids):
            if reply.transient:
                raise from_code(reply.code, ledger_id=self._replicas.metadata.ledger_id, bookie=bookie)
            if not isinstance(self._replicas.examine(entry_id, reply), Copy):
                found.append(entry_id)
        return found
