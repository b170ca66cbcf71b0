"""A writer keeps the pace of its ack quorum beside a slow bookie, and gives up no copy otherwise (spec client §6.6).

Clients have their default timeouts. Times are virtual.
"""

import asyncio
import math
from contextlib import aclosing

import pytest

from bookkeeper.bookie.server.reads import ReadPath
from bookkeeper.client.reads.replicas import Replicas
from bookkeeper.doctor.checks import run_checks
from bookkeeper.doctor.inspection import inspect_status
from bookkeeper.protocol.messages import GetListOfEntriesRequest
from bookkeeper.quorum.lag import Lag, Sample
from bookkeeper.types import WriteFlag
from tests.simulator.world.cluster import STORE

from .healing import Healer, bad_copies
from .scenario import BOOKIES, Scenario

SIZE, RATE = 20_000, 20
OFFERED = SIZE * RATE


def play(script, bookies=3, **settings):
    s = Scenario(1)
    s.create_cluster(bookies, {"flushInterval": 10_000}, settings)
    s.lines = []
    s.on_log = lambda record: s.lines.append(record.getMessage())
    s.execute(lambda: script(s))


class Load:
    """Appends at a fixed rate, and measures latency from the time at which each append was due."""

    @classmethod
    async def start(cls, s, quorums=(3, 3, 2), ledgers=1, rate=RATE, machine="w", size=SIZE, **options):
        self = cls()
        self.s, self.machine, self.bk, self.now = s, machine, await s.connect(machine), s.world.loop.time
        shape = dict(zip(("ensemble_size", "write_quorum", "ack_quorum"), quorums, strict=True))
        self.writers = [await s.on(machine, self.bk.create_ledger(**shape, **options)) for _ in range(ledgers)]
        self.writer, self.acks, self.rate = self.writers[0], [], rate
        self.members = [bookie.partition(":")[0] for bookie in self.writer.metadata.ensemble_at(0)]
        self.tasks = [s.begin(machine, self._run(each, n, ledgers, size)) for n, each in enumerate(self.writers)]
        return self

    async def _run(self, writer, number, ledgers, size):
        self.s.allow_unclosed(writer)
        due = self.now() + number / self.rate
        while True:
            await asyncio.sleep(due - self.now())
            future = await writer.append_soon(bytes(size))
            future.add_done_callback(lambda done, due=due: done.exception() or self.acks.append(self.now() - due))
            due += ledgers / self.rate

    async def latencies(self, seconds):
        self.acks.clear()
        await asyncio.sleep(seconds)
        assert [writer.failure for writer in self.writers if writer.closed] == []
        return self.acks

    async def keeps_pace(self, seconds=5):
        found = await self.latencies(seconds)
        return len(found) >= (seconds - 0.3) * self.rate and max(found) < 0.5

    async def close(self):
        for task, writer in zip(self.tasks, self.writers, strict=True):
            task.cancel()
            await self.s.on(self.machine, writer.close(drain=True))


async def marks(s):
    async def read():
        async with (
            s.cluster.client(s.cluster.client_runtime("operator")),
            aclosing(s.cluster.driver("operator").underreplication.list()) as found,
        ):
            return {name.partition(":")[0] async for mark in found for name in mark.replicas}

    return await s.on("operator", read())


def verdicts(s):
    return [line.split()[1].partition(":")[0] for line in s.lines if "far slower than its peers" in line]


def narrow(s, name, share=0.25):
    s.world.set_bandwidth("w", name, OFFERED * share)


def slow_disk(s, name):
    s.cluster.machine(name).disk.faults.slowness = 1.2


def has_latest(s, load, name):
    return s.tap.promises[name].has(load.writer.id, load.writer.last_add_confirmed - RATE // 2)


async def skipping(s, **options):
    load = await Load.start(s, **options)
    narrow(s, load.members[0])
    await asyncio.sleep(10)
    assert await load.keeps_pace(2)
    return load


@pytest.mark.parametrize("slow_down", [narrow, slow_disk])
@pytest.mark.parametrize(("bookies", "quorums"), [(3, (3, 3, 2)), (4, (3, 3, 2)), (4, (3, 2, 2)), (4, (4, 3, 2))])
def test_a_writer_keeps_its_offered_rate(bookies, quorums, slow_down):
    """LV-12, PI-22."""

    async def scenario(s):
        load = await Load.start(s, quorums)
        slow_down(s, slow := load.members[0])
        await asyncio.sleep(15)
        assert await load.keeps_pace()
        assert verdicts(s) == [slow]
        assert await marks(s) == {slow}
        assert (s.cluster.bookie_id(slow) in s.stored(load.writer).last_ensemble[1]) == (bookies == quorums[0])

    play(scenario, bookies)


@pytest.mark.parametrize(("ledgers", "share", "seconds"), [(40, 0.25, 15), (1, 0.03, 15), (1, 0.6, 20), (1, 0.8, 60)])
def test_slowness_is_found_at_any_degree_and_with_many_writers(ledgers, share, seconds):
    async def scenario(s):
        load = await Load.start(s, ledgers=ledgers)
        narrow(s, "b1", share)
        await asyncio.sleep(seconds)
        assert await load.keeps_pace()
        assert verdicts(s) == ["b1"]

    play(scenario)


@pytest.mark.parametrize("delay_changes", [False, True])
def test_a_slow_bookie_rejoins_only_when_it_keeps_up_and_is_then_repaired(delay_changes):
    async def findings(s, bk):
        return [each.what for each in run_checks(await s.on("w", inspect_status(bk))) if each.name == "lagging-bookies"]

    async def scenario(s):
        load = await skipping(s)
        slow = load.members[0]
        assert await marks(s) == {slow}
        assert await load.keeps_pace(40)
        (finding,) = await findings(s, load.bk)
        assert f"{slow}:3181" in finding
        assert "copies are missing" in finding
        narrow(s, slow, math.inf)
        await s.until(lambda: not load.writer._keeper.optional)
        assert await load.keeps_pace(11)
        assert verdicts(s) == [slow]
        assert has_latest(s, load, slow)
        assert await findings(s, load.bk) == []
        await load.close()
        while await marks(s):
            await asyncio.sleep(1)
        assert await bad_copies(s, load.bk, load.writer.id) == []

    play(scenario, delayEnsembleChange=delay_changes)


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("seconds_apart", [0, 15, -15])
def test_a_writer_keeps_the_pace_of_the_faster_of_two_slow_bookies(order, seconds_apart):
    async def scenario(s):
        load = await Load.start(s)
        mild, _, worst = load.members[::order]
        first, second = [(worst, 0.1), (mild, 0.6)][:: -1 if seconds_apart < 0 else 1]
        narrow(s, *first)
        await asyncio.sleep(abs(seconds_apart))
        narrow(s, *second)
        counts = [len(await load.latencies(4)) for _ in range(15)]
        assert all(counts)
        assert sum(counts[5:]) >= 0.9 * 0.6 * 40 * RATE

    play(scenario)


def test_a_writer_follows_slowness_that_moves():
    async def scenario(s):
        load = await skipping(s)
        narrow(s, load.members[0], math.inf)
        narrow(s, load.members[2], 0.1)
        assert max(await load.latencies(60)) < 5
        assert verdicts(s) == [load.members[0], load.members[2]]

    play(scenario)


def narrow_all(s):
    for name, share in zip(BOOKIES, (0.5, 0.5, 0.45), strict=True):
        narrow(s, name, share)


def narrow_own_link(s):
    link = s.world.link("w", "b1")
    link.bandwidth = OFFERED
    s.world._links |= {("w", name): link for name in s.cluster.names}


def slow_disks(s):
    for name in s.cluster.names:
        slow_disk(s, name)


@pytest.mark.parametrize("ledgers", [1, 6])
@pytest.mark.parametrize(("slow_down", "bookies"), [(narrow_all, 3), (narrow_own_link, 4), (slow_disks, 4)])
def test_no_copy_is_given_up_if_all_are_slow(slow_down, bookies, ledgers):
    async def scenario(s):
        load = await Load.start(s, ledgers=ledgers)
        slow_down(s)
        assert not await load.keeps_pace(60)
        assert verdicts(s) == []
        assert await marks(s) == set()
        assert all(len(s.stored(writer).ensembles) == 1 for writer in load.writers)

    play(scenario, bookies)


def test_single_pauses_do_not_make_a_bookie_slow():
    async def scenario(s):
        await Load.start(s)
        for seconds in (4, 1.5, 1.5, 1.5, 1.5, 1.5):
            await asyncio.sleep(2)
            s.cut("w", "b1")
            await asyncio.sleep(seconds)
            s.cut("w", "b1", False)
        await asyncio.sleep(1)
        assert verdicts(s) == []

    play(scenario)


@pytest.mark.parametrize(
    ("bookies", "options", "settings"),
    [
        (4, {"write_flags": WriteFlag.DEFERRED_SYNC}, {}),
        (3, {"quorums": (3, 3, 3)}, {}),
        (4, {"quorums": (3, 3, 3)}, {"maxNumEnsembleChanges": 0}),
        (4, {}, {"slowBookieLagSec": 0}),
        (4, {}, {"metadataTimeoutSec": 3}),
    ],
    ids=["deferred sync", "no spare", "no changes", "disabled", "no store"],
)
def test_a_writer_that_cannot_leave_a_slow_bookie_waits_for_it(bookies, options, settings):
    async def scenario(s):
        load = await Load.start(s, **options)
        await asyncio.sleep(1)
        s.cut("w", STORE, "metadataTimeoutSec" in settings)
        narrow(s, load.members[0])
        await asyncio.sleep(20)
        assert 0 < len(await load.latencies(20)) < 10 * RATE
        stored = s.tap.promises[load.members[0]].acked[load.writer.id]
        narrow(s, load.members[0], math.inf)
        await asyncio.sleep(5)
        assert stored.keys() >= set(range(40 * RATE))

    play(scenario, bookies, **settings)


@pytest.mark.parametrize("failure", ["kill", "power_off"])
@pytest.mark.parametrize("delay_changes", [False, True])
def test_a_skipped_bookie_is_used_again_when_the_ack_quorum_needs_it(failure, delay_changes):
    async def scenario(s):
        load = await skipping(s)
        getattr(s.cluster.machine(load.members[1]), failure)()
        await asyncio.sleep(15)
        assert len(await load.latencies(10)) > 2 * RATE

    play(scenario, delayEnsembleChange=delay_changes)


def test_a_writer_that_cannot_renew_its_mark_stops_skipping():
    async def scenario(s):
        load = await skipping(s)
        s.cut("w", STORE)
        await s.until(lambda: not load.writer._keeper.optional, 10)
        assert await load.latencies(10)
        s.cut("w", STORE, False)
        await asyncio.sleep(15)
        assert await load.keeps_pace()

    play(scenario)


@pytest.mark.parametrize("lost", ["lose_requests_of", "lose_responses_to"])
def test_a_store_that_fails_during_the_replacement_does_not_stop_the_writer(lost):
    async def scenario(s):
        (losses := getattr(s.cluster.faults, lost))["ledgers.write"] = 3
        load = await skipping(s)
        assert losses["ledgers.write"] < 3
        assert len(s.stored(load.writer).ensembles) == 2

    play(scenario, 4)


def test_autorecovery_does_not_fence_a_writer_that_skips_a_slow_bookie():
    async def scenario(s):
        await Healer(s, "healer").start()
        load = await Load.start(s)
        narrow(s, slow := load.members[0])
        s.cut("healer", slow)  # its requests time out on the congested link
        await asyncio.sleep(10)
        assert await load.keeps_pace(70)

    play(scenario, 4, delayEnsembleChange=True)


@pytest.mark.parametrize("lost_lists", [0, 2, 1000])
def test_repair_reads_a_skipped_bookies_whole_ledger_only_if_no_list_arrives(monkeypatch, lost_lists):
    reads, each, try_start, losses = [], Replicas.each, ReadPath._try_start, {}

    def hanging_up(self, connection, call):
        if isinstance(call.request, GetListOfEntriesRequest) and losses.get(self._storage):
            losses[self._storage] -= 1
            connection.abort()
            return True
        return try_start(self, connection, call)

    def counted(self, bookie, entry_ids):
        reads.extend([bookie] * len(entry_ids))
        return each(self, bookie, entry_ids)

    async def scenario(s):
        load = await skipping(s)
        slow, skipped = load.members[0], load.writer.last_add_confirmed - 1
        assert not s.tap.promises[slow].has(load.writer.id, skipped)
        losses[s.cluster.bookies[slow].storage] = lost_lists
        monkeypatch.setattr(ReadPath, "_try_start", hanging_up)
        monkeypatch.setattr(Replicas, "each", counted)
        await Healer(s, "healer").start()
        await s.until(lambda: s.tap.promises[slow].has(load.writer.id, skipped))
        count = reads.count(s.cluster.bookie_id(slow))
        assert count > skipped if lost_lists > 2 else 0 < count < skipped / 10

    play(scenario)


def test_new_ledgers_avoid_a_slow_bookie_for_a_while():
    async def scenario(s):
        load = await skipping(s)

        async def is_used():
            return any([f"{load.members[0]}:3181" in (await s.create(load.bk)).metadata.ensembles[0] for _ in range(8)])

        await load.close()
        assert not await is_used()
        await asyncio.sleep(90)
        assert await is_used()

    play(scenario, 4)


@pytest.mark.parametrize(("share", "marked"), [(0.5, set()), (0.05, {"b1"})])
def test_a_closing_client_delivers_its_last_copies_or_marks_their_ledger(share, marked):
    async def scenario(s):
        narrow(s, "b1", share)
        load = await Load.start(s, rate=100)
        await asyncio.sleep(0.3)
        await load.close()
        await s.on("w", load.bk.close())
        assert await marks(s) == marked
        assert s.tap.promises["b1"].has(load.writer.id, load.writer.last_add_confirmed) != bool(marked)

    play(scenario)


@pytest.mark.parametrize("delay_changes", [False, True])
def test_copies_that_timed_out_on_a_bookie_that_stays_registered_are_marked(delay_changes):
    async def script(s):
        load = await Load.start(s)
        await asyncio.sleep(1)
        s.world.set_blocked("w", load.members[0], True)
        await asyncio.sleep(9)
        assert not await marks(s), "a bookie that may be dead is left to the auditor and its delay"
        s.world.set_blocked("w", load.members[0], False)
        await asyncio.sleep(10)
        assert await marks(s) == {load.members[0]}
        await load.close()

    play(script, 4, delayEnsembleChange=delay_changes)


def test_a_trial_is_sized_by_the_recent_rate_of_a_bookie_that_has_long_been_behind():
    lag, peer = Lag(2.0, 6.0, 0.0), Lag(2.0, 6.0, 0.0)
    for second in range(1, 61):
        lag.update(second, sample := Sample(3.0, 20, 1 if second <= 50 else 8), [(peer, sample)])
    lag.update(61, Sample(3.0, 20, 8), [(peer, Sample())])
    assert lag.allowance - 20 > 0.9 * 8 * 6.0
