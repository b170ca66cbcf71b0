"""A machine with several bookies is one unit of failure (spec client §11.11, autorecovery-admin §3.3).

The simulated hosts b1, b2, ... are grouped into machines by `machineId`. Times are virtual.
"""

import asyncio

import pytest

from bookkeeper.autorecovery import manual
from bookkeeper.autorecovery.checker import Damage
from bookkeeper.autorecovery.fragments import fragments_of
from bookkeeper.autorecovery.rebalancing.rebalancer import Goal, Rebalancer
from bookkeeper.autorecovery.repair import Repair
from bookkeeper.autorecovery.space import Space
from bookkeeper.client.placement.mapping import assign, read_assignments
from bookkeeper.client.placement.usage import capacities
from bookkeeper.config import ServerConfiguration
from bookkeeper.doctor.checks import run_checks
from bookkeeper.doctor.findings import Severity
from bookkeeper.doctor.inspection import inspect_cluster
from bookkeeper.errors import NoSuchBookie, NotEnoughBookiesError
from bookkeeper.metadata.cluster_state.bookie_records import BookieRecords, MachineRecord
from bookkeeper.metadata.stores.records.bookies import Discovery
from bookkeeper.streams.ledgers import Replication, StreamLedgers
from tests.simulator.workloads.combined.drains import read_only
from tests.simulator.workloads.simulation import SHORT_TIMEOUTS

from .healing import Healer, bad_copies, close, closed_ledgers, healers, names_in
from .scenario import Scenario
from .test_repair_policy import Operator, host

DELAY = 60
LONE = {"allowTooFewMachines": True}


def on_machines(layout, script, settings=None):
    """Run a scenario. Each letter of `layout` is the machine of one bookie."""
    s = Scenario(1)
    s.create_cluster(len(layout), {"flushInterval": 10_000, **(settings or {})}, SHORT_TIMEOUTS)
    s.layout = dict(zip(s.cluster.names, layout, strict=True))
    s.cluster.overrides |= {name: {"machineId": machine} for name, machine in s.layout.items()}
    s.time_limit = 2000.0
    s.execute(lambda: script(s))


def members(s, machines):
    return [name for name, machine in s.layout.items() if machine in machines]


def spread(s, ledger):
    """The machines of a ledger's last ensemble, sorted."""
    return "".join(sorted(s.layout[host(bookie)] for bookie in s.stored(ledger).last_ensemble[1]))


async def stop(s, machines, *, cleanly=False):
    for name in members(s, machines):
        if cleanly:
            await s.cluster.stop_bookie(name)
        else:
            s.cluster.machine(name).power_off()
        await asyncio.sleep(1)
    await asyncio.sleep(5)


async def start(s, machines):
    for name in members(s, machines):
        await s.start(name)
        await asyncio.sleep(8)


async def join(s, machine):
    """Add a bookie on a machine."""
    name = f"b{len(s.layout) + 1}"
    s.layout[name], s.cluster.overrides[name] = machine, {"machineId": machine}
    s.tap.promises[name] = type(s.tap.promises["b1"])()
    assert await s.cluster.start_bookie(name)
    await asyncio.sleep(1)


async def moved_off(s, ledgers, machines, within):
    await s.until(lambda: all(names_in(s, each).isdisjoint(members(s, machines)) for each in ledgers), within)


def test_a_bookie_that_registers_again_while_a_client_connects_keeps_its_machine(monkeypatch):
    """The client lists b1, finds no registration to read the machine from, and later gets the same list again."""

    async def scenario(s):
        async def between_two_sessions(discovery, bookie):
            if bookie != "b1:3181" or missed:
                return await info(discovery, bookie)
            missed.append(bookie)
            assert s.cluster.expire_session("b1")
            with pytest.raises(NoSuchBookie) as raised:
                await info(discovery, bookie)
            await asyncio.sleep(3)
            raise raised.value

        monkeypatch.setattr(Discovery, "info", between_two_sessions)
        bk = await s.connect("w")
        ledgers = [await s.create(bk) for _ in range(20)]
        assert missed
        assert {spread(s, each) for each in ledgers} == {"ABC"}
        assert any("b1" in names_in(s, each) for each in ledgers)

    info, missed = Discovery.info, []
    on_machines("AABC", scenario)


@pytest.mark.parametrize("new_auditor", [False, True])
@pytest.mark.parametrize(
    ("cleanly", "settings"),
    [
        (False, {"lostBookieRecoveryDelay": DELAY}),
        (True, {"lostBookieRecoveryDelay": DELAY}),
        (True, {"bookieRestartGracePeriodSec": DELAY}),
    ],
)
def test_a_restart_moves_no_ledger(cleanly, settings, new_auditor):
    async def scenario(s):
        op, ledgers = await Operator.of(s), await closed_ledgers(s, 8, entries=2)
        before = [s.stored(each) for each in ledgers]
        (healer,) = await healers(s, "h", **settings)
        await asyncio.sleep(2)
        if new_auditor:  # which never sees the machine's registrations
            healer.crash()
        await stop(s, "a", cleanly=cleanly)
        if new_auditor:
            await healers(s, "i", **settings)
        await asyncio.sleep(10)
        assert not await op.marked()
        await start(s, "a")
        await asyncio.sleep(DELAY / 2)
        assert not await op.marked()
        assert [s.stored(each) for each in ledgers] == before

    on_machines("aaabcd", scenario)


@pytest.mark.parametrize(
    ("cleanly", "settings"), [(False, {"lostBookieRecoveryDelay": DELAY}), (True, {"bookieRestartGracePeriodSec": 60})]
)
def test_the_first_bookie_to_return_does_not_take_over_what_writers_marked(cleanly, settings):
    async def scenario(s):
        op, bk = await Operator.of(s), await s.connect("w")
        writers = [await s.create(bk) for _ in range(6)]
        await healers(s, "h", **settings)
        await asyncio.sleep(2)
        await stop(s, "a", cleanly=cleanly)
        for writer in writers:
            await s.append(writer, 3)
            await asyncio.sleep(0.5)  # a writer that closes before it learns of the failure leaves it to the auditor
            await close(s, writer)
        before = [s.stored(each) for each in writers]
        assert len(await op.marked()) == len(writers)
        assert any("b1" not in names_in(s, each) for each in writers)
        await start(s, "a")
        await op.until_unmarked()
        assert [s.stored(each) for each in writers] == before
        assert not [copy for each in writers for copy in await bad_copies(s, op.bk, each.id)]

    on_machines("aaabc", scenario)


def test_a_bookie_that_returns_during_the_check_keeps_its_replica(monkeypatch):
    async def scenario(s):
        async def slow(*arguments, fill_gaps=Repair.fill_gaps):
            damages = await fill_gaps(*arguments)
            await asyncio.sleep(20)
            return damages

        op, writer = await Operator.of(s), await s.create(await s.connect("w"))
        monkeypatch.setattr(Repair, "fill_gaps", slow)
        await stop(s, "a")
        await s.append(writer, 3)
        await close(s, writer)
        before = s.stored(writer)
        await healers(s, "h", lostBookieRecoveryDelay=DELAY)
        await asyncio.sleep(2)
        await start(s, "a")
        monkeypatch.undo()
        await op.until_unmarked()
        assert s.stored(writer) == before

    on_machines("aabc", scenario)


def test_a_lost_machine_is_repaired_after_one_delay_even_if_it_had_most_bookies():
    async def scenario(s):
        op, ledgers = await Operator.of(s), await closed_ledgers(s, 5, entries=2)
        await healers(s, "h", lostBookieRecoveryDelay=DELAY)
        await asyncio.sleep(2)
        await stop(s, "a")
        await asyncio.sleep(DELAY - 20)
        assert not await op.marked()
        await moved_off(s, ledgers, "a", within=40)
        assert {spread(s, each) for each in ledgers} == {"bcd"}

    on_machines("aaaabcd", scenario)


@pytest.mark.parametrize("cause", ["a second machine", "an operator"])
def test_the_delay_is_cut_short(cause):
    async def scenario(s):
        op, ledgers = await Operator.of(s), await closed_ledgers(s, 12, entries=2)
        await healers(s, "h", lostBookieRecoveryDelay=DELAY)
        await asyncio.sleep(2)
        await stop(s, "a")
        await (op.do(manual.trigger_audit(op.driver)) if cause == "an operator" else stop(s, "b"))
        await moved_off(s, ledgers, "a" if cause == "an operator" else "ab", within=DELAY / 2)
        assert all(len(set(spread(s, each))) == 3 for each in ledgers)

    on_machines("aabbcdeeee", scenario)


def test_a_machine_that_was_once_lost_gets_the_delay_again():
    async def scenario(s):
        op = await Operator.of(s)
        await healers(s, "h", lostBookieRecoveryDelay=DELAY)
        await closed_ledgers(s, 4, entries=1)
        await stop(s, "a")
        await asyncio.sleep(DELAY + 10)
        await start(s, "a")
        await op.until_unmarked()
        ledgers = await closed_ledgers(s, 6, entries=1)
        before = [s.stored(each) for each in ledgers]
        await stop(s, "a")
        for each in ledgers:
            await op.do(op.marks.mark(each.id, s.stored(each).ensembles[0]))
        await start(s, "a")
        await op.until_unmarked()
        assert [s.stored(each) for each in ledgers] == before

    on_machines("aabc", scenario)


def test_a_new_client_knows_the_machines_of_bookies_that_are_down():
    async def scenario(s):
        for name in ("b1", "b5"):
            await s.cluster.stop_bookie(name)
        bk = await s.connect("w")
        for _ in range(5):
            assert spread(s, await s.create(bk, allow_degraded=True)) == "abc"

    on_machines("aaabc", scenario)


@pytest.mark.parametrize("allowed", [False, True])
def test_copies_share_a_lone_machine_only_if_its_bookies_allow_it(allowed):
    async def scenario(s):
        bk = await s.connect("w")
        if allowed:
            assert spread(s, await s.create(bk)) == "aaa"
        else:
            with pytest.raises(NotEnoughBookiesError, match="allowTooFewMachines=true"):
                await s.create(bk, allow_degraded=True)

    on_machines("aaa", scenario, {"allowTooFewMachines": allowed})


def test_a_lone_machine_repairs_the_loss_of_a_bookie():
    async def scenario(s):
        ledgers = await closed_ledgers(s, 4, entries=2)
        await healers(s, "h", lostBookieRecoveryDelay=10)
        s.cluster.machine("b1").power_off()
        await s.until(lambda: all("b1" not in names_in(s, each) for each in ledgers))

    on_machines("aaaa", scenario, LONE)


def test_an_outage_never_puts_all_copies_on_one_machine():
    async def scenario(s):
        old = await s.connect("w")
        await stop(s, "bc")
        for bk in (old, await s.connect("x")):
            with pytest.raises(NotEnoughBookiesError, match="3 writable bookies are on 1 machines"):
                await s.create(bk, allow_degraded=True)

    on_machines("aaabc", scenario, LONE)


def test_a_lone_machine_grows_without_an_outage_and_its_ledgers_are_spread():
    async def scenario(s):
        op, bk = await Operator.of(s), await s.connect("x")
        ledgers = await closed_ledgers(s, 3, entries=2)
        await join(s, "b")
        assert {spread(s, await s.create(bk)) for _ in range(5)} == {"aab"}
        await join(s, "c")
        assert {spread(s, await s.create(bk)) for _ in range(5)} == {"abc"}
        await op.do(Rebalancer(ServerConfiguration(), op.driver, op.bk, Goal()).run())
        assert {spread(s, each) for each in ledgers} == {"abc"}

    on_machines("aaa", scenario, LONE)


@pytest.mark.parametrize("command", ["decommission", "recover"])
def test_the_last_other_machine_counts_until_an_operator_removes_it(command):
    async def scenario(s):
        op, ledgers = await Operator.of(s), await closed_ledgers(s, 6, entries=2)
        await stop(s, "b")
        if command == "decommission":
            await healers(s, "h")
            await asyncio.sleep(30)
        assert all("b" in spread(s, each) for each in ledgers)
        for name in members(s, "b"):
            await op.do((decommission if command == "decommission" else recover)(op, s.cluster.bookie_id(name)))
            assert await op.do(manual.remove_cookie(op.driver, s.cluster.bookie_id(name)))
        assert {spread(s, each) for each in ledgers} == {"aaa"}

    async def decommission(op, bookie):
        await manual.decommission(op.driver, op.repair, bookie, lambda *_: None)

    async def recover(op, bookie):
        recovery = manual.Recovery(op.bk, op.repair, [bookie], skip_open=False, dry_run=False)
        ledger_ids = (each.ledger_id async for each in manual.ledgers_of(op.driver, [bookie]))
        assert [outcome async for outcome in recovery.recover_all(ledger_ids)]

    on_machines("aaabb", scenario, LONE)


@pytest.mark.parametrize("worker_saw_it_leave", [False, True])
def test_workers_do_not_repeat_the_delay_of_an_auditor_that_declares_nothing(worker_saw_it_leave, monkeypatch):
    monkeypatch.setattr(BookieRecords, "declare_lost", lambda *_: asyncio.sleep(0))

    async def scenario(s):
        op, ledgers = await Operator.of(s), await closed_ledgers(s, 4, entries=2)
        if worker_saw_it_leave:
            await healers(s, "h", lostBookieRecoveryDelay=DELAY)
            await asyncio.sleep(2)
        await stop(s, "a")
        if not worker_saw_it_leave:
            for each in ledgers:
                await op.do(op.marks.mark(each.id, s.stored(each).ensembles[0]))
        await asyncio.sleep(DELAY - 15)
        assert any("a" in spread(s, each) for each in ledgers)
        await healers(s, *([] if worker_saw_it_leave else ["h"]), lostBookieRecoveryDelay=DELAY)
        await moved_off(s, ledgers, "a", within=DELAY / 2)

    on_machines("aabcd", scenario)


def test_draining_keeps_replicas_on_different_machines():
    async def scenario(s):
        op, ledgers = await Operator.of(s), await closed_ledgers(s, 6, entries=2)
        goal = Goal(drain=[s.cluster.bookie_id("b5")])
        await op.do(Rebalancer(ServerConfiguration(), op.driver, op.bk, goal).run())
        assert all("b5" not in names_in(s, each) and spread(s, each) == "abc" for each in ledgers)

    on_machines("aabbcc", scenario)


def test_doctor_says_that_a_lone_machine_has_all_copies_and_when_they_can_be_spread():
    async def scenario(s):
        op = await Operator.of(s)

        async def findings():
            return {each.name: each.severity for each in run_checks(await op.do(inspect_cluster(op.bk)))}

        await closed_ledgers(s, 1, entries=2)
        notes = dict.fromkeys(("no-auditor", "no-backup"), Severity.NOTE)
        assert await findings() == {**notes, "few-machines": Severity.NOTE}
        await join(s, "b")
        await join(s, "c")
        assert await findings() == {**notes, "shared-machine": Severity.WARNING}
        await stop(s, "c")
        assert (await findings()).keys() == {*notes, "too-few-machines", "lost-bookies"}

    on_machines("aaa", scenario, LONE)


def test_bookies_publish_the_file_systems_that_others_may_share():
    async def scenario(s):
        op = await Operator.of(s)
        snapshot = await op.do(inspect_cluster(op.bk))
        info, total = snapshot.services["b1:3181"], snapshot.bookies["b1:3181"].total
        assert capacities({"x": total, "y": total}, {"x": info, "y": info}) == {"x": total // 2, "y": total // 2}

    on_machines("a", scenario)


def test_a_bookie_can_move_to_another_machine_or_drop_its_id():
    async def scenario(s):
        for settings, expected in (({"machineId": "z"}, "z"), ({}, "b1")):
            await s.cluster.stop_bookie("b1")
            s.cluster.overrides["b1"] = settings
            await s.start("b1")
            await asyncio.sleep(1)
            await s.cluster.stop_bookie("b1")
            bk = await s.connect(f"client-{expected}")
            assert bk.context.placement.machines.of(s.cluster.bookie_id("b1")) == expected
            await s.start("b1")

    on_machines("aab", scenario)


def test_a_bookie_records_its_machine_again_when_it_registers_again():
    async def scenario(s):
        op, bookie = await Operator.of(s), s.cluster.bookie_id("b1")
        await op.do((records := BookieRecords(op.driver)).publish_machine(bookie, None))  # as a restore does
        s.cluster.expire_session("b1")
        await asyncio.sleep(5)
        assert await op.do(records.machines([bookie])) == {bookie: MachineRecord("a")}

    on_machines("a", scenario)


def test_machines_are_racks_until_an_operator_sets_one():
    async def scenario(s):
        op = await Operator.of(s)

        async def racks():
            await asyncio.sleep(35)
            found = await op.do(read_assignments(op.driver.tree))
            return {host(bookie): rack for bookie, rack in found.machine_racks.items()}

        (healer,) = await healers(s, "h")
        assert await racks() == {}
        healer.crash()
        await Healer(s, "i", publishMachinesAsRacks=True).start()
        await join(s, "c")
        assert await racks() == {name: f"/auto-machine-{machine}" for name, machine in s.layout.items()}
        await op.do(assign(op.driver.tree, s.cluster.bookie_id("b1"), None, "/region/rack"))
        assert await racks() == {}
        assert (await op.do(read_assignments(op.driver.tree))).racks["b1:3181"] == "/region/rack"

    on_machines("aab", scenario)


def test_bookies_that_share_a_disk_share_its_room_for_repairs():
    async def scenario(s):
        space, bookies = Space(ServerConfiguration(), await s.connect("r")), ["b1:3181", "b2:3181", "b3:3181"]
        assert await s.on("r", space.lacking(bookies, 1, 0.9)) == []
        with space.reserved(bookies[:1], 1 << 60):
            assert await s.on("r", space.lacking(bookies, 1, 0.9)) == bookies[:2]

    on_machines("AAB", scenario)


def test_two_writable_bookies_of_one_machine_are_no_ack_quorum():
    async def scenario(s):
        writer = await s.create(bk := await s.connect("w"))
        with read_only(s.cluster, "b3"), read_only(s.cluster, "b4"):
            await s.until(lambda: StreamLedgers(bk, Replication()).is_blocked(writer), 5)

    on_machines("AABC", scenario)


def test_repair_avoids_the_machine_of_a_member_without_a_cookie():
    async def scenario(s):
        (ledger,) = await closed_ledgers(s, 1, entries=2)
        record = s.stored(ledger)
        formatted = record.ensemble_at(0)[0]
        await s.cluster.stop_bookie(host(formatted))
        await join(s, s.layout[host(formatted)])
        await s.connect("formatter")
        cookies = s.cluster.driver("formatter").cookies
        await cookies.remove(formatted, (await cookies.read(formatted)).version)
        op = await Operator.of(s)
        (fragment,) = fragments_of(record, 1)
        with pytest.raises(NotEnoughBookiesError):
            await op.do(op.repair.targets(record, Damage(fragment, frozenset({1}))))

    on_machines("abc", scenario)


def test_ledger_recovery_knows_the_machine_of_a_member_without_a_cookie():
    async def scenario(s):
        await s.append(ledger := await s.create(await s.connect("w")))
        await stop(s, "a", cleanly=True)
        await join(s, "a")
        await s.connect("formatter")
        cookies, formatted = s.cluster.driver("formatter").cookies, s.cluster.bookie_id("b1")
        await cookies.remove(formatted, (await cookies.read(formatted)).version)
        await s.recover(bk := await s.connect("r"), ledger.id)
        assert bk.context.placement.machines.of(formatted) == "a"

    on_machines("abc", scenario)
