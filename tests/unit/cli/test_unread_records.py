"""Commands refuse or warn if they would make a reader miss records."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest
from typer.testing import CliRunner

import bookkeeper.sync
from bookkeeper.cli.app import app
from bookkeeper.errors import NotOwnerError
from bookkeeper.testing import EmbeddedCluster
from bookkeeper.topics.groups import CommittedOffset, StoredGroup
from tests.support.archives import files_in, offload


@pytest.fixture(scope="module")
def cluster():
    with EmbeddedCluster(3) as started:
        yield started


@pytest.fixture
def ns(cluster, tmp_path):
    """The stream `a`, which the subscriber `done` has read and `slow` has not."""
    with bookkeeper.sync.open_namespace(f"distributedlog-{cluster.uri}?namespace=/{tmp_path.name}", create=True) as ns:
        with ns.open_writer("a", create=True) as writer:
            last = writer.append(b"x")
        ns.subscriptions("a").commit("slow", last)
        ns.subscriptions("a").commit("done", last.next())
        yield ns


@pytest.fixture
def run(cluster, ns, caplog):
    def run(line, code=0):
        caplog.clear()
        namespace = [] if line.startswith(("ledger", "shell")) else ["--namespace", ns.path]
        result = CliRunner().invoke(app, [*line.split(), "--uri", cluster.uri, *namespace])
        assert result.exit_code == code, result.output
        return result.stderr + caplog.text

    return run


def test_truncation_overtakes_a_subscriber_only_with_force(run, ns):
    assert "subscriber" not in run("stream truncate a 1/0/0")
    assert "have not read: slow. To truncate all the same, pass --force" in run("stream truncate a 2/0/0", code=1)
    assert ns.count("a") == 1
    assert "have not read: slow\n" in run("stream truncate a 2/0/0 --force")
    assert "subscriber" not in run("stream truncate a 2/0/0")


def test_deleting_a_subscriber_logs_its_position(run):
    assert "subscriber slow was at 1/0/0" in run("stream subscribers a --delete slow")


def test_a_limit_of_zero_needs_a_mode(run):
    assert "max_bytes 0 would delete" in run("stream policy --default --max-bytes 0", code=2)
    assert "max_age 0 does not" in run("stream policy a --max-age 0 --retention auto")
    assert "warning" not in run("stream policy a --max-age 1h --max-bytes none")


def test_deleting_a_topic_names_its_groups(run, ns, monkeypatch):
    ns.topics.create("t"), ns.topics.create("unused")
    groups = {"billing": StoredGroup(offsets={("t", 0): CommittedOffset(0, "", 0, "", 0)})}
    monkeypatch.setattr("bookkeeper.topics.guards.read_groups", AsyncMock(return_value=groups))
    assert "billing" not in run("topic delete unused --force")
    assert "billing" in run("topic delete t --force")


@pytest.fixture
def offloaded(cluster, ns, tmp_path):
    """The topic `t` has four segments, and only files for the first three."""

    async def prepare():
        async with bookkeeper.open_namespace(f"distributedlog-{cluster.uri}?namespace={ns.path}") as namespace:
            await offload(namespace, "t/0", tmp_path, [1, 2, 3])

    ns.topics.create("t")
    for _ in range(4):
        with ns.open_writer("t/0") as writer:
            writer.append(b"x", key=b"k")
    asyncio.run(prepare())
    return tmp_path


def test_truncation_in_an_archive_confirms_its_position(run, offloaded):
    assert "begins at 2/0/0 or later" in run("stream truncate t/0 2/0/0")


def test_an_offloaded_topic_is_not_said_to_wait_for_newer_brokers(run, ns, offloaded, monkeypatch):
    topic = replace(ns.topics.get("t"), configs={"cleanup.policy": "compact"})  # as earlier releases stored it
    monkeypatch.setattr("bookkeeper.topics.topic_admin.TopicAdmin.alter", AsyncMock(return_value=topic))
    notice = run("topic alter t --config cleanup.policy=compact")
    assert "until its offloaded segments are truncated" in notice
    assert "0.2.0" not in notice


def test_deleting_an_offloaded_topic_needs_a_choice_also_with_force(run, offloaded):
    for line in ("topic delete t", "topic delete t --force", "stream delete t/0 --ignore-topic --force"):
        assert "--offloaded-files keep or delete" in run(line, code=1)
    run("topic delete t --force --offloaded-files delete")
    assert files_in(offloaded) == []


def test_a_stream_that_gains_partitions_is_reported(run):
    assert "only partition 0" not in run("stream read a")
    assert "only partition 0" in run("topic alter a --partitions 2")
    assert "only partition 0" in run("stream read a")


def test_renaming_to_a_used_name_needs_an_override(run):
    assert "positions" not in run("stream rename a b")
    assert "positions" in run("stream rename b a", code=1)
    run("stream rename b a --reuse-name")


@pytest.mark.parametrize("command", ["ledger delete", "shell deleteledger -l"])
def test_deleting_a_live_segment_needs_an_override_and_fences(run, ns, command):
    writer = ns.open_writer("a")
    writer.append(b"y")
    line = f"{command} {ns.info('a').segments[-1].ledger_id} -f"
    assert "created for a stream" in run(line, code=1)
    writer.append(b"still the owner")
    run(f"{line} --ignore-stream")
    with pytest.raises(NotOwnerError), writer:
        writer.append(b"z")
