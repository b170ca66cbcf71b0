"""A check that did not run has not passed, and cancels no other."""

import pytest

import bookkeeper
from bookkeeper.doctor.namespaces import streams
from bookkeeper.errors import MetadataError
from bookkeeper.metadata.stores.records.store import RoleRefused
from bookkeeper.testing import EmbeddedCluster


@pytest.mark.parametrize("error", [MetadataError("no response"), TimeoutError(), RoleRefused("the role read")])
async def test_a_failed_check_is_named_and_the_later_ones_run(monkeypatch, error):
    async def fail(*_):
        raise error

    async def last(_):
        return [streams._hidden_records("/streams", ["marker"])]

    monkeypatch.setattr(streams, "topic_findings", fail)
    monkeypatch.setattr(streams, "_merging_disabled", last)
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
