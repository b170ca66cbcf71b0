"""A deletion applies only to the object, and the version of it, about which it was decided."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

from bookkeeper import RetentionMode, RetentionPolicy, StreamPolicy, WritePolicy
from bookkeeper.errors import StreamNotFoundError
from bookkeeper.simulation.workloads.streams.base import namespace_on
from bookkeeper.streams.clock import ClusterClock
from tests.support.interleaving import before

from .combined_mutations import MUTATIONS
from .scenario import play

EXPIRING = RetentionPolicy(RetentionMode.AUTO, max_age=1)


def with_streams(work):
    """Run `work(namespace)` with the streams `events` and `audit`, each of six old records in three segments."""

    async def prepared(namespace):
        for name in ("events", "audit"):
            async with namespace.open_writer(name, create=True, policy=WritePolicy(roll_records=2)) as writer:
                for _ in range(6):
                    await writer.append(b"x")
        await asyncio.sleep(10)
        return await work(namespace)

    async def scenario(s):
        return await s.on("w", prepared(await namespace_on(s, "w")))

    return play(scenario)


async def reuse_name(namespace):
    await namespace.delete("events")
    await namespace.rename("audit", "events")


async def lift_policy(namespace):
    await namespace.set_policy(StreamPolicy(), "events")


async def purge(namespace, change, policy=None):
    await namespace.set_policy(StreamPolicy(EXPIRING), "events")
    with before(ClusterClock, "read", partial(change, namespace)), suppress(StreamNotFoundError):
        await namespace.purge("events", policy)
    return await namespace.count("events")


@pytest.mark.parametrize(("change", "policy"), [(reuse_name, None), (reuse_name, EXPIRING), (lift_policy, None)])
def test_purge_applies_no_outdated_policy(change, policy):
    work = partial(purge, change=change, policy=policy)
    assert with_streams(work) == 6
    with MUTATIONS["purge_pins_the_stream_late"]():
        assert with_streams(work) == 0
