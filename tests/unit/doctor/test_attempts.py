"""A check that did not run has not passed, and cancels no other."""

import pytest

import bookkeeper
from bookkeeper.doctor.findings import Finding, Severity
from bookkeeper.doctor.namespaces import streams
from bookkeeper.doctor.namespaces.each_stream import StreamCheck, check_streams
from bookkeeper.errors import MetadataError
from bookkeeper.metadata.stores.records.store import RoleRefused
from bookkeeper.streams.stream import Stream
from bookkeeper.testing import EmbeddedCluster


@pytest.mark.parametrize("error", [MetadataError("no response"), TimeoutError(), RoleRefused("the role read")])
async def test_a_failed_check_is_named_and_the_later_ones_run(monkeypatch, error):
    async def fail(*_):
        raise error

    async def last(_):
        return [streams._hidden_records("/streams", ["marker"])]

    monkeypatch.setattr(streams, "topic_findings", fail)
    monkeypatch.setattr(streams, "_unused_limits", last)
    async with (
        EmbeddedCluster() as cluster,
        bookkeeper.connect_admin(cluster.uri) as admin,
        bookkeeper.open_namespace("/streams", client=admin.client, create=True),
    ):
        diagnosis = await admin.diagnose()
    found = {each.name: each.what for each in diagnosis.findings}
    is_refused = isinstance(error, RoleRefused)
    assert "the topics in /streams" in found["not-permitted" if is_refused else "streams-unchecked"]
    assert "marker" in found["stream-records-hidden"]
    assert diagnosis.complete == is_refused


async def test_each_stream_is_loaded_once_and_a_failed_check_stops_no_other(monkeypatch):
    def check(subject, failure=None, holds_for=()):
        async def holds(stream):
            if failure is not None and stream.name == "a/b":
                raise failure
            return stream.name in holds_for

        async def prepare():
            if subject == "unprepared":
                raise MetadataError("no response")
            return holds

        return StreamCheck(subject, prepare, lambda names: Finding(subject, Severity.NOTE, " ".join(names), ""))

    loads, load = [], Stream.load
    checks = [
        check("unprepared"),
        check("failing", MetadataError("no response")),
        check("slow", TimeoutError()),
        check("gone", bookkeeper.StreamNotFoundError("deleted")),
        check("partial", MetadataError("no response"), ["c"]),
        check("whole", holds_for=["a-b", "a/b"]),
    ]
    async with EmbeddedCluster() as cluster, bookkeeper.connect(cluster.uri) as client:
        namespace = await bookkeeper.open_namespace("/streams", client=client, create=True)
        async with namespace:
            for name in "a-b", "a/b", "c":
                await namespace.create(name)
            monkeypatch.setattr(Stream, "load", lambda context, name: loads.append(name) or load(context, name))
            found = [each.what.partition(":")[0] for each in await check_streams(namespace, checks)]
    unchecked = [f"could not check {subject}" for subject in ("unprepared", "failing", "slow")]
    assert found == [*unchecked, "c", "a/b a-b"]
    assert sorted(loads) == ["a-b", "a/b", "c"]
