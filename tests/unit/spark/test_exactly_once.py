"""The sink skips only true replays, and the source neither misses records nor reports false loss."""

import asyncio
import json
from dataclasses import replace

import pyarrow as pa
import pytest

from bookkeeper import MergingPolicy, StreamPolicy
from bookkeeper.spark.errors import OptionError, SourceChangedError, StreamLossError
from bookkeeper.spark.streaming.offsets import Offset
from bookkeeper.spark.streaming.stream_options import StreamOptions
from bookkeeper.spark.streaming.stream_planner import StreamPlanner
from bookkeeper.spark.writing.fingerprint import read_fingerprint
from bookkeeper.spark.writing.sink_options import Layout, SinkOptions
from bookkeeper.spark.writing.writers import RecordWriter
from bookkeeper.streams.catalog.sinks import sink_path
from bookkeeper.streams.dlsn import DLSN
from bookkeeper.streams.errors import EpochConflictError
from bookkeeper.streams.formats.sink_marker import PublishKey, encode_marker
from tests.support.sink import records, write
from tests.unit.streams.test_stale_positions import backup, restore

from .test_writing import namespace as namespace


async def send(namespace, *partitions, epoch=0, **options):
    """Each letter is a row."""
    columns = [{"value": pa.array(list(letters), pa.string())} for letters in partitions]
    await write(namespace, *columns, sinkId="job", epoch=epoch, **options)


async def letters(namespace, name="a"):
    return b"".join(record.payload for record in await records(namespace, name)).decode()


@pytest.mark.parametrize("query", [None, "q"])
async def test_without_a_known_input_the_rows_decide(namespace, query):
    await send(namespace, "ab", "c", query=query)
    await send(namespace, "cba", query=query)
    for other in "abd", "ab", "abcc", "":
        with pytest.raises(EpochConflictError, match="its rows were different"):
            await send(namespace, other, query=query)
    await send(namespace, "xyz", query=query, skipEpoch=0)
    assert await letters(namespace) == "abc"


@pytest.mark.parametrize("query", [None, "q"])
async def test_a_known_input_decides_for_the_same_streams(namespace, query):
    await send(namespace, "a", query=query, fingerprint="one")
    await send(namespace, "b", query=query, fingerprint="one")
    with pytest.raises(EpochConflictError, match="its input was different"):
        await send(namespace, "a", query=query, fingerprint="two")
    with pytest.raises(EpochConflictError, match="no rows for stream b"):
        await send(namespace, "a", query=query, fingerprint="one", stream="b")
    assert await letters(namespace) == "a"


def started(run, query="q", batch="0"):
    return {"sql.streaming.queryId": query, "streaming.sql.batchId": batch, "spark.jobGroup.id": run}


@pytest.mark.parametrize("query", [None, "q"])
async def test_a_restarted_query_may_replay_other_values(namespace, query, caplog):
    await send(namespace, "ab", query=query, properties=started("1"), strictReplay="false")
    await send(namespace, "x", "y", query=query, properties=started("2"), strictReplay="false")
    assert "as many rows but other values" in caplog.text
    for rows, properties, strict in [
        ("xyz", started("2"), "false"),
        ("xy", started("1"), "false"),
        ("xy", started("2", query="other"), "false"),
        ("xy", started("2", batch="1"), "false"),
        ("xy", started("2"), None),
    ]:
        with pytest.raises(EpochConflictError, match="its rows were different"):
            await send(namespace, rows, query=query, properties=properties, strictReplay=strict)
    assert await letters(namespace) == "ab"


async def test_equal_counts_do_not_override_a_known_input(namespace):
    await send(namespace, "a", query="q", fingerprint="one", properties=started("1"), strictReplay="false")
    with pytest.raises(EpochConflictError, match="its input was different"):
        await send(namespace, "b", query="q", fingerprint="two", properties=started("2"), strictReplay="false")


async def test_publish_segments_refuses_an_epoch_for_another_stream(namespace):
    await send(namespace, "a")
    staging = await namespace.stage("job", 0)
    async with await staging.open_segment("b") as segment:
        await segment.append_batch([b"x"])
        with pytest.raises(EpochConflictError, match="without stream b"):
            await namespace.publish_segments({"b": [await segment.finish()]}, PublishKey("job", 0), staging=staging)


@pytest.mark.parametrize("since", ["", "x"])
async def test_a_deleted_stream_does_not_count_as_written(namespace, since):
    await send(namespace, "a")
    await namespace.delete("a")
    while namespace.client.context.runtime.wall_ms() == (await namespace.last_published("job")).time:
        await asyncio.sleep(0.001)
    if since:
        await write(namespace, {"value": [since]})
    with pytest.raises(EpochConflictError, match="stream a was deleted"):
        await send(namespace, "a")
    for _ in range(2):
        await send(namespace, "a", sinkIdReset="true")
    assert await letters(namespace) == since + "a"


@pytest.mark.parametrize(("owner", "successor"), [(None, "q"), ("q", None), ("p", "q"), (None, None)])
@pytest.mark.parametrize("epoch", [0, 5])
async def test_a_reset_takes_the_sink_over_once(namespace, owner, successor, epoch):
    await send(namespace, "a", query=owner, epoch=epoch)
    with pytest.raises(EpochConflictError):
        await send(namespace, "b", query=successor)
    for _ in range(2):
        await send(namespace, "b", query=successor, sinkIdReset="true")
    assert await letters(namespace) == "ab"


@pytest.mark.parametrize(("stored", "given"), [(None, None), ("offsets", "offsets+files")])
async def test_markers_without_a_digest_are_compared_with_the_stream(namespace, stored, given):
    await send(namespace, "ab", query="q")
    marker = replace(await namespace.last_published("job"), fingerprint=stored)
    await namespace.context.tree.write(sink_path("/ns", "job"), encode_marker(marker))
    await send(namespace, "b", "a", query="q", fingerprint=given)
    with pytest.raises(EpochConflictError, match="its rows were different"):
        await send(namespace, "ac", query="q", fingerprint=given)
    await send(namespace, "xy", query="q", fingerprint=given, properties=started("2"), strictReplay="false")
    with pytest.raises(EpochConflictError, match="its rows were different"):
        await send(namespace, "abc", query="q", fingerprint=given, properties=started("2"), strictReplay="false")
    await send(namespace, "c", query="q", epoch=1)
    assert await letters(namespace) == "abc"


@pytest.mark.parametrize("name", ["9", "9.compact"])
def test_the_fingerprint_of_a_file_source_covers_its_files(tmp_path, name):
    tmp_path /= "run 12:00"
    (tmp_path / "offsets").mkdir(parents=True)
    (tmp_path / "sources/1").mkdir(parents=True)
    (tmp_path / "offsets/3").write_text('v1\n{}\n-\n{"logOffset":9}')
    found = [read_fingerprint(str(tmp_path), 3)]
    for listed in "ab":
        (tmp_path / "sources/1" / name).write_text(listed)
        found.append(read_fingerprint(str(tmp_path), 3))
    assert found[0] is None
    assert len(set(found)) == 3


async def test_complete_mode_empties_streams_without_rows(namespace):
    for epoch, result in enumerate(["ab", "", "", "c"]):
        for _ in range(2):
            await send(namespace, result, query="q", overwrite=True, epoch=epoch)
            assert await letters(namespace) == result
    for epoch, names in enumerate([["b", "c"], ["c"]]):
        await write(namespace, {"stream": names, "value": names}, query="r", overwrite=True, sinkId="r", epoch=epoch)
    assert [await letters(namespace, name) for name in "abc"] == ["c", "", "c"]


def test_a_failing_abort_does_not_hide_the_error_of_the_write(caplog):
    RecordWriter(SinkOptions.parse({"uri": "not a namespace"}, streaming=False), Layout("value", None)).abort([None])
    assert "cleanup of unpublished ledgers is deferred" in caplog.text


class Query:
    """Plans the batches of successive runs with `availableNow`."""

    def __init__(self, namespace, **options):
        given = {"uri": "distributedlog-memory://x/ledgers?namespace=/ns", "startingOffsets": "earliest", **options}
        self.namespace, self.options, self.offset = namespace, StreamOptions.parse(given, streaming=True), None

    async def run(self):
        """The letters of each batch."""
        planner = StreamPlanner(self.namespace, self.options)
        await planner.fix_target()
        self.offset, batches = self.offset or await planner.initial_offset(), []
        while (end := await planner.latest_offset(self.offset, limited=True)) != self.offset:
            batches.append("")
            for partition in await planner.partitions(self.offset, end):
                for piece in partition.ranges:
                    part = partition.slices[piece.ledger_id]
                    first, stop = (
                        DLSN(part.segment.number, *part.first),
                        DLSN(part.segment.number, *part.stop or (piece.last + 1, 0)),
                    )
                    found = await records(self.namespace, part.stream)
                    batches[-1] += "".join(each.value.decode() for each in found if first <= each.position < stop)
            self.offset = Offset.from_json(end.to_json())
        return batches


async def test_a_later_run_reads_a_new_stream_from_its_beginning(namespace):
    await send(namespace, "a")
    query = Query(namespace, streamPattern=".*", startingOffsets="latest")
    assert await query.run() == [""]
    await send(namespace, "xy", epoch=1, stream="b")
    assert await query.run() == ["xy"]
    assert await query.run() == []


@pytest.mark.parametrize("delete", [False, True])
@pytest.mark.parametrize("missed", [False, True])
async def test_truncation_is_a_loss_only_if_a_record_was_missed(namespace, missed, delete):
    query = Query(namespace, stream="a")
    async with namespace.open_writer("a", create=True) as writer:
        await writer.append(b"a")
        await writer.flush()
        assert await query.run() == ["a"]
        if missed:
            await writer.append(b"x")
    await send(namespace, "b")
    await namespace.truncate("a", DLSN(2, 0, 0), delete=delete)
    if missed:
        with pytest.raises(StreamLossError):
            await query.run()
    else:
        assert await query.run() == ["b"]


async def test_a_recreated_stream_of_the_same_length_is_read(namespace):
    query = Query(namespace, stream="a", failOnDataLoss="false")
    for epoch, letter in enumerate("ab"):
        await send(namespace, letter, epoch=epoch)
        assert await query.run() == [letter]
        await namespace.delete("a")


@pytest.mark.parametrize("limit", [1, 3, 12])
async def test_the_record_limit_splits_entries(namespace, limit):
    await send(namespace, "abcdefg", "hi", mergeTargetBytes=0)
    async with namespace.open_writer("b", create=True) as writer:
        await writer.append_batch([b"%d" % n for n in range(10)])
        await writer.flush()
        batches = await Query(namespace, streams="a,b", maxRecordsPerTrigger=str(limit)).run()
    assert max(map(len, batches)) == limit
    assert "".join(sorted("".join(batches), key=str.isdigit)) == "abcdefghi0123456789"


@pytest.mark.parametrize("start", ["3", '{"a": 3}', '{"a": {"0": 3}}'])
async def test_a_read_starts_at_a_sequence_id(namespace, start):
    await send(namespace, "ab", "cde", mergeTargetBytes=0)
    assert await Query(namespace, stream="a", startingOffsets=start).run() == ["de"]
    await namespace.truncate("a", DLSN(2, 0, 2))
    with pytest.raises(StreamLossError, match="sequence id 3 was truncated"):
        await Query(namespace, stream="a", startingOffsets=start).run()


@pytest.mark.parametrize(
    "limit", [{"maxRecordsPerTrigger": "40"}, {"maxBytesPerTrigger": "1k"}, {"maxEntriesPerTrigger": "1"}]
)
async def test_every_batch_takes_from_all_streams_in_proportion(namespace, limit):
    await send(namespace, "a" * 150, "a" * 150, mergeTargetBytes=0)
    await send(namespace, "b" * 100, epoch=1, stream="b")
    batches = await Query(namespace, streams="a,b", **limit).run()
    assert len(batches) >= 3
    assert sorted("".join(batches)) == ["a"] * 300 + ["b"] * 100
    assert all(abs(batch.count("a") - 3 * batch.count("b")) <= 3 for batch in batches), batches


@pytest.mark.parametrize("strict", [False, True])
async def test_an_overwrite_is_reported(namespace, strict, caplog):
    await send(namespace, "a")
    query = Query(namespace, stream="a", **({} if strict else {"failOnSourceChange": "false"}))
    assert await query.run() == ["a"]
    await send(namespace, "b", epoch=1)
    await namespace.truncate("a", DLSN(2, 0, 0))
    assert await query.run() == ["b"]
    assert "overwritten" not in caplog.text
    await send(namespace, "c", epoch=2, overwrite=True)
    assert await Query(namespace, stream="a", failOnSourceChange="true").run() == ["c"]
    if strict:
        with pytest.raises(SourceChangedError, match="stream a: it was overwritten"):
            await query.run()
        query.options = replace(query.options, fail_on_source_change=False)
    assert await query.run() == ["c"]
    assert "stream a: it was overwritten" in caplog.text
    query.options = replace(query.options, fail_on_source_change=True)
    await send(namespace, "d", epoch=3)
    assert await query.run() == ["d"]


async def test_a_deleted_stream_is_forgotten_once_its_loss_is_accepted(namespace):
    await send(namespace, "a")
    strict, lenient = (Query(namespace, streamPattern=".*", failOnDataLoss=flag) for flag in ("true", "false"))
    await strict.run()
    await namespace.delete("a")
    with pytest.raises(StreamLossError):
        await strict.run()
    lenient.offset = strict.offset
    await lenient.run()
    strict.offset = lenient.offset
    await send(namespace, "b", epoch=1, stream="b")
    assert await strict.run() == ["b"]


async def test_a_query_starts_at_the_time_that_records_show(namespace):
    times = pa.array([1000, 3000, 2000, 4000], pa.timestamp("ms", "UTC"))
    await write(namespace, {"value": list("abcd"), "timestamp": times})
    assert await Query(namespace, stream="a", startingTimestamp="2500").run() == ["bcd"]
    assert await Query(namespace, stream="a", startingOffsetsByTimestamp='{"a": 4000}').run() == ["d"]
    with pytest.raises(OptionError, match="no record with time 4001"):
        await Query(namespace, stream="a", startingTimestamp="4001").run()


@pytest.mark.parametrize("new", ["", "x", "xyz"])
async def test_a_checkpoint_from_before_a_restore_skips_no_new_record(namespace, cluster, new):
    await write(namespace, {"value": ["a"]})
    saved, strict = backup(cluster), Query(namespace, stream="a")
    await strict.run()
    start = strict.offset
    for letter in "bc":
        await write(namespace, {"value": [letter]})
    assert await strict.run() == ["bc"]
    end = strict.offset
    await restore(cluster, saved)
    for letter in new:
        await write(namespace, {"value": [letter]})
    lenient = Query(namespace, stream="a", failOnDataLoss="false")
    replaying = [StreamPlanner(namespace, each.options) for each in (strict, lenient)]
    for attempt in strict.run(), replaying[0].partitions(start, end):
        with pytest.raises(StreamLossError, match="metadata was restored"):
            await attempt
    assert await replaying[1].partitions(start, end) == []
    lenient.offset = end
    assert await lenient.run() == [new]
    with pytest.raises(StreamLossError, match="not from this stream's history"):
        await Query(namespace, stream="a", startingOffsets=json.dumps(end.to_json())).run()


@pytest.mark.parametrize("kept", [DLSN(2, 0, 1), DLSN(3, 0, 0)])
async def test_truncation_after_a_restore_is_reported_and_respected(namespace, cluster, kept):
    await write(namespace, {"value": ["a"]})
    saved, strict = backup(cluster), Query(namespace, stream="a")
    await write(namespace, {"value": ["b"]})
    await strict.run()
    await restore(cluster, saved)
    for values in "xy", "z":
        await write(namespace, {"value": list(values)})
    await namespace.truncate("a", kept, delete=True)
    with pytest.raises(StreamLossError, match="restored"):
        await strict.run()
    lenient = Query(namespace, stream="a", failOnDataLoss="false", maxRecordsPerTrigger="1")
    lenient.offset = strict.offset
    assert await lenient.run() == list(await letters(namespace))


async def test_a_reported_offset_within_the_first_entry_of_a_segment_is_a_valid_start(namespace):
    await send(namespace, "a", "bcd", mergeTargetBytes=0)
    planner = StreamPlanner(namespace, Query(namespace, stream="a", maxRecordsPerTrigger="2").options)
    end = await planner.latest_offset(await planner.initial_offset(), limited=True)
    assert await Query(namespace, stream="a", startingOffsets=json.dumps(end.to_json())).run() == ["cd"]


async def test_purging_a_partly_read_first_entry_is_reported_as_truncation(namespace, cluster):
    await restore(cluster, backup(cluster))
    await send(namespace, "a", "bc", "d", mergeTargetBytes=0)
    planner = StreamPlanner(namespace, Query(namespace, stream="a", maxRecordsPerTrigger="2").options)
    end = await planner.latest_offset(await planner.initial_offset(), limited=True)
    await namespace.truncate("a", DLSN(3, 0, 0), delete=True)
    with pytest.raises(StreamLossError, match="first available position is 3/0/0"):
        await planner.latest_offset(end, limited=True)


@pytest.mark.parametrize("query", [None, "q"])
@pytest.mark.parametrize("identity", [{}, {"fingerprint": "one"}], ids=["rows", "input"])
async def test_a_replay_is_recognised_after_its_segments_were_merged(namespace, query, identity):
    async def others(*batches):
        for each in batches:
            await write(namespace, {"value": pa.array([each])}, sinkId=each, epoch=0)

    await namespace.enable_merging()
    await others("x")
    await send(namespace, "ab", "c", query=query, **identity)
    await others("y", "z")
    await namespace.set_policy(StreamPolicy(merging=MergingPolicy(min_segments=2, grace=0)), "a")
    assert (await namespace.compact("a")).deleted
    merged = (await namespace.info("a")).segments[0]
    assert (merged.number, merged.last_number) == (1, 3)
    await send(namespace, "ab", "c", query=query, **identity)
    with pytest.raises(EpochConflictError, match="different"):
        await send(namespace, "abd", query=query, **dict.fromkeys(identity, "two"))
    await send(namespace, "d", query=query, epoch=1)
    assert await letters(namespace) == "xabcyzd"
