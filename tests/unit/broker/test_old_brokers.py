"""Features that release 0.2.0 lacks keep its brokers out (spec broker §6.4)."""

import pytest

from bookkeeper.streams.features import Feature
from bookkeeper.topics.errors import OldBrokerError
from bookkeeper.topics.members import exclude_old_brokers, read_brokers

from .rig import simulated


async def is_fenced(k):
    return (
        await k.ns.context.tree.get(f"{k.ns.path}/.kafka/brokers/this-namespace-needs-a-release-after-0.2.0")
        is not None
    )


@simulated()
async def test_the_fence_waits_for_old_brokers_and_does_not_affect_new_ones(k):
    old = await k.register_old_broker()
    with pytest.raises(OldBrokerError, match="upgrade or stop k9:9092"):
        await exclude_old_brokers(k.ns, Feature.COMPACTION)
    assert not await is_fenced(k)
    await old.release()
    for _ in range(2):
        await exclude_old_brokers(k.ns, Feature.COMPACTION)
        await k.restart()
        assert (await is_fenced(k), list(await read_brokers(k.ns))) == (True, [1])


@simulated()
async def test_an_old_broker_that_registers_just_before_the_fence_is_noticed(k, monkeypatch):
    async def register_first(path, make=k.ns.context.tree.make):
        await k.register_old_broker()
        await make(path)

    monkeypatch.setattr(k.ns.context.tree, "make", register_first)
    with pytest.raises(OldBrokerError):
        await exclude_old_brokers(k.ns, Feature.COMPACTION)
