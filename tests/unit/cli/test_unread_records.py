"""Commands warn if they make a reader miss records."""

from unittest.mock import AsyncMock

import pytest
from typer.testing import CliRunner

import bookkeeper.sync
from bookkeeper.cli.app import app
from bookkeeper.errors import NotOwnerError
from bookkeeper.streams.topics import CommittedOffset, StoredGroup
from bookkeeper.testing import EmbeddedCluster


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
    def run(line):
        caplog.clear()
        namespace = [] if line.startswith(("ledger", "shell")) else ["--namespace", ns.path]
        result = CliRunner().invoke(app, [*line.split(), "--uri", cluster.uri, *namespace])
        assert result.exit_code == 0, result.output
        return result.stderr + caplog.text

    return run


def test_truncation_names_the_subscribers_that_it_overtakes(run):
    assert "subscriber" not in run("stream truncate a 1/0/0")
    assert "have not read: slow\n" in run("stream truncate a 2/0/0")
    assert "subscriber" not in run("stream truncate a 2/0/0")


def test_deleting_a_subscriber_logs_its_position(run):
    assert "subscriber slow was at 1/0/0" in run("stream subscribers a --delete slow")


def test_a_limit_of_zero_causes_a_warning(run):
    assert "max_bytes 0 does not" in run("stream policy --default --max-bytes 0")
    assert "max_age 0 does not" in run("stream policy a --max-age 0")
    assert "warning" not in run("stream policy a --max-age 1h --max-bytes none")


def test_deleting_a_topic_names_its_groups(run, ns, monkeypatch):
    ns.topics.create("t"), ns.topics.create("unused")
    groups = {"billing": StoredGroup(offsets={("t", 0): CommittedOffset(0, "", 0, "", 0)})}
    monkeypatch.setattr("bookkeeper.topics.guards.read_groups", AsyncMock(return_value=groups))
    assert "billing" not in run("topic delete unused --force")
    assert "billing" in run("topic delete t --force")


def test_a_stream_that_gains_partitions_is_reported(run):
    assert "only partition 0" not in run("stream read a")
    assert "only partition 0" in run("topic alter a --partitions 2")
    assert "only partition 0" in run("stream read a")


def test_renaming_to_a_used_name_warns_of_saved_positions(run):
    assert "positions" not in run("stream rename a b")
    assert "positions" in run("stream rename b a")


@pytest.mark.parametrize("command", ["ledger delete", "shell deleteledger -l"])
def test_deleting_a_live_segment_warns_and_fences(run, ns, command):
    writer = ns.open_writer("a")
    writer.append(b"y")
    assert "created for a stream" in run(f"{command} {ns.info('a').segments[-1].ledger_id} -f")
    with pytest.raises(NotOwnerError), writer:
        writer.append(b"z")
