"""Retention, truncation, deletion and verification of offloaded segments (spec streams §18.3)."""

from dataclasses import replace
from pathlib import Path

import pytest

from bookkeeper import ArchiveError, OffloadedFiles, Position, RetentionMode, RetentionPolicy, TruncatedError
from bookkeeper.errors import ConfigurationError, NotFoundError, StreamConflictError, UnsafeOperationError, Unsupported
from bookkeeper.metadata.stores.etcd.messages import TXN
from bookkeeper.node.gateway.writer_rules import WriterRules
from bookkeeper.streams.archive.location import Location
from bookkeeper.streams.offloaded_files import StreamFiles
from bookkeeper.streams.stream import Stream
from tests.support.archives import expire_like_0_7, files_in, offload, write_file

ALL_BUT_NEWEST = RetentionPolicy(RetentionMode.AUTO, max_bytes=0)


@pytest.fixture(autouse=True)
async def stream(ns):
    """Stream `a` has the segments 1 to 5, with the records 10, 11, 20, 21 and so on."""
    for number in range(1, 6):
        async with ns.open_writer("a", create=True) as writer:
            await writer.append_batch([b"%d0" % number, b"%d1" % number], txids=[10 * number, 10 * number + 1])
    return await Stream.load(ns.context, "a")


async def readable(ns, **options):
    """Return the segments whose records a reader gets."""
    async with ns.open_reader("a", tail=False, **options) as reader:
        return sorted({int(record.payload) // 10 async for record in reader})


async def on_bookies(ns):
    return [each.number for each in (await ns.info("a")).segments]


async def findings(ns):
    return {each.segment.number: " ".join(each.findings) async for each in ns.verify("a") if each.findings}


@pytest.mark.parametrize("choice", [None, "keep"])
async def test_retention_waits_for_the_offload_and_keeps_the_files(ns, tmp_path, choice):
    await ns.update_policy("a", retention=ALL_BUT_NEWEST, offloaded_files=choice)
    await offload(ns, "a", tmp_path, [1, 2], release=False)
    await offload(ns, "a", tmp_path, [4], release=False)
    assert (await ns.purge("a")).truncated == (1, 0, 0)
    assert await on_bookies(ns) == [3, 4, 5]
    await offload(ns, "a", tmp_path, [3], release=False)
    await ns.maintain()
    assert (await on_bookies(ns), await readable(ns), files_in(tmp_path)) == ([5], [1, 2, 3, 4, 5], [1, 2, 3, 4])


async def test_retention_stops_waiting_once_the_archive_is_truncated(ns, tmp_path):
    await offload(ns, "a", tmp_path, [1])
    await ns.truncate("a", Position(2, 0, 0), delete=True)
    await ns.purge("a", ALL_BUT_NEWEST)
    assert (await readable(ns), files_in(tmp_path)) == ([5], [1])


async def test_retention_gives_way_to_a_first_offload_that_it_has_not_seen(ns, tmp_path, monkeypatch):
    async def offload_now(self, segments):
        await offload(ns, "a", tmp_path, [1], release=False)

    monkeypatch.setattr(StreamFiles, "prepare_release", offload_now)
    await ns.purge("a", ALL_BUT_NEWEST)
    assert await readable(ns) == [1, 2, 3, 4, 5]


async def test_a_segment_that_retention_has_passed_gets_no_copy(ns, stream, tmp_path):
    copy = await write_file(stream, (await ns.info("a")).segments[0], tmp_path)
    await ns.purge("a", ALL_BUT_NEWEST)
    with pytest.raises(StreamConflictError, match="truncated during the offload"):
        await stream.offloads.add(copy, stream.records.incarnation)
    assert await readable(ns) == [5]


async def test_retention_keeps_a_ledger_whose_file_is_missing_or_has_other_records(ns, tmp_path):
    [copy] = await offload(ns, "a", tmp_path, [1], release=False, old=True, change=lambda _: b"99")
    with pytest.raises(ArchiveError, match="does not have the records of ledger"):
        await ns.purge("a", ALL_BUT_NEWEST)
    assert "does not have the records" in (await findings(ns))[1]
    Path(copy.uri).unlink()
    with pytest.raises(ArchiveError, match="retention keeps the ledgers from segment 1 on"):
        await ns.purge("a", ALL_BUT_NEWEST)
    assert await readable(ns) == await on_bookies(ns) == [1, 2, 3, 4, 5]


async def test_retention_releases_a_ledger_whose_old_file_is_right(ns, tmp_path):
    await offload(ns, "a", tmp_path, [1], release=False, old=True)
    await ns.purge("a", ALL_BUT_NEWEST)
    assert (await on_bookies(ns), await readable(ns)) == ([2, 3, 4, 5], [1, 2, 3, 4, 5])


async def test_once_chosen_retention_counts_and_deletes_the_files_oldest_first(ns, tmp_path):
    copies = await offload(ns, "a", tmp_path, [1, 2, 3])
    await ns.update_policy("a", max_bytes=copies[1].bytes * 9 // 2)
    await ns.maintain()
    assert files_in(tmp_path) == [1, 2, 3]
    await ns.update_policy(offloaded_files="delete")
    await ns.maintain()
    assert (await readable(ns), files_in(tmp_path)) == ([2, 3, 4, 5], [2, 3])
    await ns.subscriptions("a").commit("slow", Position(3, 0, 1))
    await ns.purge("a", ALL_BUT_NEWEST)
    assert (await readable(ns), files_in(tmp_path)) == ([3, 4, 5], [3])
    await ns.subscriptions("a").delete("slow")
    await ns.purge("a", ALL_BUT_NEWEST)
    assert (await readable(ns), files_in(tmp_path), [*await ns.context.offloads("a").numbers()]) == ([5], [], [])


async def test_a_reader_whose_file_expires_gets_a_truncation(ns, stream, tmp_path):
    await offload(ns, "a", tmp_path, [1, 2])
    await ns.update_policy("a", offloaded_files="delete")
    cursor = stream.history.cursor((await stream.history.segments())[0])
    await cursor.records_before(Position(1, 0, 1))  # it has found the file
    async with ns.open_reader("a", Position(1, 0, 0), tail=False) as reader:
        await ns.purge("a", ALL_BUT_NEWEST)
        with pytest.raises(TruncatedError):
            await reader.read()
    with pytest.raises(NotFoundError):  # as for a deleted ledger
        await cursor.records_before(Position(1, 0, 1))


async def test_truncation_reports_its_position_in_the_archive_and_deletes_only_whole_files(ns, tmp_path):
    await offload(ns, "a", tmp_path, [1, 2, 3, 4])
    assert (await ns.truncate("a", Position(2, 0, 0), delete=True)).truncated == (2, 0, 0)
    assert files_in(tmp_path) == [1, 2, 3, 4]
    await ns.update_policy("a", offloaded_files=OffloadedFiles.DELETE)
    assert (await ns.truncate("a", Position(3, 0, 1), delete=True)).truncated == (3, 0, 1)
    assert (files_in(tmp_path), (await ns.first("a")).payload, await findings(ns)) == ([3, 4], b"31", {})


async def test_nothing_deletes_a_file_that_may_be_another_clusters(ns, tmp_path):
    [old] = await offload(ns, "a", tmp_path, [1], old=True)
    await offload(ns, "a", tmp_path, [2, 3])
    with pytest.raises(UnsafeOperationError, match=r"nothing of stream a was deleted.*delete it yourself"):
        await ns.delete("a", offloaded_files="delete")
    assert (await readable(ns), files_in(tmp_path)) == ([1, 2, 3, 4, 5], [1, 2, 3])
    await ns.update_policy("a", retention=ALL_BUT_NEWEST, offloaded_files="delete")
    assert "delete it yourself" in str((await ns.maintain()).failed["a"])
    assert (await readable(ns), files_in(tmp_path)) == ([5], [1])
    Path(old.uri).unlink()
    assert not (await ns.maintain()).failed
    assert not await ns.context.offloads("a").numbers()


async def test_a_record_that_names_another_streams_file_does_not_get_it_deleted(ns, tmp_path):
    [copy] = await offload(ns, "a", tmp_path, [1])
    async with ns.open_writer("b", create=True) as writer:
        await writer.append(b"b")
    await ns.context.offloads("b").add(copy)
    with pytest.raises(UnsafeOperationError):
        await ns.delete("b", offloaded_files="delete")
    assert files_in(tmp_path) == [1]


async def test_a_file_is_not_taken_for_deleted_on_a_machine_without_the_archive(ns, tmp_path):
    await offload(ns, "a", tmp_path, [1])
    (tmp_path / "a").rename(tmp_path / "elsewhere")
    with pytest.raises(UnsafeOperationError, match="Mount the archive"):
        await ns.delete("a", offloaded_files="delete")


@pytest.mark.parametrize("stored", [False, True])
@pytest.mark.parametrize(("choice", "left"), [("keep", [1, 2]), ("delete", [])])
async def test_deleting_an_offloaded_stream_needs_a_choice(ns, tmp_path, choice, left, stored):
    await offload(ns, "a", tmp_path, [1, 2])
    (unlisted := tmp_path / "a" / "notes.txt").write_text("mine")
    await ns.truncate("a", Position(3, 0, 0))  # hidden files count too
    with pytest.raises(UnsafeOperationError, match="keep or delete"):
        await ns.delete("a")
    with pytest.raises(Unsupported, match="lists offloaded files"):
        await ns.rename("a", "b")
    with pytest.raises(ConfigurationError, match="expected 'keep' or 'delete'"):
        await ns.delete("a", offloaded_files=True)
    if stored:
        await ns.update_policy("a", offloaded_files=choice)
    await ns.delete("a", offloaded_files=None if stored else choice)
    assert (await ns.exists("a"), files_in(tmp_path), unlisted.exists()) == (False, left, True)


async def test_a_stream_that_is_in_use_keeps_its_files(ns, tmp_path):
    await offload(ns, "a", tmp_path, [1, 2])
    async with ns.open_reader("a", subscriber="s"):
        with pytest.raises(Exception, match="in use"):
            await ns.delete("a", offloaded_files="delete")
    assert await readable(ns) == [1, 2, 3, 4, 5]


async def test_verify_reads_the_files_and_finds_gaps(ns, stream, tmp_path):
    first, second = await offload(ns, "a", tmp_path, [1, 2])
    checked = [(each.records, each.file, each.findings) async for each in ns.verify("a")]
    assert checked == [(2, first.uri, []), (2, second.uri, []), *3 * [(2, None, [])]]
    assert await stream.history.gaps() == []
    await expire_like_0_7(ns, "a", 5)
    assert await stream.history.gaps() == [range(4, 8)]
    assert await readable(ns, skip_truncated=True) == [1, 2, 5]
    Path(first.uri).unlink()
    foreign = replace(second.segment, first_txid=25, last_txid=26)
    await stream.offloads.replace(replace(second, segment=foreign), stream.records.incarnation)
    found = await findings(ns)
    assert "cannot be read" in found[1]
    assert "another cluster's" in found[2]
    assert "segments between them are missing" in found[5]


# --- allowed archives ---


async def test_a_file_is_opened_and_deleted_only_in_an_allowed_archive(ns, tmp_path):
    await offload(ns, "a", tmp_path, [1])
    await ns.remove_archive(str(tmp_path))
    await ns.maintain()
    assert await ns.archives() == []
    with pytest.raises(ArchiveError, match=f"stream archives --add {tmp_path} "):
        await readable(ns)
    assert "no archive that an administrator has allowed" in (await findings(ns))[1]
    with pytest.raises(UnsafeOperationError, match="no archive that an administrator has allowed"):
        await ns.delete("a", offloaded_files="delete")
    await ns.add_archive(f"file://{tmp_path.parent}/")
    assert await readable(ns) == [1, 2, 3, 4, 5]


async def test_the_archives_of_an_earlier_release_stay_readable_and_no_later_one_joins_them(ns, stream, tmp_path):
    await offload(ns, "a", tmp_path / "old", [1], old=True)
    await ns.context.tree.delete("/ns/.archives")
    assert await readable(ns) == [1, 2, 3, 4, 5]
    await ns.maintain()
    assert await readable(ns) == [1, 2, 3, 4, 5]
    await stream.offloads.add(await write_file(stream, (await ns.info("a")).segments[0], tmp_path / "chosen"))
    await ns.maintain()
    assert await ns.archives() == [str(tmp_path / "old")]


def test_the_role_write_can_ask_brokers_but_cannot_change_the_list():
    def may_put(path):
        transaction = TXN.request(success=[{"put": {"key": b"/c/tree/%02d%s" % (path.count(b"/"), path)}}])
        return WriterRules(b"/c", "app").refused_key(transaction) is None

    assert may_put(b"/streams/.offload/.checks/request-0000000001")
    assert not may_put(b"/streams/.archives")


async def test_the_list_has_the_stored_format_and_no_credentials(ns):
    await ns.add_archive("s3://bucket/path")
    for address in ("s3://key:secret@bucket/path", "s3://bucket/path?secret_key=x"):
        with pytest.raises(ConfigurationError, match="contains credentials") as refusal:
            await ns.add_archive(address)
        assert "secret" not in str(refusal.value)
    assert (await ns.context.tree.get("/ns/.archives")).data == b'{"addresses":["s3://bucket/path"],"v":1}'


@pytest.mark.parametrize(
    ("archive", "file", "allowed"),
    [
        ("/a", "/a/s/f", True),
        ("file:///a/", "/a/s/f", True),
        ("/a", "/ab/s/f", False),
        ("/a", "/a/../etc/f", False),
        ("/a", "file:///a/%2E%2E/etc/f", False),
        ("s3://b/a", "s3a://b/a/s/f", True),
        ("s3://b", "s3://b/s/f", True),
        ("s3://b/a", "s3://other/a/s/f", False),
        ("s3://b/a", "s3://k:s@b/a/s/f", False),
        ("s3://b/a", "s3://b/a/s/f?endpoint_override=elsewhere.invalid", False),
        ("s3://b/a?endpoint_override=h&scheme=https", "s3://b/a/f?scheme=https&endpoint_override=h", True),
        ("s3://b/a?endpoint_override=h", "s3://b/a/f?endpoint_override=h&endpoint_override=i", False),
        ("/a", "hdfs://host/a/f", False),
    ],
)
def test_an_archive_contains_only_what_lies_below_it_in_the_same_store(archive, file, allowed):
    assert Location.parse(archive).contains(Location.parse(file)) == allowed
