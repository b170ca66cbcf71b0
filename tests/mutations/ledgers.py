"""Mutations of the ledger protocol and the bookie. Each docstring names the rule that the patch breaks."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from bookkeeper.bookie.checkpoint import Checkpointer
from bookkeeper.bookie.host.mode import BookieState
from bookkeeper.bookie.journal import journal as bookie_journal
from bookkeeper.bookie.journal import scan as journal_scan
from bookkeeper.bookie.journal.apply import RecordApplier
from bookkeeper.bookie.journal.file import JournalFile
from bookkeeper.bookie.journal.format import LEDGER_KEY
from bookkeeper.bookie.journal.journals import Journals
from bookkeeper.bookie.journal.last_mark import LogMark
from bookkeeper.bookie.journal.retention import Retention
from bookkeeper.bookie.ledgers import BookieLedger, LedgerTable
from bookkeeper.bookie.server import adds as bookie_adds
from bookkeeper.bookie.server import error_status as status
from bookkeeper.bookie.server import reads
from bookkeeper.bookie.server.fencing import Fences
from bookkeeper.bookie.storage import partition
from bookkeeper.bookie.storage.compaction import LogMover
from bookkeeper.bookie.storage.engines import DB
from bookkeeper.bookie.storage.entry_log.writer import EntryLogWriter
from bookkeeper.bookie.storage.gc.ledgers import LedgerCollector
from bookkeeper.bookie.storage.index.locations import LocationIndex
from bookkeeper.client import recovery as client_recovery
from bookkeeper.client import writable as client_writable
from bookkeeper.client.adds import active as client_appending
from bookkeeper.client.adds import encoding as client_encoding
from bookkeeper.client.adds import metadata_changes as client_metadata_changes
from bookkeeper.client.reader import LedgerReader
from bookkeeper.client.wire.add_channel import AddRoute
from bookkeeper.client.wire.pool import ConnectionPool
from bookkeeper.metadata.api import ANY, Versioned
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.protocol.digest import Digest
from bookkeeper.protocol.messages import Flags, ReadRequest, Status
from bookkeeper.quorum.coverage import CoverageSet
from bookkeeper.quorum.window import PendingWindow
from tests.support.planted_client import plant

from .registry import Stage, mutation
from .searches import Seeds
from .storage import DB_CRASHES, SORTED_CRASHES

CRASHES = (
    "kill bookie",
    "power off bookie",
    "kill all bookies",
    "power off all bookies",
    "crash bookie in a disk call",
)
LOSSES = ("power off bookie", "power off all bookies", "slow disk")
OUTAGES = ("kill bookie", "cut link both ways", "cut link one way", "isolate bookie", "swizzle links", "pause bookie")


# --- the writer ---

RECOVERY = {"programs": {"writers": 2, "readers": 2}, "flavours": ("plain",)}


@mutation(Seeds())
def writer_closes_at_the_last_push(monkeypatch: pytest.MonkeyPatch) -> None:
    """PI-16: a writer closes its ledger at its LAC."""
    plant(monkeypatch, "close_at_lac")


@mutation(Seeds(faults=OUTAGES), stage=Stage.MANUAL)
def acks_of_replaced_bookies_count(monkeypatch: pytest.MonkeyPatch) -> None:
    """PI-14: a replaced bookie's acknowledgements are revoked."""
    plant(monkeypatch, "revoke_replaced_acks")


@mutation(Seeds(faults=OUTAGES), stage=Stage.MANUAL)
def ensemble_is_used_before_it_is_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    """PI-14: metadata first."""
    plant(monkeypatch, "store_before_use")


@mutation(Seeds())
def appends_are_acknowledged_in_any_order(monkeypatch: pytest.MonkeyPatch) -> None:
    """PI-15: strictly by id."""
    plant(monkeypatch, "confirm_in_order")


@mutation(Seeds(), stage=Stage.STANDARD)
def append_is_done_with_one_ack_less(monkeypatch: pytest.MonkeyPatch) -> None:
    """ACT-5: an append needs Aq acknowledgements."""
    original = PendingWindow.__init__

    def init(self: PendingWindow, distribution: Any, **keywords: Any) -> None:
        original(self, distribution, **keywords)
        self._slack += 1

    monkeypatch.setattr(PendingWindow, "__init__", init)


@mutation(Seeds())
def entries_carry_the_lac_plus_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """PI-9: an entry carries the writer's LAC."""
    original = client_encoding.add_encoder

    def encoder(*arguments: Any, **keywords: Any) -> Any:
        real = original(*arguments, **keywords)

        def encode(ledger_id, entry_id, lac, length, data):
            return real.encode(ledger_id, entry_id, min(lac + 1, entry_id - 1), length, data)

        return SimpleNamespace(encode=encode)

    monkeypatch.setattr(client_appending, "add_encoder", encoder)


@mutation(Seeds(faults=OUTAGES))
def new_fragment_begins_after_the_last_push(monkeypatch: pytest.MonkeyPatch) -> None:
    """ACT-7: a new fragment begins right after the LAC."""
    original = client_metadata_changes.EnsembleChange._changed

    def changed(self: Any, current: LedgerMetadata) -> LedgerMetadata:
        with pytest.MonkeyPatch.context() as inside:  # never across an await: overlapping patches would not be undone
            with_ensemble = LedgerMetadata.with_ensemble
            inside.setattr(
                LedgerMetadata,
                "with_ensemble",
                lambda metadata, first, members: with_ensemble(metadata, self._adds.window.lap + 1, members),
            )
            return original(self, current)

    monkeypatch.setattr(client_metadata_changes.EnsembleChange, "_changed", changed)


@mutation(Seeds(faults=OUTAGES), stage=Stage.MANUAL)
def nothing_is_sent_to_replacements(monkeypatch: pytest.MonkeyPatch) -> None:
    """ACT-7: pending entries are sent to the new bookies."""
    monkeypatch.setattr(PendingWindow, "resend", lambda self, index: [])


@mutation(Seeds(**RECOVERY), stage=Stage.MANUAL)
def writer_closes_without_compare(monkeypatch: pytest.MonkeyPatch) -> None:
    """ACT-8: closing is a compare-and-set."""

    close = client_metadata_changes.LedgerClose._close

    def blindly(self: Any, current: Any) -> None:
        close(self, current if current.value.closed else Versioned(current.value, ANY))

    monkeypatch.setattr(client_metadata_changes.LedgerClose, "_close", blindly)


@mutation(Seeds(flavours=("deferred",), faults=LOSSES, fault_count=16))
def force_waits_for_no_bookie(monkeypatch: pytest.MonkeyPatch) -> None:
    """RI-14: force waits for every bookie."""

    async def force(self: Any) -> None:
        self._adds.window.synced(self._adds.window.head)

    monkeypatch.setattr(client_writable.WritableLedger, "force", force)


@mutation(Seeds(flavours=("deferred",), faults=LOSSES, fault_count=16))
def deferred_entries_move_the_lac(monkeypatch: pytest.MonkeyPatch) -> None:
    """RI-14: the LAC moves with force only."""
    original = PendingWindow.__init__

    def init(self: PendingWindow, distribution: Any, **keywords: Any) -> None:
        original(self, distribution, **{**keywords, "deferred_sync": False})

    monkeypatch.setattr(PendingWindow, "__init__", init)


# --- recovery ---


@mutation(Seeds(**RECOVERY), stage=Stage.RARE)
def recovery_reads_do_not_fence(monkeypatch: pytest.MonkeyPatch) -> None:
    """ACT-13: every recovery read fences."""
    plant(monkeypatch, "fencing_reads")
    original = ConnectionPool.call

    def call(self: ConnectionPool, bookie: Any, message: Any, *rest: Any, **named: Any) -> None:
        if isinstance(message, ReadRequest) and message.flags == Flags.HIGH_PRIORITY:
            message.flags = 0  # v2 has high priority only for fencing reads
        original(self, bookie, message, *rest, **named)

    monkeypatch.setattr(ConnectionPool, "call", call)


@mutation(Seeds(**RECOVERY), stage=Stage.MANUAL)
def the_first_denial_ends_recovery(monkeypatch: pytest.MonkeyPatch) -> None:
    """ACT-14: quorum coverage."""
    plant(monkeypatch, "negatives_need_coverage")


@mutation(Seeds(**RECOVERY), stage=Stage.MANUAL)
def silence_counts_as_denial(monkeypatch: pytest.MonkeyPatch) -> None:
    """ACT-14: a timeout does not prove that an entry is missing."""
    plant(monkeypatch, "unknown_is_not_negative")


@mutation(Seeds(faults=OUTAGES, **RECOVERY), stage=Stage.RARE)
def recovery_starts_below_the_last_fragment(monkeypatch: pytest.MonkeyPatch) -> None:
    """ACT-12: recovery starts in the last fragment."""
    plant(monkeypatch, "lac_floor")


@mutation(Seeds(faults=OUTAGES, **RECOVERY), stage=Stage.MANUAL)
def recovery_reads_from_its_own_ensembles(monkeypatch: pytest.MonkeyPatch) -> None:
    """ACT-13: recovery reads from the original ensembles."""
    plant(monkeypatch, "reads_from_frozen_ensembles")


@mutation(Seeds(**RECOVERY), stage=Stage.MANUAL)
def recovery_closes_before_its_writes_are_back(monkeypatch: pytest.MonkeyPatch) -> None:
    """ACT-17: recovery waits for every write-back."""
    plant(monkeypatch, "close_after_write_backs")


@mutation(Seeds(faults=OUTAGES, **RECOVERY), stage=Stage.RARE)
def recovery_closes_when_a_write_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    """ACT-18: a failed write-back fails the recovery."""
    plant(monkeypatch, "failed_write_back_fails")


@mutation(Seeds(programs={"writers": 2, "readers": 2, "followers": 2, "browsers": 2}), stage=Stage.MANUAL)
def written_back_entries_carry_the_recoverers_lac(monkeypatch: pytest.MonkeyPatch) -> None:
    """PI-17: they carry the one that fencing found."""
    plant(monkeypatch, "write_back_fenced_lac")


@mutation(Seeds(faults=OUTAGES, fault_count=16, **RECOVERY), stage=Stage.MANUAL)
def recovery_skips_the_in_recovery_state(monkeypatch: pytest.MonkeyPatch) -> None:
    """ACT-10: IN_RECOVERY comes before fencing."""
    original = client_recovery.update_ledger

    async def update(store: Any, ledger_id: int, current: Any, needs: Any, transform: Any) -> Any:
        if transform.__name__ == "<lambda>":  # the first of the two
            return current
        return await original(store, ledger_id, current, lambda record: not record.closed, transform)

    monkeypatch.setattr(client_recovery, "update_ledger", update)


@mutation(Seeds(**RECOVERY))
def recovery_closes_without_compare(monkeypatch: pytest.MonkeyPatch) -> None:
    """ACT-17: the close of recovery is a compare-and-set."""
    original = client_recovery.update_ledger

    async def update(store: Any, ledger_id: int, current: Any, needs: Any, transform: Any) -> Any:
        if transform.__name__ == "<lambda>":
            return await original(store, ledger_id, current, needs, transform)
        return await store.write(ledger_id, transform(current.value), ANY)

    monkeypatch.setattr(client_recovery, "update_ledger", update)


@mutation(Seeds(**RECOVERY), stage=Stage.MANUAL)
def recovery_adds_are_not_marked(monkeypatch: pytest.MonkeyPatch) -> None:
    """LV-4: recovery adds are marked as such."""
    original = client_encoding.add_encoder

    def encoder(*arguments: Any, recovery: bool = False, **keywords: Any) -> Any:
        return original(*arguments, recovery=False, **keywords)

    monkeypatch.setattr(client_recovery, "add_encoder", encoder)


# --- readers ---


@mutation(Seeds(), stage=Stage.MANUAL)
def reader_takes_the_last_entry_for_confirmed(monkeypatch: pytest.MonkeyPatch) -> None:
    """RI-5, RI-7: a reader's LAC is what some entry said (MU-30)."""
    original = LedgerReader._raise_lac
    monkeypatch.setattr(LedgerReader, "_raise_lac", lambda self, lac, length: original(self, lac + 1, length))


@mutation(Seeds())
def reader_lac_falls(monkeypatch: pytest.MonkeyPatch) -> None:
    """RI-6: the LAC of a handle never falls (MU-31)."""

    def heard(self: LedgerReader, lac: int, length: int) -> None:
        if not self.closed:
            self._lac = lac

    monkeypatch.setattr(LedgerReader, "_raise_lac", heard)


@mutation(Seeds(faults=("flip a bit", "power off bookie", "kill bookie"), fault_count=16))
def damaged_entries_are_given_to_readers(monkeypatch: pytest.MonkeyPatch) -> None:
    """RI-12: digests are checked (MU-29)."""
    for kind in Digest.__subclasses__():
        monkeypatch.setattr(kind, "sum", lambda self, data: self.field.unpack(bytes(self.size))[0])
        monkeypatch.setattr(kind, "sum_pieces", lambda self, header, data: self.field.unpack(bytes(self.size))[0])


@mutation(Seeds(programs={"writers": 2, "browsers": 3}), stage=Stage.RARE)
def lac_reads_do_not_need_coverage(monkeypatch: pytest.MonkeyPatch) -> None:
    """A LAC read covers the ensemble."""
    monkeypatch.setattr(CoverageSet, "covered", property(lambda self: True))


@mutation(Seeds())
def connections_stay_open(monkeypatch: pytest.MonkeyPatch) -> None:
    """A closed client leaves nothing behind."""

    async def close(self: ConnectionPool) -> None:
        """Leave the connections open."""

    monkeypatch.setattr(ConnectionPool, "close", close)


# --- fencing on a bookie ---


@mutation(Seeds(**RECOVERY))
def fenced_ledgers_take_adds(monkeypatch: pytest.MonkeyPatch) -> None:
    """ACT-4: a fenced ledger takes no normal adds."""
    original = bookie_adds.AddPath._admit

    def admit(self: Any, caller: Any, batch: Any) -> Any:
        batch.flags |= int(Flags.RECOVERY_ADD)
        return original(self, caller, batch)

    monkeypatch.setattr(bookie_adds.AddPath, "_admit", admit)


@mutation(Seeds(faults=CRASHES, **RECOVERY))
def fences_are_not_journaled(monkeypatch: pytest.MonkeyPatch) -> None:
    """BI-2: a fence is journaled (MU-20)."""

    def append(self: Journals, handle: BookieLedger, record: bytes, done: Callable[[], None]) -> None:
        self.of(handle.ledger_id).force(done)

    monkeypatch.setattr(Journals, "append", append)


@mutation(Seeds(faults=CRASHES, **RECOVERY), stage=Stage.MANUAL)
def fences_are_acknowledged_before_the_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    """BI-2: a fence is acknowledged once it is durable (MU-21, JH-2)."""
    original = Fences.fence

    def fence(self: Fences, ledger_id: int, key: bytes, durable: Callable[[], None]) -> None:
        original(self, ledger_id, key, lambda: None)
        durable()

    monkeypatch.setattr(Fences, "fence", fence)


@mutation(Seeds(**RECOVERY))
def unknown_ledgers_are_not_fenced(monkeypatch: pytest.MonkeyPatch) -> None:
    """ACT-11: a ledger never seen is fenced too."""
    original = Fences.fence

    def fence(self: Fences, ledger_id: int, key: bytes, durable: Callable[[], None]) -> None:
        if self._storage.ledger_exists(ledger_id):
            original(self, ledger_id, key, durable)
        else:
            durable()

    monkeypatch.setattr(Fences, "fence", fence)


@mutation(Seeds(faults=CRASHES))
def keys_are_not_journaled(monkeypatch: pytest.MonkeyPatch) -> None:
    """BI-3: the key goes before the first record of a ledger (A3)."""
    monkeypatch.setattr("bookkeeper.bookie.journal.journals.key_record_if_due", lambda handle: [])
    monkeypatch.setattr("bookkeeper.bookie.server.journaled.key_record_if_due", lambda handle: [])
    monkeypatch.setattr(bookie_adds, "key_record_if_due", lambda handle: [])


@mutation(Seeds(settings={"ledgerHandleCacheSize": 1}, **RECOVERY), stage=Stage.MANUAL)
def dropped_handles_forget_the_fence(monkeypatch: pytest.MonkeyPatch) -> None:
    """A fence survives the eviction of its handle."""
    original = LedgerTable._add

    def add(self: LedgerTable, ledger_id: int, *, lac_known: bool) -> BookieLedger:
        handle = original(self, ledger_id, lac_known=lac_known)
        handle.fenced = False
        return handle

    monkeypatch.setattr(LedgerTable, "_add", add)


# --- the journal ---


@mutation(Seeds(faults=CRASHES), stage=Stage.STANDARD)
def journal_does_not_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    """BI-1: an add is acknowledged after the sync (MU-17)."""
    monkeypatch.setattr(JournalFile, "sync", lambda self, end: end)
    monkeypatch.setattr(JournalFile, "begin_sync", lambda self, background, done: False)


@mutation(Seeds(faults=CRASHES), stage=Stage.MANUAL)
def adds_are_acknowledged_before_the_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    """BI-1: an add is acknowledged after the sync (MU-17)."""
    original = bookie_journal.Journal.append

    def append(self: Any, pieces: Any, size: int, count: int, done: Any, *, ack_before_sync: bool = False) -> None:
        original(self, pieces, size, count, done, ack_before_sync=True)

    monkeypatch.setattr(bookie_journal.Journal, "append", append)


@mutation(Seeds(faults=("fail next sync", *CRASHES)), stage=Stage.MANUAL)
def failed_syncs_are_tried_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """BI-17: a failed sync stops the bookie (MU-36)."""
    original = JournalFile.sync

    def sync(self: JournalFile, end: int) -> int:
        try:
            return original(self, end)
        except OSError:
            self._error = None
            return original(self, end)

    monkeypatch.setattr(JournalFile, "sync", sync)
    monkeypatch.setattr(JournalFile, "begin_sync", lambda self, background, done: False)


@mutation(Seeds(calm=False, faults=("fail next sync", "power off all bookies"), fault_count=10), stage=Stage.MANUAL)
def failed_background_syncs_are_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    """BI-17: a failed sync stops the bookie (MU-36)."""
    original = JournalFile.begin_sync

    def begin_sync(self: JournalFile, background: Any, done: Any) -> bool:
        return original(self, background, lambda _reached, _error: done(self.end, None))

    monkeypatch.setattr(JournalFile, "begin_sync", begin_sync)


@mutation(Seeds(faults=("power off bookie", "power off all bookies")), stage=Stage.RARE)
def seals_are_not_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    """BI-4: a torn record never becomes an entry (MU-22)."""
    monkeypatch.setattr(journal_scan, "google_crc32c", _AnyCrc)


class _Anything(int):
    """Equal to every checksum."""

    def __eq__(self, other: object) -> bool:
        return True

    def __ne__(self, other: object) -> bool:
        return False

    __hash__ = int.__hash__


class _AnyCrc:
    @staticmethod
    def value(data: bytes) -> int:
        return _Anything()


@mutation(Seeds(faults=CRASHES))
def replay_stops_early(monkeypatch: pytest.MonkeyPatch) -> None:
    """BI-8: replay goes to the end."""
    original = RecordApplier.apply

    def apply(self: RecordApplier, record: Any) -> Any:
        return original(self, record) if self.entries < 10 or record.entry_id == LEDGER_KEY else None

    monkeypatch.setattr(RecordApplier, "apply", apply)


@mutation(Seeds(faults=CRASHES), stage=Stage.MANUAL)
def replay_skips_the_first_file(monkeypatch: pytest.MonkeyPatch) -> None:
    """BI-8: replay begins at the mark."""
    original = bookie_journal.replay

    async def replay(files: Any, executor: Any, directory: str, mark: LogMark, *rest: Any, **keywords: Any) -> None:
        if mark.journal_id:
            mark = LogMark(mark.journal_id, mark.offset + 512)
        await original(files, executor, directory, mark, *rest, **keywords)

    monkeypatch.setattr(bookie_journal, "replay", replay)


@mutation(Seeds(faults=CRASHES), stage=Stage.MANUAL)
def mark_is_taken_after_the_flush(monkeypatch: pytest.MonkeyPatch) -> None:
    """BI-6, BI-11: the mark moves after the flush."""

    async def checkpoint(self: Checkpointer, compact: bool) -> None:
        async with self._one_at_a_time:
            await self._storage.flush()
            for journal in self._journals:
                await self._complete(journal, journal.mark(), compact)

    monkeypatch.setattr(Checkpointer, "_checkpoint", checkpoint)


@mutation(DB_CRASHES, SORTED_CRASHES, Seeds(faults=CRASHES))
def mark_is_written_before_the_flush(monkeypatch: pytest.MonkeyPatch) -> None:
    """BI-11: the mark is written after the flush (MU-18)."""

    async def checkpoint(self: Checkpointer, compact: bool) -> None:
        async with self._one_at_a_time:
            for journal in self._journals:
                await self._complete(journal, journal.mark(), compact)
            await self._storage.flush()

    monkeypatch.setattr(Checkpointer, "_checkpoint", checkpoint)


@mutation(Seeds(faults=CRASHES, settings={"journalMaxBackups": 0}))
def journals_are_deleted_one_too_early(monkeypatch: pytest.MonkeyPatch) -> None:
    """BI-7: the marked journal is kept (MU-19)."""
    original = Retention._trim
    monkeypatch.setattr(Retention, "_trim", lambda self, marked, backups: original(self, marked + 1, backups))


# --- the storage ---


@mutation(Seeds(faults=("power off bookie", "power off all bookies")), DB_CRASHES, SORTED_CRASHES)
def entry_logs_are_not_synced(monkeypatch: pytest.MonkeyPatch) -> None:
    """BI-11: the entry log is synced before the index (A7)."""
    monkeypatch.setattr(EntryLogWriter, "sync", lambda self: self._write())


@mutation(Seeds(faults=("power off bookie", "power off all bookies"), engine=DB))
def locations_are_not_synced(monkeypatch: pytest.MonkeyPatch) -> None:
    """BI-11: the index is synced before the mark (MU-18)."""
    original = LocationIndex.write

    def write(self: LocationIndex, deleted: Any, located: Any, give_way: Any) -> None:
        with pytest.MonkeyPatch.context() as inside:
            plain = self._store.write
            inside.setattr(self._store, "write", lambda batch, sync: plain(batch, sync=False), raising=False)
            original(self, deleted, located, give_way)

    monkeypatch.setattr(LocationIndex, "write", write)


@mutation(Seeds(faults=CRASHES, **RECOVERY))
def attributes_are_flushed_with_entries_only(monkeypatch: pytest.MonkeyPatch) -> None:
    """BI-6: attributes are flushed also when there was no entry (A1, A2, MU-23, JH-3)."""
    original = partition.Partition._write_out

    async def write_out(self: Any, cache: Any) -> None:
        if not cache.ledgers:
            await self._index.take_changes()  # and forget them
        await original(self, cache)

    monkeypatch.setattr(partition.Partition, "_write_out", write_out)


@mutation(Seeds(faults=("disk full", *CRASHES), settings={"flushInterval": 300}), stage=Stage.MANUAL)
def failed_flushes_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    """BI-12: a failed flush is remembered (MU-24, JH-4)."""
    original = partition.Partition._write_out

    async def write_out(self: Any, cache: Any) -> None:
        try:
            await original(self, cache)
        except OSError:
            self.caches.flushing = None

    monkeypatch.setattr(partition.Partition, "_write_out", write_out)


DELETING = {
    "programs": {"writers": 3, "deleters": 2, "readers": 1},
    "settings": {
        "gcWaitTime": 700,
        "minorCompactionInterval": 1,
        "majorCompactionInterval": 2,
        "logSizeLimit": 8 << 10,
        "flushInterval": 300,
    },
    "seconds": 12.0,
}


@mutation(Seeds(**DELETING))
def compaction_moves_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """BI-13: live entries are moved before their log is deleted."""
    monkeypatch.setattr(LogMover, "_alive", lambda self, part: part.select([]))


@mutation(Seeds(faults=CRASHES, engine=DB, **DELETING), stage=Stage.MANUAL)
def compaction_does_not_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    """BI-13: the new location is durable before the old log is deleted (MU-25)."""
    flush = LocationIndex.write

    def write(self: LocationIndex, deleted: Any, located: Any, give_way: Any) -> None:
        flush(self, deleted, located, give_way)
        self._store.write(self._store.batch(), sync=True)

    monkeypatch.setattr(LocationIndex, "write", write)
    monkeypatch.setattr(LocationIndex, "sync", lambda self: None)  # neither after a move, nor before a log goes


@mutation(Seeds(**DELETING))
def unreadable_metadata_means_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    """BI-14: a ledger is deleted when it is surely gone."""

    async def not_listed(self: LedgerCollector) -> list[int]:
        return [ledger_id for ledger_id in self._local() if ledger_id % 2]

    async def is_gone(self: LedgerCollector, ledger_id: int) -> bool:
        return True

    monkeypatch.setattr(LedgerCollector, "_unlisted", not_listed)
    monkeypatch.setattr(LedgerCollector, "_is_deleted", is_gone)


@mutation(Seeds(faults=("read errors", "flip a bit", "kill bookie"), fault_count=16), stage=Stage.MANUAL)
def disk_errors_are_reported_as_missing_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    """BI-16: an error is not absence (MU-28)."""
    table = ((OSError, Status.ENOENTRY), *((k, Status.ENOENTRY if s is Status.EIO else s) for k, s in status.READ))
    monkeypatch.setattr(reads, "READ", table)


# --- liveness ---


@mutation(Seeds(faults=("expire session", "cut off from store")))
def lost_sessions_are_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    """LV-6: a bookie registers again when its session is lost (MU-34)."""
    monkeypatch.setattr(BookieState, "_registration_lost", lambda self: setattr(self, "registered", False))


@mutation(Seeds(faults=("disk full",), fault_count=16), stage=Stage.MANUAL)
def read_only_mode_never_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    """LV-6: a bookie that had no space takes writes again."""
    monkeypatch.setattr(BookieState, "to_writable", lambda self, reason, *, manual=False: None)


@mutation(Seeds(faults=OUTAGES, fault_count=16), stage=Stage.MANUAL)
def timeouts_are_not_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    """LV-2: a missing response times out."""
    monkeypatch.setattr(AddRoute, "overdue", lambda self, tick, moving_since, timeout: False)
