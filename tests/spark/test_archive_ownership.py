"""The offload job never takes another cluster's file for its own, nor deletes a ledger that nothing else replaces."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from bookkeeper.errors import ConfigurationError
from bookkeeper.metadata.stores.records.store import RoleRefused
from bookkeeper.spark.errors import ArchiveError
from bookkeeper.spark.jobs import offloading
from bookkeeper.streams.archive.allowed import AllowedArchives
from bookkeeper.streams.brokers import Endpoint, Node, brokers_directory
from bookkeeper.streams.dlsn import DLSN
from bookkeeper.streams.stream import Stream as StoredStream
from tests.support.archives import files_in

from .test_data_safety import Stream, before_step
from .test_streams import numbers


@pytest.fixture
def stream(cluster, tmp_path):
    return Stream(cluster, tmp_path)


def findings(stream):
    async def verify(namespace):
        return [finding async for each in namespace.verify("s") for finding in each.findings]

    return stream.do(verify)


def adopt_foreign_file(stream, tmp_path):
    """List a file with other records for segment 1, as release 0.7.0 did with another cluster's. Return its path."""

    async def fill_other(namespace):
        async with namespace.open_writer("other", create=True) as writer:
            for first in range(100, 106, 2):
                await writer.append_batch(numbers(first, first + 2))

    async def adopt(namespace):
        own = await StoredStream.load(namespace.context, "s")
        [other] = (await namespace.info("other")).offloaded
        segment = (await namespace.info("s")).segments[0]
        path = stream.archive / "s" / f"{1:018d}-{segment.ledger_id}.parquet"
        path.parent.mkdir()
        shutil.copy(other.uri, path)
        await own.offloads.add(replace(other, segment=segment, uri=str(path)))
        return path

    stream.do(fill_other)
    stream.offload(stream="other")
    return stream.do(adopt)


def test_an_adopted_file_blocks_deletion_and_a_repair_leaves_it_to_its_owner(stream, tmp_path):
    foreign = adopt_foreign_file(stream, tmp_path)
    content = foreign.read_bytes()
    with pytest.raises(ArchiveError, match=r"does not have the records of ledger .* no ledger was deleted"):
        stream.offload(delete=True)
    assert stream.live() == [1, 2, 3, 4]
    stream.offload(delete=True, repair=True)
    assert (stream.live(), stream.read(), findings(stream)) == ([4], numbers(0, 24), [])
    stream.do(lambda namespace: namespace.delete("s", offloaded_files="delete"))
    assert [path.read_bytes() for path in foreign.parent.iterdir()] == [content]


def test_a_first_offload_refuses_a_directory_with_foreign_files(stream):
    own = Path(stream.offload(keep=3).offloaded[0]["uri"])
    stream.do(lambda namespace: namespace.delete("s", offloaded_files="keep"))
    stream.do(stream.fill)
    for apply in (False, True):
        with pytest.raises(ArchiveError, match=f"stream s does not list, such as {own.name}"):
            stream.offload(delete=True, apply=apply)
    own.unlink()
    assert len(stream.offload(delete=True).deleted) == 3


def test_a_file_of_a_segment_that_was_truncated_meanwhile_is_removed(stream, monkeypatch):
    before_step(monkeypatch, "_offloaded", lambda: stream.do(lambda namespace: namespace.truncate("s", DLSN(2, 0, 0))))
    with pytest.raises(offloading.SegmentTruncatedError):
        stream.offload()
    assert files_in(stream.archive) == []


def test_ledgers_stay_while_a_broker_does_not_confirm(stream, monkeypatch):
    monkeypatch.setattr("bookkeeper.topics.archive_checks.RESPONSE_SECONDS", 0.1)

    async def register(namespace):
        await namespace.context.tree.make(directory := brokers_directory(namespace.path))
        broker = Node(7, {"PLAINTEXT": Endpoint("127.0.0.1", 1)})
        await namespace.context.tree.create(f"{directory}/broker-0000000001", broker.encode())

    stream.do(register)
    with pytest.raises(ArchiveError, match=r"broker 7 did not confirm.*--ignore-brokers"):
        stream.offload(delete=True)
    assert stream.live() == [1, 2, 3, 4]
    stream.offload(delete=True, ignore_brokers=True)
    assert stream.live() == [4]


def test_a_writer_offloads_only_to_an_allowed_archive(stream, monkeypatch):
    async def refuse(*_):
        raise RoleRefused("the role write may not do that")

    with monkeypatch.context() as as_writer:
        as_writer.setattr(AllowedArchives, "add", refuse)
        with pytest.raises(ArchiveError, match=f"stream archives --add {stream.archive} "):
            stream.offload()
    assert not stream.archive.exists()
    stream.do(lambda namespace: namespace.add_archive(str(stream.archive.parent)))
    monkeypatch.setattr(AllowedArchives, "add", refuse)
    assert stream.offload().rows == 24


def test_an_address_with_credentials_is_not_stored(stream):
    with pytest.raises(ConfigurationError, match="contains credentials"):
        stream.offload("s3://key:secret@bucket/path?endpoint_override=127.0.0.1:1&region=us-east-1")
