"""A machine has one vote on the time, so a minority of wrong clocks makes nothing expire early (spec streams §10.3)."""

import asyncio
from itertools import product

import pytest

from bookkeeper import Codec, CompactionPolicy, KeyedRecord, StreamPolicy
from bookkeeper.client import clocks
from bookkeeper.client.clocks import Offset, Votes
from bookkeeper.doctor.checks import run_checks
from bookkeeper.doctor.inspection import inspect_cluster
from bookkeeper.streams.retention import truncation
from tests.simulator.workloads.streams.base import namespace_on

from .healing import closed_ledgers, healers, names_in
from .test_machines import LONE, join, members, moved_off, on_machines, start, stop
from .test_retention_clocks import POLICY, append

MONTH_MS = 30 * 86_400_000
either_way = pytest.mark.parametrize("offset", [MONTH_MS, -MONTH_MS], ids=["ahead", "behind"])
either_client = pytest.mark.parametrize("client", ["w", "m"], ids=["at the write", "at the check"])


def skew(s, machines, offset, *clients):
    for name in (*members(s, machines), *clients):
        s.cluster.machine(name).wall_offset_ms = offset


async def purged(s, maintainer):
    await s.on("m", maintainer.purge("a", POLICY))
    return not await s.on("m", maintainer.count("a"))


async def findings(s, namespace):
    return {each.name: each.what for each in run_checks(await s.on("m", inspect_cluster(namespace.client)))}


@pytest.mark.parametrize("machines", range(1, 7))
def test_the_bounds_hold_for_every_minority_of_wrong_clocks(machines):
    for local, *times in product((-9, 0, 9), *[(-9, 0, 9, None)] * machines):
        responses = {f"{number}": Offset(each, each) for number, each in enumerate(times) if each is not None}
        bounds = Votes(machines, responses).bounds(local)
        assert (bounds is not None) == (2 * len(responses) > machines)
        if bounds is not None and 2 * sum(map(bool, times)) <= machines:
            assert bounds.low <= 0 <= bounds.high


@either_way
@either_client
@pytest.mark.parametrize(("layout", "wrong"), [("AAAAABC", "A"), ("AABBCDE", "AB")])
def test_many_bookies_do_not_outvote_more_machines(layout, wrong, client, offset, monkeypatch):
    async def scenario(s):
        skew(s, wrong, offset, client)
        await s.on("w", append(await namespace_on(s, "w")))
        skew(s, wrong, offset * (client == "m"))
        maintainer, logged = await namespace_on(s, "m"), []
        monkeypatch.setattr(truncation.log, "info", lambda text, *values: logged.append(text % values))
        for expired in False, False, True, True:
            assert await purged(s, maintainer) == expired
            await asyncio.sleep(20)
        [line] = [each for each in logged if "retention" in each]
        assert "stream a: retention deletes segments 1 to 1 with 1 records" in line
        assert "the limit is 30 s" in line

    on_machines(layout, scenario)


@pytest.mark.parametrize("down", ["B", "BC"])
def test_an_outage_gives_a_wrong_clock_no_majority(down):
    async def scenario(s):
        await s.on("w", append(await namespace_on(s, "w")))
        await stop(s, down)
        skew(s, "A", MONTH_MS, "m")
        assert not await purged(s, maintainer := await namespace_on(s, "m"))
        assert ("time-unknown" in await findings(s, maintainer)) == (down == "BC")
        await start(s, down)
        await asyncio.sleep(30)
        assert await purged(s, maintainer)

    on_machines("AABC", scenario)


@pytest.mark.parametrize("case", ["lone", "one down", "hung bookies", "old cookies", "java", "mostly java"])
def test_data_still_expires(case, monkeypatch):
    async def as_java(client, bookie, ask=clocks._offset):
        found = await ask(client, bookie)
        return found if case == "mostly java" and bookie == "b1:3181" else None

    async def scenario(s):
        await s.on("w", append(await namespace_on(s, "w")))
        for machine in "XYZ" * (case == "old cookies"):
            await join(s, machine)
        await stop(s, "C" if case in ("one down", "java") else "XYZ")
        for name in ("b1", "b3") * (case == "hung bookies"):
            s.cut("m", name, True)
        assert not await purged(s, maintainer := await namespace_on(s, "m"))
        await asyncio.sleep(31)
        assert await purged(s, maintainer)

    if "java" in case:
        monkeypatch.setattr(clocks, "_offset", as_java)
    on_machines("AAA" if case == "lone" else "AABBC", scenario, LONE)


@either_way
@either_client
def test_compaction_keeps_its_lag_tombstones_and_grace_period(client, offset):
    async def write(namespace):
        await namespace.create("a")
        policy = CompactionPolicy(min_lag=30, delete_retention=30, grace=30, min_dirty_ratio=0)
        await namespace.set_policy(StreamPolicy(codec=Codec.KV1, compaction=policy), "a")
        async with namespace.open_writer("a") as writer:
            for value, key in (b"v", b"k"), (None, b"k"), (b"v", b"last"):
                await writer.append(KeyedRecord(value, key).encode())

    async def scenario(s):
        skew(s, "A", offset, client)
        namespaces, results = {name: await namespace_on(s, name) for name in "wm"}, []
        await s.on("w", write(namespaces["w"]))
        for name in "mmwmm":
            done = (await s.on(name, namespaces[name].maintain())).compacted.get("a")
            results.append(done and (done.removed, len(done.deleted)))
            await asyncio.sleep(20)
        assert results == [None, None, (1, 0), None, (1, 1)]

    on_machines("AAABC", scenario)


@either_way
@either_client
@pytest.mark.parametrize("knows_time", [True, False])
def test_a_staged_write_is_abandoned_on_time(client, offset, knows_time):
    async def scenario(s):
        skew(s, "A", offset, client)
        for name in members(s, "BC"):
            s.cut("w", name, not knows_time)
        staging = await s.on("w", (await namespace_on(s, "w")).stage("sink", 0))
        await s.on("w", staging.beat())
        maintainer = await namespace_on(s, "m")
        for expected in [], [], [staging.path]:
            assert (await s.on("m", maintainer.collect_staged(lost_after=30))).given_up == expected
            await asyncio.sleep(20)

    on_machines("AABC", scenario)


def test_a_machine_that_is_behind_keeps_its_grace_period_for_a_restart():
    async def scenario(s):
        ledgers = [each for each in await closed_ledgers(s, 4) if "b1" in names_in(s, each)]
        await healers(s, "h", bookieRestartGracePeriodSec=40)
        await asyncio.sleep(5)
        skew(s, "A", -MONTH_MS)
        await stop(s, "A", cleanly=True)
        await asyncio.sleep(25)
        assert {"b1" in names_in(s, each) for each in ledgers} == {True}
        await moved_off(s, ledgers, "A", 30)

    on_machines("ABCD", scenario)


@either_way
def test_doctor_names_the_machine_with_the_wrong_clock(offset):
    async def scenario(s):
        namespace, how = await namespace_on(s, "m"), f"is 30 days {'ahead' if offset > 0 else 'behind'}"
        skew(s, "A", offset)
        assert (await findings(s, namespace))["clock-skew"].endswith(f": A {how}")
        skew(s, "A", offset, "m")
        assert (await findings(s, namespace))["clock-skew"].endswith(
            f": A {how}, the machine that runs this check {how}"
        )
        skew(s, "A", 0, "m")
        assert "clock-skew" not in await findings(s, namespace)

    on_machines("AAABC", scenario)


@pytest.mark.parametrize(("min_lag", "roll_age"), [(0, 100), (30, 70), (100, 10)])
def test_a_writer_rolls_in_time_for_both_compaction_lags(min_lag, roll_age):
    assert StreamPolicy(compaction=CompactionPolicy(min_lag=min_lag, max_lag=100)).for_writer(None).roll_age == roll_age
