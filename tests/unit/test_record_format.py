"""The one rule for unknown fields and versions (spec metadata §12.10), and how each guard reacts to a refusal."""

# ruff: noqa: F811

import json
import zlib
from dataclasses import dataclass, field, replace

import pytest

from bookkeeper.bookie.host import labels
from bookkeeper.bookie.host.generations import Generations
from bookkeeper.bookie.storage.gc.store_mark import StoreMark, read_mark
from bookkeeper.broker.cluster.producer_ids import ProducerIds
from bookkeeper.errors import CorruptMetadata, StreamMetadataError
from bookkeeper.metadata.cluster_state.bookie_records import BookieRecords, Generation, cluster_directory
from bookkeeper.metadata.cluster_state.restores import RestoreRecords
from bookkeeper.record_format import RecordFormat, Style
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.streams.formats.sink_marker import Marker, decode_marker, encode_marker
from bookkeeper.topics.acls import Acls
from bookkeeper.topics.credentials import Credentials
from bookkeeper.topics.tables import Table

from .test_stored_records import DIRECTORIES, B, driver, files, namespace  # noqa: F401


@dataclass(frozen=True)
class Sample:
    count: int = 0
    paths: list[str] = field(default_factory=list)
    note: str | None = None


FORMAT = RecordFormat(Sample, "sample", optional=["note"])


def checksummed(values):
    body = json.dumps(values).encode()
    return b"%s\n%08x\n" % (body, zlib.crc32(body))


async def store(driver, path, data):
    await driver.tree.make(path)
    await driver.tree.write(path, data)


@pytest.mark.parametrize("style", Style)
def test_records_round_trip_even_with_paths_that_are_not_utf_8(style):
    styled = replace(FORMAT, style=style)
    for record in Sample(), Sample(2**70, ["/d\udcff", "é\n"], "n"):
        assert styled.decode(styled.encode(record), "p") == record


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (b"", "Expecting value"),
        (b"\xff{", "decode"),
        (b"[" * 100_000, "recursion"),
        (b"[]", "no format version"),
        (b'{"count": 1, "paths": []}', "no format version"),
        (b'{"v": 0, "count": 1, "paths": []}', "unknown format version 0"),
        (b'{"v": 2, "count": 1, "paths": []}', "unknown format version 2"),
        (b'{"v": 1, "paths": []}', "missing field count"),
        (b'{"v": 1, "count": null, "paths": []}', "count: "),
        (b'{"v": 1, "count": Infinity, "paths": []}', "count: "),
        (b'{"v": 1, "count": 1, "paths": [{"secret": 1}]}', "paths.0: "),
    ],
    ids=lambda value: value[:30],
)
def test_a_damaged_or_newer_record_is_refused_without_quoting_its_values(data, cause):
    with pytest.raises(CorruptMetadata, match=f"cannot read the sample at /p .*{cause}") as raised:
        FORMAT.decode(data, "/p")
    assert "secret" not in str(raised.value)
    assert FORMAT.decode_or_none(data) is None
    assert FORMAT.is_newer(data) == (cause == "unknown format version 2")


def test_unknown_fields_are_ignored_unless_the_format_is_closed():
    data = b'{"v": 1, "count": 1, "paths": [], "added": true}'
    assert FORMAT.encode(FORMAT.decode(data, "p")) == b'{"v": 1, "count": 1, "paths": []}'
    with pytest.raises(CorruptMetadata, match="unknown field added"):
        replace(FORMAT, closed=True).decode(data, "p")


def test_no_changed_bit_or_truncation_alters_a_checksummed_record_unnoticed():
    styled, record = replace(FORMAT, style=Style.CHECKSUMMED), Sample(12, ["/d"])
    data = styled.encode(record)
    for at in range(len(data)):
        flipped = [data[:at] + bytes([data[at] ^ 1 << bit]) + data[at + 1 :] for bit in range(8)]
        assert all(styled.decode_or_none(each) in (None, record) for each in (data[:at], *flipped))


def test_a_bookie_reads_files_to_which_a_later_release_added_a_field(files):
    label = {"v": 1, "places": {}, "engine": "Db", "generation": 2, "settled": 1, "paths": [], "added": 1}
    files.write_atomically("d/current/LABEL", checksummed(label))
    assert labels.read_label(files, "d").generation == 2
    counters = {"v": 1, "owner": "o", "sequence": 3, "next_id": 4, "chosen_ids": [], "added": 1}
    files.write_atomically("d/STORE_MARK", checksummed(counters))
    assert read_mark(files, ["d"], "o") == StoreMark("o", 3, 4)


def test_a_sink_marker_may_have_an_added_field_or_a_fingerprint_that_is_no_string():
    marker = Marker(1, "r", fingerprint=5)
    assert decode_marker(encode_marker(marker).replace(b"{", b'{"added":1,', 1), "p") == marker


async def test_a_newer_generation_record_is_neither_ignored_nor_overwritten(driver, files):
    await store(driver, path := f"{await cluster_directory(driver)}/generation-{B}", b'{"v": 2, "counter": 9}')
    counter = Generations(RealRuntime(), driver, B, DIRECTORIES, "Db")
    for call in counter.rolled_back, lambda: BookieRecords(driver).free_id(B):
        with pytest.raises(CorruptMetadata, match="upgrade"):
            await call()
    await counter.close()
    assert (await driver.tree.get(path)).data == b'{"v": 2, "counter": 9}'


async def test_an_id_with_a_damaged_generation_record_can_be_taken_over(driver):
    records, successors = BookieRecords(driver), Generation(3, 4, ("d",))
    await records.publish_generation("next:1", successors)
    await store(driver, f"{await cluster_directory(driver)}/generation-{B}", b"\xff")
    await records.free_id(B, successor="next:1")
    assert (await records.generation(B)).value == successors


@pytest.mark.parametrize("data", [b'{"v": 2}', b'{"v": 1, "sequence": 1, "hold_ms": 0}'])
async def test_unreadable_restore_records_keep_garbage_collection_suspended(driver, data):
    records, directory = RestoreRecords(driver, await driver.admin.instance_id()), await cluster_directory(driver)
    for name in "hold", f"bookie-{B}":
        await store(driver, f"{directory}/{name}", data)
    assert await records.hold() is not None
    assert (await records.status()).reports == {}


@pytest.mark.parametrize(
    ("kind", "data"),
    [
        (Acls, b'{"v":1,"acls":{},"expires":5}'),
        (Acls, b'{"v":1,"acls":{},"ranges":{"User:a":[[3,2,"t",3,2,"10.0.0.0/8"]]}}'),
        (Acls, b'{"v":1,"acls":{"User:a":[[3,2,"t",3,3,"*","only on weekdays"]]}}'),
        (Credentials, b'{"v":1,"rows":[],"disabled":["a"]}'),
    ],
)
async def test_records_that_grant_access_refuse_unknown_fields(driver, namespace, kind, data):
    await store(driver, kind(namespace).path, data)
    with pytest.raises(StreamMetadataError, match="upgrade if a newer release wrote them"):
        await kind(namespace).read()


async def test_newer_counters_are_not_reinterpreted(driver, namespace):
    await store(driver, "/table", b'{"v": 2, "rows": {"epoch": 1}}')
    await store(driver, "/ns/.kafka/producer-ids", b'{"v": 2, "next": 1, "token": "u"}')
    for call in Table(driver.tree, "/table").read, ProducerIds(namespace).next:
        with pytest.raises(StreamMetadataError, match="unknown format version 2"):
            await call()
