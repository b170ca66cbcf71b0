"""Mutations of the order in which the storage engines write, and of the scrubber."""

from bookkeeper.bookie.repair.repairer import Repairer
from bookkeeper.bookie.storage.engines import DB, SORTED
from bookkeeper.bookie.storage.entry_log import format as fmt
from bookkeeper.bookie.storage.entry_log import holes
from bookkeeper.bookie.storage.index.locations import LocationIndex
from bookkeeper.bookie.storage.index_files.index import FileIndex
from bookkeeper.bookie.storage.index_files.table import FileTable
from bookkeeper.protocol.messages import ReadRequest

from .registry import Stage, mutation
from .searches import Seeds

DB_CRASHES, SORTED_CRASHES = Seeds("crashes", engine=DB), Seeds("crashes", engine=SORTED)


@mutation(DB_CRASHES)
def mark_moves_before_the_index_sync(monkeypatch):
    monkeypatch.setattr(LocationIndex, "sync", lambda *_: None)


@mutation(SORTED_CRASHES)
def mark_moves_before_the_index_files_sync(monkeypatch):
    monkeypatch.setattr(FileIndex, "needs_checkpoint", False)


@mutation(SORTED_CRASHES, stage=Stage.STANDARD)
def index_files_are_not_synced(monkeypatch):
    monkeypatch.setattr(FileTable, "_sync", lambda *_: None)


@mutation(SORTED_CRASHES)
def catalog_is_written_before_the_files(monkeypatch):
    def catalog_first(self, sync=FileTable.sync):
        self.catalog.write({each: self.record(each) for each in sorted(self.pending) if each in self.ledgers})
        sync(self)

    monkeypatch.setattr(FileTable, "sync", catalog_first)


@mutation(SORTED_CRASHES)
def overwrites_precede_withdrawing_the_checksum(monkeypatch):
    monkeypatch.setattr(FileTable, "allow_overwrites", lambda *_: None)


@mutation(SORTED_CRASHES)
def log_is_deleted_before_the_index_sync(monkeypatch):
    def unsynced(self, moves, give_way, check=True, move=FileIndex.move):
        pending = set(self.table.pending)
        moved = move(self, moves, give_way, check)
        self.table.pending &= pending
        return moved

    monkeypatch.setattr(FileIndex, "move", unsynced)


@mutation(SORTED_CRASHES)
def header_changes_without_entries_are_dropped(monkeypatch):
    def only_with_entries(self, deleted, located, changes, give_way, apply=FileIndex.apply):
        changes = {each: value for each, value in changes.items() if not value or each.to_bytes(8) in located.keys}
        apply(self, deleted, located, changes, give_way)

    monkeypatch.setattr(FileIndex, "apply", only_with_entries)


@mutation(Seeds("crashes", violation="a scan of"))
def holes_precede_the_sync_of_their_fillers(monkeypatch):
    monkeypatch.setattr(holes, "write_fillers", lambda file, planned: [file.pwrite(h.head, h.offset) for h in planned])


@mutation(Seeds("crashes", violation="a scan of"))
def fillers_precede_the_sync_of_the_header(monkeypatch):
    monkeypatch.setattr(
        holes, "mark_header", lambda file, old: file.pwrite(fmt.punched_extents(old), fmt.EXTENT_OFFSET)
    )


@mutation(Seeds(scrubbing=True))
def repairs_use_an_unverified_replica(monkeypatch):
    """A repair stores whatever a bookie returns, which may be the corrupt replica itself."""

    async def repair(self, peers, metadata, entry_id):
        request = ReadRequest(metadata.ledger_id, entry_id)
        response = await peers._context.bookies.request(self._context.bookie_id, request)
        self._context.storage.add_entry(metadata.ledger_id, entry_id, response.entry or b"")
        return True

    monkeypatch.setattr(Repairer, "_repair_entry", repair)


@mutation(Seeds(scrubbing=True, violation="replicas are corrupt"))
def corruption_is_not_repaired(monkeypatch):
    monkeypatch.setattr(Repairer, "report", lambda *_, **__: None)
