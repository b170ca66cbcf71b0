"""The commands say what holds the space, and `doctor`'s advice frees it on full bookies (spec streams §10.9)."""

import os
import re
import shlex
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

import bookkeeper.sync
from bookkeeper import EARLIEST
from bookkeeper.doctor.namespaces import holders, space
from bookkeeper.doctor.snapshot import Snapshot
from bookkeeper.metadata.cluster_state.bookie_records import DiskReport
from bookkeeper.testing import EmbeddedCluster
from bookkeeper.topics.usage import Usage
from tests.support.small_disks import NOTICING, full_disks
from tests.support.waiting import wait_until

from .test_operations import command, findings

UNIT = 600_000
"""The size of a record. Sizes are compared in records."""


class Operator(SimpleNamespace):
    def run(self, line, **options):
        return command(self.uri, *shlex.split(line), **options)

    def write(self, stream, segments):
        """Append segments of two records with one key, and return the positions."""
        positions = []
        for _ in range(segments):
            with self.ns.open_writer(stream, create=True, keyed=True) as writer:
                positions += [writer.append(os.urandom(UNIT), key=b"k") for _ in range(2)]
        return positions

    def sizes(self, line):
        found = self.run(f"{line} --json")["bytes"]
        assert found.pop("exact")
        total, held_by = found.pop("total"), found.pop("held_by")
        assert total == sum(found.values())
        return {name: round(size / UNIT) for name, size in (found | held_by).items() if size}

    def follow(self, what):
        """Run the commands that `doctor` gives for the largest holder, which must match `what`."""
        first = next(each for each in self.run("doctor --json", code=1)["findings"] if each["name"] == "space-held")
        assert re.search(what, first["what"])
        return "".join(map(self.run, re.findall(r"`bookkeeper (.*?)`", first["advice"])))


@pytest.fixture
def o(monkeypatch):
    monkeypatch.setattr(space, "LEAST_SHARE", 0)
    monkeypatch.setattr(holders, "LEAST_AGE_SECONDS", 0)
    with (
        EmbeddedCluster(3, settings=NOTICING) as cluster,
        bookkeeper.sync.connect(cluster.uri) as client,
        bookkeeper.sync.open_namespace("/streams", client=client, create=True) as ns,
    ):
        yield Operator(uri=cluster.uri, ns=ns, full=full_disks(client))


def test_subscribers_are_named_and_hold_their_records_until_they_are_deleted(o):
    o.run("topic create t --partitions 2")
    for stream in ("t/0", "t/1"):
        o.ns.subscriptions(stream).commit("slow", o.write(stream, 3)[4])
        o.ns.subscriptions(stream).commit("it's-gone", EARLIEST)
    assert o.sizes("topic info t") == {"live": 12}
    assert "space-held" not in findings(o.uri, "--disk-full", "1")
    assert findings(o.uri, "--disk-full", "0")["space-held"][0] == "warning"
    with o.full:
        assert "subscriber it's-gone holds 7.2 MB" in o.run("topic alter t --config retention.bytes=0")
        assert "subscriber it's-gone holds 3.6 MB" in o.run("stream purge t/0")
        assert "7.2 MB held by it's-gone and slow" in o.run("topic list")
        assert o.sizes("topic info t") == {"held": 12, "it's-gone": 12, "slow": 4}
        o.follow("subscriber it's-gone .* topic t")
        o.follow("expired"), o.run("stream maintain")
        with o.ns.open_reader("t/1", subscriber="slow"):
            assert "open reader" in o.run("topic subscribers t --delete slow", code=1)
        assert "no subscriber x" in o.run("topic subscribers t --delete x", code=1)
        assert o.sizes("topic info t") == {"held": 4, "slow": 4}


def test_truncated_records_are_freed_down_to_the_newest_ledger(o):
    positions = o.write("s", 3)
    with o.full:
        o.ns.truncate("s", positions[5])
        assert "600.1 KB live, 3.0 MB truncated" in o.run("stream info s")
        o.follow("truncated segments")
        assert o.sizes("stream info s") == {"live": 1, "truncated": 1}
        [cut] = [each for each in o.run("doctor --json", code=1)["findings"] if "truncated records" in each["what"]]
        assert "below offset 6" in cut["advice"]
        o.run(re.search(r"`bookkeeper (.*?)`", cut["advice"])[1])
        assert o.sizes("stream info s") == {}


@pytest.mark.parametrize("compacted", [False, True])
@pytest.mark.parametrize("stream", ["s", "t/0"])
def test_superseded_records_stay_until_their_grace_period_is_ended(o, stream, compacted):
    o.run("topic create t --config cleanup.policy=compact")
    o.run("stream create s"), o.run("stream policy s --codec kv1 --compact"), o.write(stream, 2)
    if compacted:
        o.run(f"stream compact {stream}")
    with o.full:
        if compacted:
            o.run("stream maintain")
        assert o.sizes(f"stream info {stream}") == ({"live": 1, "replaced": 4} if compacted else {"live": 4})
        o.follow("replaced" if compacted else "live"), o.run("stream maintain")
        assert o.sizes(f"stream info {stream}") == {"live": 1}


@pytest.mark.parametrize("stream", ["s", "t/0"])
def test_the_suggested_retention_frees_live_records(o, stream):
    o.run("topic create t"), o.write(stream, 2)
    with o.full:
        assert "no automatic retention" in o.run(f"stream purge {stream}")
        assert "have expired" in o.follow("live records hold 2.4 MB")
        wait_until(lambda: o.ns.purge(stream) and not o.sizes(f"stream info {stream}"), "the records have expired")


@pytest.mark.parametrize(("stored", "reported"), [(900, False), (100, True)])
async def test_deleted_data_that_is_still_on_disk_is_reported(monkeypatch, stored, reported):
    monkeypatch.setattr(space, "cluster_usage", AsyncMock(return_value=[Usage("/streams", "emptied", None)]))
    snapshot = Snapshot(disks={"b1": [DiskReport(1050, 50, kinds=["ledger"], contents={"entry logs": 1000})]})
    snapshot.ledgers.count, snapshot.ledgers.stored["b1"] = 1, stored
    assert [each.name for each in await space.space_findings(None, snapshot)] == ["space-unreclaimed"] * reported
