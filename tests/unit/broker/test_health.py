"""Brokers that cannot serve their partitions, and what `doctor` says about them (spec broker §6.5)."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest

from bookkeeper.doctor.namespaces.topics import topic_findings
from bookkeeper.topics.members import read_brokers
from bookkeeper.topics.reports import BrokerReports

from .rig import CLIENT, batch_of, simulated

REQUESTS = {
    "produce": lambda client: client.produce("t", 0, batch_of(b"x")),
    "fetch": lambda client: client.fetch("t", 0, 0),
    "commit": lambda client: client.commit("g", "t", 0, 1),
}


@asynccontextmanager
async def traffic(k, *kinds):
    """Keep sending requests, and yield the list of those that succeeded."""

    async def repeat(kind, client):
        while True:
            with suppress(OSError):
                result = await REQUESTS[kind](client)
                is_still_reading = kind == "fetch" and not result["records"]
                if not result["error_code"] and not is_still_reading:
                    succeeded.append(kind)
            client.reset()
            await asyncio.sleep(1)

    succeeded, tasks = [], [asyncio.ensure_future(repeat(kind, k.brokers.client(CLIENT))) for kind in kinds]
    yield succeeded
    for task in tasks:
        task.cancel()


async def findings(k):
    return {each.name: each.what for each in await topic_findings(k.ns, 10**6) if each.severity.name != "NOTE"}


def cut_off(k, *brokers):
    for broker in brokers:
        for bookie in k.sim.cluster.names:
            k.sim.cut(broker, bookie)


@pytest.mark.parametrize("kind", REQUESTS)
@simulated(brokers=2, tail_cache_bytes=0)
async def test_a_broker_without_bookies_steps_aside_and_returns(k, kind):
    await k.create(), await k.send(b"a"), await k.commit(0)
    cut_off(k, name := (await k.client.coordinator("g"))[0] if kind == "commit" else await k.leader())
    async with traffic(k, kind) as succeeded:
        await k.sim.until(lambda: succeeded, 60)
    remaining = await read_brokers(k.ns)
    await asyncio.sleep(40)
    assert (await read_brokers(k.ns), len(remaining)) == (remaining, 1)
    assert f"{name}:9092" in (await findings(k))["broker-cut-off"]
    k.sim.world.heal()
    await asyncio.sleep(20)
    assert (len(await read_brokers(k.ns)), await findings(k), await BrokerReports(k.ns).read()) == (2, {}, [])


@pytest.mark.parametrize("fault", ["stopped", "full", "unreachable"])
@simulated(brokers=2)
async def test_no_broker_leaves_if_none_can_write_and_doctor_names_what_fails(k, fault):
    await k.create(), await k.send(b"a"), await k.commit(0)
    before = await read_brokers(k.ns)
    await asyncio.sleep(1)
    if fault == "unreachable":
        cut_off(k, *k.brokers.names)
    for name in k.sim.cluster.names[1:]:
        if fault == "stopped":
            k.sim.cluster.machine(name).power_off()
        elif fault == "full":
            k.sim.cluster.machine(name).disk.faults.full = True
    await asyncio.sleep(15 * (fault == "full"))
    async with traffic(k, "produce", "commit") as succeeded:
        await asyncio.sleep(60)
        found = await findings(k)
    assert (await read_brokers(k.ns), succeeded, [*found]) == (before, [], ["partitions-failing", "groups-failing"])
    assert ": t/0 (" in found["partitions-failing"]
    assert ": g (" in found["groups-failing"] or fault == "stopped"


@simulated(brokers=2)
async def test_a_broker_that_stepped_aside_returns_when_it_is_the_last(k):
    await k.create(), await k.send(b"a")
    cut_off(k, name := await k.leader())
    async with traffic(k, "produce") as succeeded:
        await k.sim.until(lambda: succeeded, 60)
    await k.brokers.stop(*set(k.brokers.names) - {name})
    await k.sim.until(lambda: k.brokers.running[name].cluster.active, 20)


@simulated()
async def test_doctor_names_the_writer_that_keeps_producers_out(k):
    await k.create()
    async with traffic(k, "produce"):
        async with k.ns.open_writer("t/0", lock_timeout=5):
            await asyncio.sleep(30)
            assert "t/0 is locked by" in (await findings(k))["partitions-failing"]
        await asyncio.sleep(10)
        assert not await findings(k)


@simulated()
async def test_doctor_names_the_partitions_of_a_broker_that_it_cannot_reach(k):
    await k.create()
    k.sim.cut("k1", CLIENT)
    assert (await findings(k))["broker-unreachable"].endswith("It leads t/0")
