"""Reads ledgers whose metadata is missing or outdated, and stores new metadata for them.

Every bookie is asked, since any may have joined an ensemble after the backup. A ledger ends before the first
unconfirmed entry that none of them holds. That includes every acknowledged entry of which one replica is left.

Every bookie serves a ledger that has a tier record, whatever its local copies. So all of them count as holding it.

A ledger that was imported from the bucket has metadata, so that bookies can serve it. Until a stream adopts it, it
counts as a ledger without metadata all the same, because nothing but this procedure knows whether it is needed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial, reduce
from operator import or_
from typing import TypeVar

from ..client.client import BookKeeper
from ..client.reads.replicas import Copy, Replicas, Reply
from ..client.wire.results import EXPLICIT_NEGATIVES, OK, READ, result_code
from ..errors import (
    BKError,
    CorruptMetadata,
    DigestMismatchError,
    NoSuchLedger,
    ServiceUnavailable,
    StreamStateError,
    UnauthorizedError,
    VersionConflict,
)
from ..metadata.api import Versioned
from ..metadata.cluster_state.lost_entries import lost_entries
from ..metadata.cluster_state.tier_record import tier_record, with_tier_record
from ..metadata.ledger_metadata import LedgerMetadata
from ..metadata.update import remove_ledger, update_ledger
from ..protocol.digest import digest_for, master_key
from ..protocol.messages import AddRequest, Flags, ReadRequest
from ..quorum.distribution import Distribution
from ..runtime.concurrency import concurrently, gather_bounded
from ..streams.errors import CorruptEntryError
from ..streams.formats.entry import decode_entry
from ..streams.formats.label import LedgerLabel
from ..streams.formats.stored import StoredRecords
from ..streams.ledgers import is_marked
from ..types import LAST_ADD_CONFIRMED, BookieId, DigestType
from .layout import as_bits, find_ensembles, lowest, named_replicas

T = TypeVar("T")

WRITTEN_AT_ONCE = 4

RETRY_PAUSES = (0.05, 0.2, 0.8)
"""Seconds before each repetition of a request. An attempt sends thousands, so one refusal must not end it."""

REREAD_SECONDS = 30.0
"""The time for which a forced attempt repeats reads that bookies fail, before it gives their entries up."""

MAX_ENTRIES = 1 << 31
"""A ledger with a higher entry id is no segment."""


class HeldLedgers:
    """The ledgers on a set of bookies. A forced attempt has `optional` ones, which count as empty if they fail."""

    def __init__(
        self,
        client: BookKeeper,
        bookies: Sequence[BookieId],
        passwords: Sequence[bytes],
        optional: Collection[BookieId] | None,
    ) -> None:
        self.context = client.context
        self.bookies = bookies
        self.passwords = passwords
        self._optional = optional or ()
        self._forced = optional is not None
        self._reread_until: float | None = None
        self.may_miss_ledgers = len(self._optional) > 1
        """Whether all replicas of a ledger could be on bookies that may return."""
        self.may_have_lost_ledgers = False
        """Whether all replicas of a ledger could have been on bookies that are absent or have lost data."""
        self.failed: set[BookieId] = set()
        self.gave_up = False
        """Whether an entry has stayed unreadable."""
        self._known: dict[int, HeldLedger] = {}

    async def get(self, ledger_id: int) -> HeldLedger:
        """Fence a ledger and find its replicas. Raises `ServiceUnavailable` if a bookie does not respond."""
        if ledger_id not in self._known:
            stored = None
            with suppress(NoSuchLedger, CorruptMetadata):
                stored = await self.context.driver.ledgers.read(ledger_id, fresh=True)
            await (ledger := HeldLedger(self, ledger_id, stored)).locate()
            self._known[ledger_id] = ledger
        return self._known[ledger_id]

    async def relocate(self, ledger_id: int) -> None:
        """Store where the replicas of a stream's closed ledger are now, if they were moved after the backup."""
        with suppress(NoSuchLedger, CorruptMetadata):
            metadata = (await self.context.driver.ledgers.read(ledger_id, fresh=True)).value
            if metadata.closed and is_marked(metadata):
                try:
                    await (await self.get(ledger_id)).relocate()
                except VersionConflict:  # autorecovery has found enough replicas
                    del self._known[ledger_id]

    async def ask(self, bookie: BookieId, request: Callable[[], Awaitable[T]], failed: Callable[[T], bool]) -> T:
        """Send a request, and repeat it a few times while it fails, unless the bookie is optional."""
        for pause in () if bookie in self._optional else RETRY_PAUSES:
            if not failed(result := await request()):
                return result
            await asyncio.sleep(pause)
        return await request()

    def fail(self, bookie: BookieId, ledger_id: int) -> None:
        if bookie not in self._optional:
            raise ServiceUnavailable(
                f"cannot roll the restored metadata forward yet: bookie {bookie} does not serve ledger {ledger_id}; "
                "repair it, or stop it and run `bookkeeper metadata roll-forward --force`"
            )
        self.failed.add(bookie)

    async def await_reread(self, bookie: BookieId, ledger_id: int, entry_id: int) -> bool:
        """Return whether to repeat a failed read. A disk error may pass, so only a forced attempt ever goes on."""
        if not self._forced:
            raise UnreadableEntry(
                f"cannot roll the restored metadata forward yet: bookie {bookie} cannot read entry {entry_id} of "
                f"ledger {ledger_id}; repair its disk, or go on without with `bookkeeper metadata roll-forward --force`"
            )
        now = asyncio.get_running_loop().time()
        self._reread_until = self._reread_until or now + REREAD_SECONDS
        if now >= self._reread_until:
            self.gave_up = True
            return False
        await asyncio.sleep(1)
        return True


class HeldLedger:
    """The replicas of one ledger."""

    def __init__(self, source: HeldLedgers, ledger_id: int, stored: Versioned[LedgerMetadata] | None) -> None:
        self.id = ledger_id
        is_unclaimed = stored is not None and _is_unclaimed(stored.value)
        self.stored = None if is_unclaimed else stored
        self._imported = stored if is_unclaimed else None
        self._uploaded = stored.value if stored is not None and tier_record(stored.value) is not None else None
        self.held: dict[BookieId, int] = {}
        self.entries = 0
        """The entries that any bookie holds, as bits."""
        self._source = source
        self._context = source.context
        self._lengths: dict[int, int] = {-1: 0}
        self._confirmed = -1
        self._last_read: tuple[int, Copy] | None = None
        probe = LedgerMetadata(ledger_id, 1, 1, 1, {0: (BookieId(""),)})
        self._replicas = Replicas(self._context, probe, digest_for(DigestType.DUMMY, b""))
        self._digests = [digest_for(kind, b"") for kind in (DigestType.CRC32, DigestType.CRC32C)]
        self._digests += [digest_for(DigestType.MAC, each) for each in source.passwords]
        if stored is not None and stored.value.digest_type is not None:
            self._digests = [digest_for(stored.value.digest_type, stored.value.password or b"")]

    async def locate(self) -> None:
        if self._uploaded is not None:
            self.entries = _entries_not_lost(self._uploaded)
            self.held = dict.fromkeys(self._source.bookies, self.entries) if self.entries else {}
            return
        await self._list()
        if self.held and self.stored is not None and not self.closed:  # bookies fence only those without metadata
            await concurrently(self._fence(each, self.stored.value.password or b"") for each in self.held)
            await self._list()

    async def _list(self) -> None:
        bookies = self._source.bookies
        lists = await concurrently(
            self._source.ask(each, partial(self._replicas.listed, each, in_limbo=True), lambda found: found is None)
            for each in bookies
        )
        for bookie, listed in zip(bookies, lists, strict=True):
            if listed is None:
                self._source.fail(bookie, self.id)
            elif listed.groups:
                self.held[bookie] = as_bits(listed) if listed.groups[-1][1] < MAX_ENTRIES else 0
        self.entries = reduce(or_, self.held.values(), 0)

    async def _fence(self, bookie: BookieId, password: bytes) -> int | None:
        request = ReadRequest(self.id, LAST_ADD_CONFIRMED, flags=int(Flags.DO_FENCING), master_key=master_key(password))

        async def send() -> int | None:
            with suppress(BKError):
                code = result_code((await self._context.bookies.request(bookie, request)).status, READ)
                return None if Reply(code).transient else code
            return None

        if (code := await self._source.ask(bookie, send, lambda found: found is None)) is None:
            self._source.fail(bookie, self.id)
        return code

    @property
    def closed(self) -> bool:
        return self.stored is not None and self.stored.value.closed

    @property
    def is_cut_short(self) -> bool:
        """Whether the ledger comes from a recovery point, and may have had further entries at the earlier site."""
        record = None if self._uploaded is None else tier_record(self._uploaded)
        return record is not None and bool(record.is_cut_short)

    @property
    def highest(self) -> int:
        return self.entries.bit_length() - 1

    def has_all(self, last: int) -> bool:
        """Return whether the entries up to `last` can be read. For a closed ledger, all must be on its own bookies."""
        if self.stored is None or not self.closed:
            return lowest(~self.entries) > last
        if self._uploaded is not None:
            return lowest(~self.entries) > self._uploaded.last_entry_id
        return lowest(~named_replicas(self.held, self.stored.value)[0]) > self.stored.value.last_entry_id

    async def was_collected(self) -> bool:
        """Return whether garbage collection has removed the ledger. It is lost instead if an ack quorum of its bookies
        is absent or may have lost data."""
        source = self._source
        if self.held or source.may_miss_ledgers or self.stored is None:
            return not (self.held or source.may_miss_ledgers or source.may_have_lost_ledgers)
        members = {each for ensemble in self.stored.value.ensembles.values() for each in ensemble}
        asked = sorted(members.intersection(source.bookies) - source.failed)
        lists = await concurrently(
            source.ask(each, partial(self._replicas.listed, each), lambda found: found is None) for each in asked
        )
        return len(members) - sum(each is not None for each in lists) < self.stored.value.ack_quorum

    async def delete(self, check: Callable[[LedgerMetadata], bool]) -> None:
        """Delete the metadata of a ledger that has no records to lose."""
        await remove_ledger(self._context.driver.ledgers, self.id, check)

    async def delete_if_unclaimed(self) -> None:
        """Delete the metadata of a ledger that was imported from the bucket, unless a stream has adopted it."""
        if self._imported is not None:
            await self.delete(_is_unclaimed)

    async def mark_if_incomplete(self) -> bool:
        """Mark a closed ledger for repair if some of its bookies lack entries. Return whether it did."""
        if self.stored is not None and self.closed and (lacking := named_replicas(self.held, self.stored.value)[1]):
            await self._context.driver.underreplication.mark(self.id, sorted(lacking))
            return True
        return False

    async def read(self, entry_id: int) -> Copy | None:
        """Return a verified replica of an entry, or None if there is none."""
        if self._last_read is not None and self._last_read[0] == entry_id:
            return self._last_read[1]
        failed, unreadable = [], []
        for bookie in (each for each, bits in self.held.items() if bits >> entry_id & 1):
            reply = await self._source.ask(bookie, partial(self._replicas.one, bookie, entry_id), lambda r: r.transient)
            if reply.ok and (copy := self._verified(entry_id, reply.body)):
                self._lengths[entry_id], self._confirmed = copy.length, max(self._confirmed, copy.last_confirmed)
                self._last_read = (entry_id, copy) if len(copy.payload) < 100 else None  # as a final control entry is
                return copy
            if reply.unreadable:
                unreadable.append(bookie)
            elif not (reply.ok or reply.code in EXPLICIT_NEGATIVES):
                failed.append(bookie)
        for bookie in failed:
            self._source.fail(bookie, self.id)
        if unreadable and await self._source.await_reread(unreadable[0], self.id, entry_id):
            return await self.read(entry_id)
        return None

    def _verified(self, entry_id: int, body: bytes) -> Copy | None:
        unchecked = [digest_for(DigestType.DUMMY, b"")] if entry_id == 0 and len(self._digests) > 1 else []
        for digest in self._digests + unchecked:
            with suppress(DigestMismatchError):
                confirmed, length, payload = digest.verify(self.id, entry_id, body)
                if entry_id or length == len(payload):
                    self._digests = [digest]
                    return Copy(length, payload, b"", confirmed)
        return None

    async def records(self, entry_id: int, *, enveloped: bool = True) -> StoredRecords | None:
        """Return an entry's records, or None if it is lost or is no entry of a stream."""
        with suppress(CorruptEntryError):
            if copy := await self.read(entry_id):
                return decode_entry(copy.payload, enveloped=enveloped)
        return None

    async def end(self) -> int:
        """Return the id of the last entry that may have been acknowledged."""
        if self.stored is not None and self.closed:
            return self.stored.value.last_entry_id
        if self._imported is not None:
            return self._imported.value.last_entry_id
        if self.entries:
            await self.read(self.highest)
        return self._confirmed + lowest(~(self.entries >> self._confirmed + 1))

    async def adopt(self, label: LedgerLabel | None, end: int) -> None:
        """Store the metadata of the ledger, closed at `end`, and mark it for repair if replicas are missing."""
        if self.closed:
            return
        if self._imported is not None:
            ledgers = self._context.driver.ledgers
            self.stored = await update_ledger(ledgers, self.id, self._imported, _is_unclaimed, _as_claimed)
            self._imported = None
            return
        if self.stored is not None:
            metadata = self.stored.value
        else:
            assert label is not None
            metadata = label.metadata(await self._password())
        if end not in self._lengths:
            await self.read(end)
        ensembles, incomplete = await self._ensembles(metadata, end)
        length = max(length for entry_id, length in self._lengths.items() if entry_id <= end)
        metadata, driver = replace(metadata, ensembles=ensembles).close(end, length), self._context.driver
        incomplete |= await self._write_back(metadata)
        if incomplete:  # marked first too, in case this client dies; a worker drops the mark of a missing ledger
            await driver.underreplication.mark(self.id, sorted(incomplete))
        if self.stored is None:
            self.stored = await driver.ledgers.create(self.id, metadata)
        else:
            self.stored = await driver.ledgers.write(self.id, metadata, self.stored.version)
        if incomplete:
            await driver.underreplication.mark(self.id, sorted(incomplete))

    async def _ensembles(
        self, metadata: LedgerMetadata, end: int
    ) -> tuple[dict[int, tuple[BookieId, ...]], set[BookieId]]:
        machines, first = self._context.placement.machines, metadata.ensemble_at(0)
        await machines.locate([*first, *self.held])
        return find_ensembles(self.held, first, metadata.write_quorum, end + 1, machines.of)

    async def relocate(self) -> None:
        """Name the bookies that hold a closed ledger, if some entry has no replica where its metadata says."""
        if self.stored is None or self.has_all(end := self.stored.value.last_entry_id) or lowest(~self.entries) <= end:
            return
        ensembles, incomplete = await self._ensembles(self.stored.value, end)
        driver, moved = self._context.driver, replace(self.stored.value, ensembles=ensembles)
        if incomplete:
            await driver.underreplication.mark(self.id, sorted(incomplete))
        self.stored = await driver.ledgers.write(self.id, moved, self.stored.version)
        await self.mark_if_incomplete()

    async def _password(self) -> bytes:
        """Fence the ledger durably, and return the password with which the bookies accept that."""
        for password in self._source.passwords:
            if UnauthorizedError.code not in await concurrently(self._fence(each, password) for each in self.held):
                return password
        raise UnknownPassword(
            f"cannot roll the restored metadata forward: no ledger of the backup has the password of ledger {self.id}; "
            "open its namespace with that password, or go on without it with `bookkeeper metadata roll-forward --force`"
        )

    async def _write_back(self, metadata: LedgerMetadata) -> set[BookieId]:
        """Store the unconfirmed entries again, as recovery does: a listed replica may be the only one, or unsynced.
        Return the bookies that failed."""
        write_set, key = Distribution(*metadata.quorums).write_set, master_key(metadata.password or b"")
        failed: set[BookieId] = set()

        async def add(bookie: BookieId, request: AddRequest) -> None:
            if bookie in self._source.bookies and bookie not in failed:
                with suppress(BKError):
                    if result_code((await self._context.bookies.request(bookie, request)).status, READ) == OK:
                        return
            failed.add(bookie)

        async def write(entry_id: int) -> None:
            if (copy := await self.read(entry_id)) is not None:
                entry = self._digests[0].package(self.id, entry_id, copy.last_confirmed, copy.length, copy.payload)
                request = AddRequest(self.id, entry_id, entry, key, int(Flags.RECOVERY_ADD | Flags.HIGH_PRIORITY))
                await concurrently(add(metadata.ensemble_at(entry_id)[index], request) for index in write_set(entry_id))

        await gather_bounded(write, range(self._confirmed + 1, metadata.last_entry_id + 1), WRITTEN_AT_ONCE)
        return failed


def _entries_not_lost(closed: LedgerMetadata) -> int:
    """Return a ledger's entries as bits, without those whose loss an operator has accepted."""
    entries = (1 << closed.last_entry_id + 1) - 1
    lost = lost_entries(closed)
    return entries if lost is None else entries & ~as_bits(lost)


def _is_unclaimed(metadata: LedgerMetadata) -> bool:
    record = tier_record(metadata)
    return record is not None and bool(record.unclaimed)


def _as_claimed(metadata: LedgerMetadata) -> LedgerMetadata:
    record = tier_record(metadata)
    assert record is not None
    return with_tier_record(metadata, replace(record, unclaimed=None))


class UnreadableEntry(ServiceUnavailable):
    """The bookies that list an entry fail to read it."""


class UnknownPassword(StreamStateError):
    """The bookies accept none of the known passwords for a ledger."""
