"""Brokers and offloaded topics: gaps, expiry, deletion, and the job's check (spec streams §18.3)."""

import asyncio
import logging
from dataclasses import replace

import pytest

from bookkeeper import ArchiveError, OffloadedFiles, Position
from bookkeeper.broker.errors import Code
from bookkeeper.errors import UnsafeOperationError
from bookkeeper.topics.archive_checks import ask_brokers
from tests.support.archives import expire_like_0_7, files_in, offload

from .rig import simulated


async def fill(k, segments, name="t", **configs):
    """Create a topic whose segments have two records each, and a second between them."""
    await k.ns.topics.create(name, 1, {key.replace("_", "."): str(value) for key, value in configs.items()})
    for number in range(segments):
        async with k.ns.open_writer(f"{name}/0") as writer:
            await writer.append_batch([b"%d" % (2 * number), b"%d" % (2 * number + 1)])
        await asyncio.sleep(1)


async def delete_topics(k, *names):
    response = await k.call("DeleteTopics", 5, topic_names=list(names), timeout_ms=30_000)
    return [Code(each["error_code"]).name for each in response["responses"]]


async def offsets_from(k, offset, **options):
    result = await k.fetch(offset, **options)
    assert not result["error_code"]
    return list(result["records"])


@pytest.mark.parametrize(("copied", "segments"), [(2, 5), (40, 80)])
@pytest.mark.parametrize("ends_in_gap", [False, True])
@simulated()
async def test_consumers_pass_a_gap_after_the_archive(k, tmp_path, monkeypatch, copied, segments, ends_in_gap):
    monkeypatch.setattr("bookkeeper.streams.segments.windows.SHORT", 8)
    warnings = []
    monkeypatch.setattr(logging.getLogger("bookkeeper.topics.partition_log"), "warning", lambda *a: warnings.append(a))
    await fill(k, segments)
    await offload(k.ns, "t/0", tmp_path, range(1, copied + 1))
    await expire_like_0_7(k.ns, "t/0", segments + ends_in_gap)
    first, resumes, end = 2 * copied, 2 * (segments - 1 + ends_in_gap), 2 * segments
    await k.restart()
    assert await offsets_from(k, first - 1) == [first - 1]
    assert await offsets_from(k, first + 1) == [*range(resumes, end)]
    assert await k.send(b"new") == end
    for offset in (first, first + 1, resumes - 1):
        assert (await offsets_from(k, offset))[0] == resumes
    assert await k.offset(k.now_ms() + 1000) == -1
    assert [each[1:] for each in warnings] == [("t/0", first, resumes - 1)]
    assert (await k.ns.topics.info("t")).records == first + end + 1 - resumes


@simulated(log_retention_check_interval_ms=1000)
async def test_a_broker_expires_files_only_once_that_is_chosen(k, tmp_path):
    await fill(k, 4)
    await offload(k.ns, "t/0", tmp_path, [1, 2])
    await k.configure(retention_ms=60_000)
    await asyncio.sleep(90)
    assert (len(await k.values()), files_in(tmp_path)) == (8, [1, 2])
    await k.ns.topics.alter("t", offloaded_files="delete")
    await asyncio.sleep(5)
    assert (await k.offset(-2), files_in(tmp_path)) == (8, [])


@simulated()
async def test_the_start_follows_an_expiry_that_changes_no_ledger(k, tmp_path):
    await fill(k, 4)
    await offload(k.ns, "t/0", tmp_path, [1, 2, 3])
    assert len(await k.values()) == 8
    await k.ns.truncate("t/0", Position(3, 0, 0))
    await asyncio.sleep(1)
    assert (await k.fetch(0))["error_code"] == Code.OFFSET_OUT_OF_RANGE
    assert await k.offset(-2) == 4


@pytest.mark.parametrize(("choice", "left"), [("keep", [1]), ("delete", [])])
@simulated()
async def test_deleting_an_offloaded_topic_needs_a_choice(k, tmp_path, monkeypatch, choice, left):
    for name in ("t", "native"):
        await fill(k, 2, name)
        await offload(k.ns, f"{name}/0", tmp_path / name, [1])
    await k.create("plain")
    logged = []
    monkeypatch.setattr("bookkeeper.broker.apis.topics.log.info", lambda text, *values: logged.append(text % values))
    assert await delete_topics(k, "t", "plain") == ["POLICY_VIOLATION", "NONE"]
    assert any("topic t is not deleted" in text and "keep or delete" in text for text in logged)
    with pytest.raises(UnsafeOperationError, match="keep or delete"):
        await k.ns.topics.delete("native")
    assert len(await k.values()) == len(await k.values("native")) == 4
    await k.ns.topics.alter("t", offloaded_files=choice)
    await k.ns.topics.alter("t", partitions=2)
    assert (await k.ns.policy("t/1")).offloaded_files is OffloadedFiles(choice)
    assert await delete_topics(k, "t") == ["NONE"]
    await k.ns.topics.delete("native", offloaded_files=choice)
    assert (await k.ns.topics.list(), files_in(tmp_path / "t"), files_in(tmp_path / "native")) == ([], left, left)


@simulated(brokers=2)
async def test_every_broker_must_confirm_that_it_can_open_a_file(k, tmp_path):
    await fill(k, 2)
    [copy] = await offload(k.ns, "t/0", tmp_path / "allowed", [1], release=False)
    await asyncio.gather(*(ask_brokers(k.ns.context, copy) for _ in range(3)))
    with pytest.raises(ArchiveError, match=r"broker \d cannot serve .* cannot be read"):
        await ask_brokers(k.ns.context, replace(copy, uri=f"{copy.uri}.unmounted"))
    with pytest.raises(ArchiveError, match="no archive that an administrator has allowed"):
        await ask_brokers(k.ns.context, replace(copy, uri=str(tmp_path / "file")))
    await k.ns.maintain()
    await k.register_silent_broker()
    with pytest.raises(ArchiveError, match="broker 9 did not confirm"):
        await ask_brokers(k.ns.context, copy)
    await asyncio.sleep(1)
    assert not (await k.ns.context.tree.children(f"{k.ns.path}/.offload/.checks")).names


@simulated()
async def test_delete_records_does_not_pass_a_subscriber(k):
    async def delete_records(offset):
        wanted = [{"name": "t", "partitions": [{"partition_index": 0, "offset": offset}]}]
        response = await k.call("DeleteRecords", topics=wanted)
        return Code(response["topics"][0]["partitions"][0]["error_code"]).name

    await fill(k, 3)
    await k.ns.subscriptions("t/0").commit("table", Position(2, 0, 0))
    assert await k.offset() == 6
    assert [await delete_records(offset) for offset in (3, 2)] == ["POLICY_VIOLATION", "NONE"]
    assert await k.offset(-2) == 2
