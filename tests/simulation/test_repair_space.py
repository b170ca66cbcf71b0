"""Repair leaves its targets writable, a full disk drops its surplus copies early, and nearly full ones are relieved."""

import asyncio
import json

import pytest

from bookkeeper.autorecovery.rebalancing import relief
from bookkeeper.autorecovery.rebalancing.rebalancer import Goal, Rebalancer
from bookkeeper.autorecovery.space import Space
from bookkeeper.bookie.storage.engines import DB
from bookkeeper.client.placement.resolver import DNSToSwitchMapping
from bookkeeper.doctor.checks import run_checks
from bookkeeper.doctor.inspection import inspect_cluster
from bookkeeper.metadata.cluster_state.rebalance_status import RebalanceStatus, status_path
from bookkeeper.metadata.cluster_state.restores import Hold, RestoreRecords
from bookkeeper.runtime.api import DiskUsage
from tests.simulator.world.disk import SimulatedFiles, Volume

from .healing import bad_copies, closed_ledgers, healers, names_in
from .scenario import play
from .test_repair_policy import DEFAULTS, Operator

BOOKIES = ("b1", "b2", "b3", "b4")
TOTAL = 1 << 20
SETTINGS = {"diskCheckInterval": 1000, "dbStorage_reservedSpaceMb": 0}


class Disks:
    """Gives the ledger disks a size of `TOTAL`. Only entry logs and a chosen amount of other data take space."""

    def __init__(self, monkeypatch):
        self._other, real = {}, SimulatedFiles.disk_usage

        def disk_usage(files, path):
            if files._disk not in self._other or not path.startswith("/ledgers"):
                return real(files, path)
            return DiskUsage(total=TOTAL, usable=TOTAL - self._used(files._disk), device=real(files, path).device)

        monkeypatch.setattr(SimulatedFiles, "disk_usage", disk_usage)

    def _used(self, disk):
        return self._other.get(disk, 0) + sum(len(f.seen) for path, f in disk.names.items() if path.endswith(".log"))

    def share(self, s, name):
        return self._used(s.cluster.machine(name).disk) / TOTAL

    async def fill(self, s, shares):
        await asyncio.sleep(5)  # until the entries are flushed
        for name, share in shares.items():
            disk = s.cluster.machine(name).disk
            self._other[disk] = self._other.get(disk, 0) + int(share * TOTAL) - self._used(disk)
        await asyncio.sleep(2)


@pytest.fixture
def disks(monkeypatch):
    monkeypatch.setattr("bookkeeper.bookie.host.disks.entry_log_bytes", lambda _: 1000)
    monkeypatch.setattr("bookkeeper.bookie.storage.reserve.Reserve.require", lambda *_: None)
    monkeypatch.setattr("bookkeeper.bookie.storage.reserve.Reserve.leave_for_index", lambda *_: None)
    return Disks(monkeypatch)


async def finding_names(op):
    return {each.name for each in run_checks(await op.do(inspect_cluster(op.bk)))}


async def ledgers_on(s, bookies, count, **shape):
    """Write closed ledgers of about 15 kB that avoid all other bookies."""
    others = [name for name in s.cluster.names if name not in bookies]
    for name in others:
        await s.cluster.stop_bookie(name)
    ledgers = await closed_ledgers(s, count, entries=40, **shape)
    await s.start(*others)
    return ledgers


def test_repair_stops_below_the_warning_and_continues_within_a_minute_of_free_space(disks):
    async def scenario(s):
        op, ledgers = await Operator.of(s), await ledgers_on(s, BOOKIES[:3], 7)
        await disks.fill(s, dict.fromkeys(BOOKIES, 0.5))
        assert "no-headroom" not in await finding_names(op)
        await disks.fill(s, dict.fromkeys(BOOKIES, 0.875))
        assert "no-headroom" in await finding_names(op)
        await healers(s, "h", **DEFAULTS)
        await op.lose("b1")
        await asyncio.sleep(400)
        assert 0 < len(await op.marked()) < len(ledgers)
        assert disks.share(s, "b4") <= 0.905
        assert {"marked", "repair-needs-space"} <= await finding_names(op)
        await disks.fill(s, {"b4": 0.5})
        await asyncio.sleep(65)
        assert not await op.marked()

    play(scenario, bookies=4, settings=SETTINGS)


def test_only_a_last_copy_gets_the_space_above_the_warning(disks):
    async def scenario(s):
        op, (three,) = await Operator.of(s), await ledgers_on(s, BOOKIES[:3], 1)
        await s.cluster.stop_bookie("b3")
        await s.cluster.stop_bookie("b4")
        two = await s.create(await s.connect("w2"), 2, 2, 2)
        await s.append(two, 20)
        await s.on("w2", two.close())
        await s.start("b3", "b4")
        await disks.fill(s, {"b3": 0.905, "b4": 0.905})
        await healers(s, "h", **DEFAULTS)
        await op.lose("b1")
        await asyncio.sleep(120)
        assert await op.marked() == [three.id]
        assert "b1" not in names_in(s, two)

    play(scenario, bookies=4, settings=SETTINGS)


def test_a_copy_that_is_larger_than_planned_ends_before_its_target_is_read_only(disks, monkeypatch):
    monkeypatch.setattr(Space, "lacking", lambda *_: asyncio.sleep(0, []))

    async def scenario(s):
        op = await Operator.of(s)
        await ledgers_on(s, BOOKIES[:3], 7)
        await disks.fill(s, {"b4": 0.9})
        await healers(s, "h", **DEFAULTS)
        await op.lose("b1")
        await asyncio.sleep(200)
        assert 0.91 < disks.share(s, "b4") < 0.95
        assert not s.cluster.bookies["b4"].state.read_only

    play(scenario, bookies=4, settings=SETTINGS)


@pytest.mark.parametrize("cause", ["none", "full", "request", "full after a restore", "full after a suspected restore"])
def test_surplus_copies_are_dropped_early_for_a_full_disk_or_on_request(disks, cause, monkeypatch):
    monkeypatch.setattr("bookkeeper.bookie.storage.gc.store_guard.StoreGuard._review", lambda _: asyncio.sleep(0))

    async def scenario(s):
        op, (ledger,) = await Operator.of(s), await ledgers_on(s, BOOKIES[:3], 1)
        await healers(s, "h", **DEFAULTS)
        await op.lose("b1")
        await s.until(lambda: "b1" not in names_in(s, ledger))
        await op.until_unmarked()
        await s.start("b1")
        storage = s.cluster.bookies["b1"].storage
        if "restore" in cause:
            records = RestoreRecords(op.driver, await op.do(op.driver.admin.instance_id()))
            await op.do(records.suspend_gc(Hold("a test", 1, [1000] if "suspected" in cause else [])))
        if cause.startswith("full"):
            await disks.fill(s, {"b1": 0.955})
        elif cause == "request":
            storage.garbage_collector.force()
        await asyncio.sleep(60)
        assert await s.on("b1", storage.has_entries(ledger.id)) == (cause not in ("full", "request"))

    play(scenario, bookies=4, settings=SETTINGS)


def test_the_fullest_disk_of_a_target_limits_its_repairs():
    async def scenario(s):
        op = await Operator.of(s)
        await ledgers_on(s, BOOKIES[:3], 2)
        await s.cluster.stop_bookie("b4")
        s.cluster.machine("b4").disk.volumes = {"/ledgers1": Volume(1 << 30), "/ledgers2": Volume(1 << 30, 920 << 20)}
        await s.start("b4")
        space = Space(s.cluster.config("b1"), op.bk)
        assert await op.do(space.lacking(["b4:3181"], 1 << 20, space.limits.repair)) == []
        assert await op.do(space.lacking(["b4:3181"], 10 << 20, space.limits.repair)) == ["b4:3181"]

    play(
        scenario, bookies=4, settings=SETTINGS | {"ledgerDirectories": "/ledgers1,/ledgers2", "ledgerStorageClass": DB}
    )


def ledgers_of(s, ledgers, name):
    return sum(name in names_in(s, ledger) for ledger in ledgers)


STORED_RACKS = {"reppDnsResolverClass": "BookieRackAffinityMapping"}


async def one_empty_bookie(s, disks, share, client=None, **settings):
    """Fill b1 to `share` and b2 and b3 to a half, with ledgers that avoid b4, and start autorecovery."""
    op, ledgers = await Operator.of(s), await ledgers_on(s, BOOKIES[:3], 8)
    await disks.fill(s, {"b1": share, "b2": 0.5, "b3": 0.5, "b4": 0.1})
    await healers(s, "h", client=client or {}, **DEFAULTS, **{"nearlyFullRebalanceIntervalSec": 30} | settings)
    return op, ledgers


@pytest.mark.parametrize("share", [0.92, 0.96])
def test_a_nearly_full_bookie_is_relieved_once(disks, share):
    async def scenario(s):
        op, ledgers = await one_empty_bookie(s, disks, share)
        await asyncio.sleep(60)
        assert ledgers_of(s, ledgers, "b1") <= 6 <= ledgers_of(s, ledgers, "b4")
        assert not await op.marked()
        for ledger in ledgers:
            assert await bad_copies(s, op.bk, ledger.id) == []
        placed = [names_in(s, ledger) for ledger in ledgers]
        await disks.fill(s, {"b1": share})
        await asyncio.sleep(100)
        assert [names_in(s, ledger) for ledger in ledgers] == placed

    play(scenario, bookies=4, settings=SETTINGS)


@pytest.mark.parametrize("reason", ["room", "disabled", "paused"])
def test_nothing_is_rebalanced_without_need_or_permission(disks, reason):
    async def scenario(s):
        settings = {"nearlyFullRebalanceIntervalSec": 0} if reason == "disabled" else {}
        op, ledgers = await one_empty_bookie(s, disks, 0.88 if reason == "room" else 0.92, **settings)
        if reason == "paused":
            await op.do(op.driver.underreplication.disable())
        await asyncio.sleep(100)
        assert ledgers_of(s, ledgers, "b4") == 0

    play(scenario, bookies=4, settings=SETTINGS)


class FailingResolver(DNSToSwitchMapping):
    async def resolve(self, names):
        return [None] * len(names)


class DefaultResolver(DNSToSwitchMapping):
    async def resolve(self, names):
        return ["/default-rack"] * len(names)


@pytest.mark.parametrize(
    ("client", "located", "advice"),
    [
        ({}, (), None),
        ({}, BOOKIES, "set reppDnsResolverClass"),
        ({"reppDnsResolverClass": f"{__name__}:FailingResolver"}, (), "lookup has failed for b1:3181, b2"),
        ({"reppDnsResolverClass": f"{__name__}:DefaultResolver"}, (), None),
        (STORED_RACKS, ("b2", "b3"), None),
        (STORED_RACKS, BOOKIES, None),
    ],
    ids=["default settings", "ignored racks", "failing resolver", "default rack", "some racks", "all racks"],
)
def test_automatic_rebalancing_needs_to_know_the_racks(disks, monkeypatch, client, located, advice):
    warnings = []
    monkeypatch.setattr(relief.log, "warning", lambda text, *values: warnings.append(text % values))

    async def scenario(s):
        op, ledgers = await one_empty_bookie(s, disks, 0.92, client)
        if racks := {f"{name}:3181": {"rack": f"/{name}"} for name in located}:
            await op.do(op.driver.tree.create("/bookies", json.dumps({"default": racks}).encode()))
        await asyncio.sleep(100)
        assert bool(ledgers_of(s, ledgers, "b4")) == (advice is None)

    play(scenario, bookies=4, settings=SETTINGS)
    assert advice is None or advice in warnings[0]


@pytest.mark.parametrize(("read_only", "finished"), [(True, False), (True, True), (False, False)])
def test_an_interrupted_drain_has_priority_while_its_bookie_is_read_only(disks, read_only, finished):
    async def scenario(s):
        op, ledgers = await one_empty_bookie(s, disks, 0.96 if read_only else 0.92)
        assert s.cluster.bookies["b1"].state.read_only == read_only
        status = RebalanceStatus("operator", drain=["b1:3181"], finished=finished)
        await op.do(op.driver.tree.make(path := await op.do(status_path(op.driver))))
        await op.do(op.driver.tree.write(path, status.encode()))
        await asyncio.sleep(100)
        pending = read_only and not finished
        assert ("rebalance-interrupted" in await finding_names(op)) == pending
        assert (ledgers_of(s, ledgers, "b4") == 0) == pending

    play(scenario, bookies=4, settings=SETTINGS)


def test_automatic_rebalancing_gives_way_to_a_drain(disks, monkeypatch):
    monkeypatch.setattr("bookkeeper.autorecovery.rebalancing.relief.GOAL", Goal(rate=100))

    async def scenario(s):
        op, ledgers = await one_empty_bookie(s, disks, 0.92)
        await asyncio.sleep(45)
        assert "rebalancing" in await finding_names(op)
        await op.do(Rebalancer(s.cluster.config("b1"), op.driver, op.bk, Goal(drain=["b2:3181"])).run())
        relieved = len(ledgers) - ledgers_of(s, ledgers, "b1")  # the rate limit lets the first copy pass
        assert ledgers_of(s, ledgers, "b2") == relieved <= 1  # only b1 could take it, which has no room

    play(scenario, bookies=4, settings=SETTINGS)
