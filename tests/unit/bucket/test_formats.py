"""The stored formats of uploads, tier records and manifests (spec tiering §2, §3; spec sites §3)."""

import random
from dataclasses import replace

import pytest

from bookkeeper.bucket import keys
from bookkeeper.bucket.index import Block, Index, checksum, compress_block, decode_block, decode_index, encode_index
from bookkeeper.bucket.manifest import CutLedger, Row, decode_ledger, decode_manifest, encode_manifest
from bookkeeper.errors import DamagedObject
from bookkeeper.metadata.cluster_state.lost_entries import with_lost_entries
from bookkeeper.metadata.cluster_state.tier_config import Position
from bookkeeper.metadata.cluster_state.tier_record import (
    LocalRetention,
    TierRecord,
    UploadState,
    is_tiered,
    tier_record,
    with_local_retention,
    with_tier_record,
)
from bookkeeper.metadata.ledger_metadata import LedgerMetadata, same_ledger

LEDGER = LedgerMetadata(7, 1, 1, 1, {0: ("b1:3181",)}, ctime=1234).close(9, 100)
UPLOAD = keys.new_upload(7, Position(2, 30), random.Random(1))
RECORD = TierRecord(7, UPLOAD.token, 500, 0)
INDEX = Index(UPLOAD, LEDGER, [Block(0, 6, 0, 0, 50, 50, 1), Block(6, 4, 1, 0, 30, 90, 2)])


def test_an_index_survives_encoding_and_every_changed_or_missing_byte_is_noticed():
    data = encode_index(INDEX)
    assert decode_index(UPLOAD, data) == INDEX
    for at in range(len(data)):
        for damaged in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
            with pytest.raises(DamagedObject):
                decode_index(UPLOAD, damaged)
    with pytest.raises(DamagedObject, match="another upload"):
        decode_index(UPLOAD._replace(ledger_id=8), data)


@pytest.mark.parametrize(("body", "shrinks"), [(b"ab" * 500, True), (random.Random(1).randbytes(1000), False)])
def test_a_block_is_compressed_only_if_that_pays(body, shrinks):
    stored = compress_block(body)
    assert (len(stored) < len(body)) == shrinks
    assert decode_block(UPLOAD.index_key, Block(0, 1, 0, 0, len(stored), len(body), checksum(stored)), stored) == body


def test_an_index_does_not_match_a_ledger_whose_lost_entry_has_come_back():
    with_loss = with_lost_entries(LEDGER, [5])
    index = Index(UPLOAD, with_loss, [INDEX.blocks[0]._replace(entries=5), INDEX.blocks[1]])
    assert [index.find(entry_id) for entry_id in (4, 5, 6, 10)] == [0, None, 1, None]
    assert index.matches(with_loss)
    assert index.matches(with_lost_entries(LEDGER, [5, 6]))
    assert not index.matches(LEDGER)


def test_only_a_ledger_with_a_record_may_have_another_creation_time():
    moved = replace(LEDGER, ctime=5678)
    assert (INDEX.matches(moved), INDEX.is_upload_of(moved), INDEX.is_upload_of(LEDGER)) == (True, False, True)


def test_an_upload_still_fits_after_a_custom_key_was_added_or_removed():
    index = replace(INDEX, metadata=replace(LEDGER, custom_metadata={"kept": b"1", "removed": b"1"}))
    assert index.is_upload_of(replace(LEDGER, custom_metadata={"kept": b"1", "added": b"1"}))
    assert not index.is_upload_of(replace(LEDGER, custom_metadata={"kept": b"2"}))
    assert not index.has_shape_of(replace(LEDGER, length=101))


def test_keys_sort_by_ledger_id_and_position():
    uploads = [keys.new_upload(*each, random.Random(1)) for each in [(9, Position(1, 15)), (9, Position(1, 16))]]
    uploads += [keys.new_upload(9, Position(2, 0), random.Random(1)), UPLOAD._replace(ledger_id=10)]
    assert [keys.upload_of(key) for key in sorted(upload.index_key for upload in uploads)] == uploads
    assert keys.upload_of(UPLOAD.part_key(3)).position == Position(2, 30)


def test_a_ledger_is_tiered_only_while_its_upload_is_stored_and_it_is_not_pinned():
    tiered = with_tier_record(LEDGER, RECORD)
    assert is_tiered(tiered)
    assert same_ledger(tiered, LEDGER)
    assert not is_tiered(with_local_retention(tiered, LocalRetention(7, pinned=True)))
    assert not is_tiered(with_tier_record(LEDGER, replace(RECORD, state=UploadState.DAMAGED)))


def test_a_copied_or_forged_tier_record_is_void():
    assert tier_record(replace(with_tier_record(LEDGER, RECORD), ledger_id=8)) is None
    assert tier_record(with_tier_record(LEDGER, replace(RECORD, token=f"../{8:019}/{UPLOAD.token}"))) is None


def test_a_manifest_survives_encoding_and_every_changed_or_missing_byte_is_noticed():
    table = Row(0, 6, UPLOAD.token.encode(), False, 0, 50, 50, 1)
    packed = Row(6, 4, UPLOAD.token.encode(), True, 70, 30, 90, 2)
    ledgers = [
        CutLedger(LEDGER, table, [packed], 5, is_cut_short=True),
        CutLedger(replace(LEDGER, ledger_id=8), rows=[]),
    ]
    data = encode_manifest(ledgers)
    found = decode_manifest("key", data)
    assert [*found.values()] == ledgers
    assert [decode_ledger("key", data[offset : offset + size]) for offset, size in found] == ledgers
    for at in range(len(data)):
        for damaged in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
            with pytest.raises(DamagedObject):
                decode_manifest("key", damaged)
