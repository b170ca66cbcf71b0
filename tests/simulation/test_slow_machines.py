"""A machine that most others find slow is demoted, and repair yields on its link (spec cluster §12)."""

import asyncio
import math

import pytest

from bookkeeper.autorecovery.copying.yielding import MIN_BYTES_PER_SECOND
from bookkeeper.autorecovery.demotion import HOLD_SECONDS, Judge
from bookkeeper.broker import Broker, BrokerConfiguration
from bookkeeper.client.recovery import _Attempt
from bookkeeper.doctor.checks import run_checks
from bookkeeper.doctor.inspection import inspect_status
from bookkeeper.metadata.cluster_state.bookie_records import BookieRecords, SlowReport
from bookkeeper.metadata.cluster_state.observations import Observation
from tests.simulator.workloads.broker.brokers import SETTINGS
from tests.simulator.workloads.streams.base import namespace_on

from .healing import Healer, bad_copies
from .scenario import BOOKIES, Scenario
from .test_slow_bookies import OFFERED, SIZE, Load, marks


def play(script):
    s = Scenario(1)
    s.create_cluster(3, {"flushInterval": 10_000}, {})
    for name in BOOKIES:
        s.cluster.overrides[name] = {"machineId": name}
        s.world.share_interface([name, f"repair-{name}", f"broker-{name}"])
    s.execute(lambda: script(s))


async def start_repair(s, **settings):
    found = {name: Healer(s, f"repair-{name}", machineId=name, **settings) for name in BOOKIES}
    for healer in found.values():
        await healer.start()
    return found


async def start_brokers(s, proxy=None):
    brokers = {}
    for port, name in enumerate(BOOKIES, 9001):
        namespace = await namespace_on(s, host := f"broker-{name}", machineId=name)
        advertised = {"advertised.listeners": f"PLAINTEXT://{proxy}:{port}"} if proxy else {}
        listener = {"listeners": f"PLAINTEXT://{host}:9092", "allowUnauthenticatedAccess": True}
        config = BrokerConfiguration.from_mapping({**listener, **advertised, **SETTINGS})
        brokers[name] = Broker(namespace, config)
        await s.on(host, brokers[name].start())
    await s.on(host, namespace.topics.create("t", 6))
    return brokers


def leaders(brokers):
    names = {each.cluster.node_id: name for name, each in brokers.items()}
    topic = brokers["b2"].cluster.topics.get("t")
    return topic and {names.get(each) for each in topic.leaders}


async def diagnosis(s, bk):
    return [each.what for each in run_checks(await s.on("w", inspect_status(bk))) if each.name == "demoted-machine"]


def test_a_slow_machine_leads_nothing_until_it_has_recovered():
    async def scenario(s):
        healers, brokers, load = await start_repair(s), await start_brokers(s), await Load.start(s)
        await s.until(lambda: leaders(brokers) == {*BOOKIES} and healers["b1"].daemon.auditor)
        s.world.set_interface_bandwidth("b1", OFFERED / 10)
        await s.until(lambda: leaders(brokers) == {"b2", "b3"}, 30)
        await s.until(lambda: healers["b2"].daemon.auditor or healers["b3"].daemon.auditor, 10)
        locks = healers["b1"].daemon.worker.lock_changes
        assert await load.keeps_pace(3 * HOLD_SECONDS)
        assert (leaders(brokers), healers["b1"].daemon.worker.lock_changes) == ({"b2", "b3"}, locks)
        (finding,) = await diagnosis(s, load.bk)
        assert "find b1 slow" in finding
        s.world.set_interface_bandwidth("b1", math.inf)
        await s.until(lambda: leaders(brokers) == {*BOOKIES}, 3 * HOLD_SECONDS)
        assert await diagnosis(s, load.bk) == []
        await load.close()
        while await marks(s):
            await asyncio.sleep(1)
        assert await bad_copies(s, load.bk, load.writer.id) == []

    play(scenario)


def test_a_demoted_machine_without_load_stays_so_while_its_link_is_slow_and_leads_if_no_other_can():
    async def scenario(s):
        _, brokers, load = await start_repair(s), await start_brokers(s), await Load.start(s)
        s.world.set_interface_bandwidth("b1", OFFERED / 10)
        await s.until(lambda: brokers["b1"].cluster.demoted, 30)
        await load.close()
        await asyncio.sleep(200)
        assert leaders(brokers) == {"b2", "b3"}
        for name in "b2", "b3":
            s.cluster.machine(f"broker-{name}").kill()
        await s.until(lambda: {*(own := brokers["b1"].cluster).topics["t"].leaders} == {own.node_id}, 15)

    play(scenario)


@pytest.mark.parametrize("case", ["one client's link", "another machine is down", "turned off"])
def test_no_machine_is_demoted(case):
    async def scenario(s):
        await start_repair(s, demoteSlowMachines=case != "turned off")
        load = await Load.start(s)
        if case == "one client's link":
            s.world.set_bandwidth("w", "b1", OFFERED / 10)
        else:
            s.world.set_interface_bandwidth("b1", OFFERED / 10)
        await asyncio.sleep(25)
        assert await marks(s) == {"b1"}
        if case == "another machine is down":
            assert await diagnosis(s, load.bk)
            await load.close()
            await s.cluster.stop_bookie("b2")
            await asyncio.sleep(10)
        assert await diagnosis(s, load.bk) == []

    play(scenario)


MACHINES = "a", "b", "c", "d", "e"


def seen(slow, *observers):
    return [Observation(each, [slow]) for each in observers]


@pytest.mark.parametrize(
    ("observations", "machines", "demoted"),
    [
        (seen("e", "a", "b", "c"), MACHINES, "e"),
        (seen("e", "a", "b", "b", "e", "an application"), MACHINES, None),
        (seen("e", "a"), ("a", "e"), None),
        (seen("a", "b", "c", "d"), MACHINES, None),  # the others publish that
        (seen("e", "a", "b", "c") + seen("d", "a", "b", "c"), MACHINES, None),
        ([Observation("b", [], "d"), *seen("e", "a", "b", "c"), *seen("d", "a", "b", "c")], MACHINES, "d"),
    ],
)
def test_most_other_machines_demote_at_most_one(observations, machines, demoted):
    (judge := Judge("a")).update(0, observations, machines, machines)
    assert judge.demoted == demoted


def test_each_relapse_doubles_the_time_until_the_return():
    judge, now = Judge("a"), 0
    for hold in HOLD_SECONDS, 2 * HOLD_SECONDS, 4 * HOLD_SECONDS:
        judge.update(now, seen("c", "a", "b"), MACHINES[:3], MACHINES[:3])
        judge.update(now + hold - 1, [], MACHINES[:3], MACHINES[:3])
        assert judge.demoted == "c"
        judge.update(now := now + hold + 1, [], MACHINES[:3], MACHINES[:3])
        assert judge.demoted is None


@pytest.mark.parametrize(("healer", "is_last_copy"), [("repair-b3", False), ("repair-b1", False), ("repair-b3", True)])
def test_repair_yields_on_a_slow_link_unless_an_entry_has_one_copy(healer, is_last_copy):
    async def scenario(s):
        def stored():
            return sum(len(s.tap.promises["b1"].acked.get(each.id, ())) for each in load.writers) * SIZE

        await asyncio.sleep(5)  # a new bookie that stops before its first check refills itself
        await s.cluster.stop_bookie("b1")
        load = await Load.start(s, ledgers=4, rate=100, allow_degraded=True)
        await asyncio.sleep(10)
        await load.close()
        if is_last_copy:
            await s.cluster.stop_bookie("b2")
        s.world.set_interface_bandwidth("b1", OFFERED)
        report = SlowReport(s.cluster.client_runtime("w").wall_ms(), "w")
        await s.on("w", BookieRecords(s.cluster.driver("w")).report_slow(s.cluster.bookie_id("b1"), report))
        await s.start("b1")
        await Healer(s, healer).start()
        await asyncio.sleep(20)
        if is_last_copy:
            assert stored() > 10 * OFFERED
        else:
            assert 20 * MIN_BYTES_PER_SECOND < stored() < 20 * OFFERED / 5

    play(scenario)


@pytest.mark.parametrize("lag", ["none", "behind", "late", "silent"])
def test_recovery_marks_the_ledger_of_a_killed_writer_unless_every_member_is_complete(lag, monkeypatch):
    def fence_after_the_write_backs(self, action, fence=_Attempt._fence):
        self._context.runtime.call_later(0.04 * (lag == "late" and action.bookie == "b1:3181"), fence, self, action)

    monkeypatch.setattr(_Attempt, "_fence", fence_after_the_write_backs)

    async def scenario(s):
        writer = await s.create(await s.connect("w"))
        await s.append(writer, 5)
        s.mute("w", "b1", lag != "none")
        for _ in range(5):
            await s.append(writer)
        await asyncio.sleep(0.1)
        s.cluster.machine("w").power_off()
        s.cut("r", "b1", lag == "silent")
        await s.recover(bk := await s.connect("r"), writer.id)
        assert {*s.metadata.ever_marked} == (set() if lag == "none" else {(writer.id, "b1:3181")})
        s.cut("r", "b1", False)
        await Healer(s, "repair-b3").start()
        await s.until(lambda: all(s.tap.promises["b1"].has(writer.id, each) for each in range(10)), 10)
        assert await bad_copies(s, bk, writer.id) == []

    play(scenario)


def test_a_demotion_ends_although_the_machines_bookie_is_down():
    async def scenario(s):
        _, brokers, load = await start_repair(s), await start_brokers(s), await Load.start(s)
        s.world.set_interface_bandwidth("b1", OFFERED / 10)
        await s.until(lambda: leaders(brokers) == {"b2", "b3"}, 30)
        await asyncio.sleep(HOLD_SECONDS)
        await s.cluster.stop_bookie("b1")
        s.world.set_interface_bandwidth("b1", math.inf)
        await s.until(lambda: leaders(brokers) == {*BOOKIES}, 3 * HOLD_SECONDS)
        assert await diagnosis(s, load.bk) == []

    play(scenario)


def test_a_demoted_broker_gives_way_to_those_that_advertise_the_same_host():
    async def scenario(s):
        _, brokers, _ = await start_repair(s), await start_brokers(s, "proxy"), await Load.start(s)
        await s.until(lambda: leaders(brokers) == {*BOOKIES})
        s.world.set_interface_bandwidth("b1", OFFERED / 10)
        await s.until(lambda: leaders(brokers) == {"b2", "b3"}, 30)

    play(scenario)
