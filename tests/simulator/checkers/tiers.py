"""Checks the uploads, deletions and responses of a cluster with a bucket (spec tiering TI-1 to TI-3, TI-6).

Once a ledger has a tier record, its bookies need not keep their copies. In return, the bucket must keep a complete
upload for as long as the ledger exists, whatever becomes of the record.
"""

from __future__ import annotations

from collections.abc import Iterator

from bookkeeper.bucket import keys
from bookkeeper.bucket.index import INLINE, Index, decode_block, decode_index
from bookkeeper.bucket.keys import Upload
from bookkeeper.errors import DamagedObject
from bookkeeper.metadata.cluster_state.tier_record import tier_record
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.protocol.checked_entries import split_entries
from bookkeeper.protocol.messages import (
    BatchReadRequest,
    BatchReadResponse,
    Flags,
    ReadRequest,
    ReadResponse,
    Request,
    Response,
    Status,
)

from ..workloads.simulation import Simulation
from .history import Violation

UPLOADED = "tier: a ledger is uploaded"
SWEPT = "tier: an object is deleted"

_DENIALS = (Status.ENOENTRY, Status.ENOLEDGER)
_RECOVERY = Flags.DO_FENCING | Flags.HIGH_PRIORITY


class TierChecker:
    """Watches the bucket at `url`, the ledgers' metadata and the bookies' responses."""

    def __init__(self, sim: Simulation, url: str) -> None:
        self._sim = sim
        self.bucket = sim.world.bucket(url)
        self.relied_on: dict[int, Upload] = {}
        """By ledger, the last upload that a tier record has named, until a recall has ended."""
        self.damaged: set[Upload] = set()
        """The uploads that the run has damaged on purpose."""
        self._may_be_denied: set[tuple[str, int, int]] = set()
        self.bucket.listeners.append(self._object_changes)
        sim.metadata.listeners.append(self._metadata_changed)
        sim.tap.request_listeners.append(self._requested)
        sim.tap.response_listeners.append(self._responded)

    def index_of(self, upload: Upload) -> Index | None:
        """Return an upload's index if all of its objects exist."""
        objects = self.bucket.objects
        if upload.index_key not in objects:
            return None
        try:
            index = decode_index(upload, objects[upload.index_key].data)
        except DamagedObject:
            return None
        return index if index.is_complete({key: len(found.data) for key, found in objects.items()}) else None

    def leftovers(self) -> list[str]:
        """Return the objects that no tier record names."""
        records = map(tier_record, filter(None, map(self._sim.metadata.current, self._sim.metadata.ledger_ids())))
        needed = {None, *(Upload(record.ledger, record.token) for record in records if record)}
        return [key for key in self.bucket.objects if keys.upload_of(key) not in needed]

    # --- uploads ---

    def _metadata_changed(self, before: LedgerMetadata | None, now: LedgerMetadata) -> None:
        ledger_id, record = now.ledger_id, tier_record(now)
        if record is None:
            if before is not None and tier_record(before) is not None:
                self.relied_on.pop(ledger_id, None)
            return
        upload = Upload(ledger_id, record.token)
        if self.relied_on.get(ledger_id) != upload and not self._sim.history.is_deleted(ledger_id):
            self._check_upload(upload, now)
        self.relied_on[ledger_id] = upload
        self._sim.world.sometimes(UPLOADED)
        for promises in self._sim.tap.promises.values():
            promises.surplus.add(ledger_id)

    def _check_upload(self, upload: Upload, metadata: LedgerMetadata) -> None:
        if upload in self.damaged:
            return
        index = self.index_of(upload)
        if index is None:
            self._sim.fail(Violation(f"a tier record names {upload.index_key}, which is incomplete"))
            return
        stored = dict(self._entries(index))
        ledger = self._sim.history.ledgers.get(upload.ledger_id)
        given_up = ledger.given_up if ledger else ()
        for entry_id in (each for each in range(metadata.last_entry_id + 1) if each not in given_up):
            sent = (each.versions.get((upload.ledger_id, entry_id), ()) for each in self._sim.tap.promises.values())
            if not any(stored.get(entry_id) in versions for versions in sent):
                self._sim.fail(Violation(f"{upload.index_key} lacks entry {entry_id}, or has one that was never sent"))

    def _entries(self, index: Index) -> Iterator[tuple[int, bytes]]:
        for block in index.blocks:
            data = index.inline if block.part == INLINE else self.bucket.read(index.upload.part_key(block.part)).data
            body = decode_block(index.key_of(block), block, data[block.offset : block.end])
            yield from enumerate(split_entries(body, block.entries), block.first_entry)

    # --- deletions ---

    def _object_changes(self, machine: str, key: str, data: bytes | None) -> None:
        upload = keys.upload_of(key)
        if upload is None or data is not None:
            return
        self._sim.world.sometimes(SWEPT)
        history, ledger_id = self._sim.history, upload.ledger_id
        is_gone = ledger_id in history.removed or history.is_deleted(ledger_id)
        if self.relied_on.get(ledger_id) == upload and not is_gone:
            self._sim.fail(Violation(f"{machine} deleted {key}, which ledger {ledger_id} needs"))

    # --- denials ---

    def _requested(self, bookie: str, request: Request) -> None:
        """Note the reads that may be denied. A response does not say which of several such reads it belongs to."""
        if isinstance(request, ReadRequest | BatchReadRequest):
            is_poll = getattr(request, "previous_lac", None) is not None
            if is_poll or request.flags & _RECOVERY or not self._is_stored(request.ledger_id, request.entry_id):
                self._may_be_denied.add((bookie, request.ledger_id, request.entry_id))

    def _responded(self, bookie: str, response: Response) -> None:
        if not isinstance(response, ReadResponse | BatchReadResponse) or response.status not in _DENIALS:
            return
        ledger_id, entry_id = response.ledger_id, response.entry_id
        if self._is_stored(ledger_id, entry_id) and (bookie, ledger_id, entry_id) not in self._may_be_denied:
            self._sim.fail(Violation(f"{bookie} denied entry {entry_id} of ledger {ledger_id}, which is uploaded"))

    def _is_stored(self, ledger_id: int, entry_id: int) -> bool:
        metadata = self._sim.metadata.current(ledger_id)
        if metadata is None or tier_record(metadata) is None or self._sim.history.is_deleted(ledger_id):
            return False
        ledger = self._sim.history.ledgers.get(ledger_id)
        return 0 <= entry_id <= metadata.last_entry_id and not (ledger and entry_id in ledger.given_up)
