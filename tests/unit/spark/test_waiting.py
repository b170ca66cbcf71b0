"""Streams that are read before they are there (docs/pipelines/spark.md)."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

from bookkeeper.errors import StreamNotFoundError
from bookkeeper.namespace.namespace import Namespace
from bookkeeper.spark.errors import OptionError
from bookkeeper.spark.streaming.stream_options import StreamOptions
from bookkeeper.spark.streaming.stream_planner import StreamPlanner
from tests.support.fake_bookie import FakeCluster


@pytest.fixture
async def namespace(cluster: FakeCluster) -> Namespace:
    client = await cluster.connect()
    await client.context.driver.tree.make("/ns")
    return Namespace(client, client.context.driver.tree, "/ns", None, "me", AsyncExitStack())


def planner(namespace: Namespace, **options: str) -> StreamPlanner:
    given = {"uri": "x", "streams": "a,b", "minPollInterval": "10ms", **options}
    parsed = StreamOptions.parse(given, streaming=True)
    return StreamPlanner(namespace, parsed)


async def test_a_query_starts_when_all_its_streams_exist(namespace: Namespace) -> None:
    await namespace.create("a")
    beginning = asyncio.ensure_future(planner(namespace, waitForStream="1min").initial_offset())
    done, _ = await asyncio.wait([beginning], timeout=0.1)
    assert not done
    await namespace.create("b")
    assert (await beginning).to_json()["s"] == {"a": {"l": 1, "e": 0}, "b": {"l": 1, "e": 0}}


async def test_the_wait_times_out(namespace: Namespace) -> None:
    for options in ({"waitForStream": "50ms"}, {}):
        with pytest.raises(StreamNotFoundError, match="a"):
            await planner(namespace, **options).initial_offset()


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"streamPattern": "x.*", "waitForStream": "5s"}, "streamPattern discovers new streams"),
        ({"ledgers": "5", "waitForStream": "5s"}, "requires the stream option"),
        ({"stream": "a", "waitForStream": "soon"}, "is not a time"),
    ],
)
def test_wrong_options(options: dict[str, str], why: str) -> None:
    with pytest.raises(OptionError, match=why):
        StreamOptions.parse({"uri": "x", **options}, streaming=True)
