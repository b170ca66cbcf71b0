"""Finds the entries of a ledger that still have a copy on some running bookie, in or outside its ensembles,
or in the ledger's upload."""

from __future__ import annotations

import asyncio
from array import array
from collections.abc import Collection, Sequence

from ..client.reads.replicas import Copy, CopyStatus, Replicas, Reply
from ..client.wire.results import DATA_UNKNOWN, READ
from ..metadata.cluster_state.lost_entries import lost_entries
from ..metadata.cluster_state.tier_record import UploadState, tier_record
from ..protocol.availability import Availability
from ..protocol.entry import MIN_STORED_SIZE, entry_id_of
from ..types import LAST_ADD_CONFIRMED, BookieId
from .gaps import WINDOW


class Survivors:
    """Searches the bookies for one ledger's entries, read-only. An error counts as unknown, never as missing."""

    def __init__(self, replicas: Replicas) -> None:
        self._replicas = replicas
        self._lists: dict[BookieId, Availability | None] = {}  # None: the bookie cannot list its entries
        self._last: dict[BookieId, int] = {}
        self.unsure: set[BookieId] = set()
        """The bookies that cannot tell whether they have lost entries."""
        self.silent: set[BookieId] = set()
        """The bookies that did not respond to some request."""
        self.failing: set[BookieId] = set()
        """The bookies that failed to read an entry that they may have."""
        self.outsiders: set[BookieId] = set()
        """The bookies that have the only copy of an entry, although they are not in its write set."""
        self.is_upload_unknown = False
        """Whether no bookie could tell if the bucket has an entry that the bookies lack."""
        record = tier_record(replicas.metadata)
        self._has_upload = record is not None
        self._is_upload_damaged = record is not None and record.state is UploadState.DAMAGED
        self._is_upload_trusted = False

    async def ask(self, bookies: Collection[BookieId]) -> None:
        """Fetch each bookie's list of the ledger's entries. Call this before the other methods."""
        await asyncio.gather(*map(self._ask, sorted(bookies)))

    async def _ask(self, bookie: BookieId) -> None:
        last = await self._replicas.one(bookie, LAST_ADD_CONFIRMED)
        if last.ok and len(last.body) >= MIN_STORED_SIZE:
            self._last[bookie] = entry_id_of(last.body)
        elif last.ok or last.unreadable:
            self.unsure.add(bookie)
        else:
            self._note(bookie, last)
            return
        listed = self._lists[bookie] = await self._replicas.listed(bookie, in_limbo=True)
        if listed is not None:
            self._last[bookie] = max((start + size - 1 for _, start, size, _ in listed.groups), default=-1)

    def _note(self, bookie: BookieId, reply: Reply) -> None:
        if not (reply.ok or reply.status is CopyStatus.MISSING or reply.code == DATA_UNKNOWN):
            (self.failing if reply.unreadable else self.silent).add(bookie)

    @property
    def unlisted(self) -> set[BookieId]:
        """The bookies that may hold entries of the ledger, but returned neither a list of them nor their last one."""
        return self._lists.keys() - self._last.keys()

    @property
    def last_entry_id(self) -> int:
        return max(self._last.values(), default=-1)

    async def lost(self, last: int, *, verify: bool) -> Sequence[int]:
        """Return the entry ids up to `last` that no bookie has. With `verify`, a copy counts only if it is read
        intact."""
        lost = array("q")
        for start in range(0, last + 1, WINDOW):
            left = {each: self._replicas.bookies(each) for each in range(start, min(start + WINDOW, last + 1))}
            for inside in (True, False):
                for bookie in sorted(self._lists):
                    wanted = [each for each, write_set in left.items() if (bookie in write_set) == inside]
                    for entry_id in await self._held(bookie, wanted, verify):
                        del left[entry_id]
                        if not inside:
                            self.outsiders.add(bookie)
            lost.extend(await self._not_uploaded([*left], verify) if self._has_upload else left)
            await asyncio.sleep(0)
        return lost

    async def _not_uploaded(self, entry_ids: list[int], verify: bool) -> list[int]:
        """Return those of the entries that the ledger's upload cannot supply.

        Repair stops at the first such entry. So without `verify`, an upload that has the first one is not read further.
        """
        accepted = lost_entries(self._replicas.metadata) or ()
        wanted = [each for each in entry_ids if each not in accepted]
        if wanted and not (verify or self._is_upload_damaged or self._is_upload_trusted):
            self._is_upload_trusted = bool(await self._uploaded(wanted[:1]))
        intact = set(wanted) if self._is_upload_trusted else await self._uploaded(wanted)
        return [each for each in entry_ids if each not in intact]

    async def _uploaded(self, entry_ids: list[int]) -> set[int]:
        """Read entries from the bucket through any bookie. Only a read error shows that the upload lacks one."""
        intact = set()
        for bookie in sorted(self._lists):
            undecided = []
            async for entry_id, reply in self._replicas.each(bookie, entry_ids):
                if isinstance(self._replicas.examine(entry_id, reply), Copy):
                    intact.add(entry_id)
                elif reply.code != READ:
                    undecided.append(entry_id)
            entry_ids = undecided
        self.is_upload_unknown |= bool(entry_ids)
        return intact

    async def _held(self, bookie: BookieId, entry_ids: list[int], verify: bool) -> list[int]:
        if (listed := self._lists[bookie]) is not None:
            entry_ids = [each for each in entry_ids if each in listed]
            if not verify:
                return entry_ids
        held = []
        async for entry_id, reply in self._replicas.each(bookie, entry_ids):
            self._note(bookie, reply)
            if isinstance(self._replicas.examine(entry_id, reply), Copy):
                held.append(entry_id)
        return held

    async def length_at(self, entry_id: int) -> int | None:
        """Return the ledger's length up to this entry, or None if no bookie returns it."""
        for bookie in sorted(self._lists):
            if isinstance(copy := self._replicas.examine(entry_id, await self._replicas.one(bookie, entry_id)), Copy):
                return copy.length
        return None
