"""Clients during maintenance: no spare bookie, rolling restarts, moved ledgers and frame limits."""

import asyncio
import random

import pytest

from bookkeeper.client.store import Calls, OwnerLoop, StoreTree
from bookkeeper.errors import NotEnoughBookiesError
from bookkeeper.types import LedgerState
from tests.support.scale import scaled

from .healing import bad_copies, close, closed_ledgers, healers, names_in, until
from .scenario import BOOKIES, Scenario, play, power_off, refused


async def marked(s, ledger):
    """The machines that the ledger's under-replication mark names."""

    async def read():
        async with s.cluster.client(s.cluster.client_runtime("observer")):
            mark = await s.cluster.driver("observer").underreplication.info(ledger.id)
        return {bookie.partition(":")[0] for bookie in mark.replicas} if mark else set()

    return await s.on("observer", read())


async def entries_on(s, name, ledger):
    bk = await s.connect("lister")
    return list(await s.on("lister", bk.list_entries_of(ledger.id, s.cluster.bookie_id(name))))


async def degraded_writer(s):
    """A 3/3/2 writer with entries 0 to 2 on all bookies, and 3 to 8 not on b1, which is down."""
    writer = await s.create(await s.connect("w"))
    await s.append(writer, 3)
    await asyncio.sleep(1)
    await s.cluster.stop_bookie("b1")
    for _ in range(6):
        await s.append(writer)
    return writer


@pytest.mark.parametrize("crash", [False, True], ids=["stop", "power-off"])
@pytest.mark.parametrize("pause", [0.2, 7, None], ids=["busy", "occasional", "idle"])
def test_rolling_restart_fails_no_append_and_is_repaired(pause, crash):
    async def scenario(s):
        writer = await s.create(await s.connect("w"))
        await s.append(writer, 2)
        await healers(s, "h")

        async def roll():
            for name in BOOKIES:  # each goes down the moment that the previous one serves
                await (power_off(s, name) if crash else s.cluster.stop_bookie(name))
                await asyncio.sleep(8)
                await s.start(name)

        rolling = asyncio.ensure_future(roll())
        while pause and not rolling.done():
            await s.append(writer, 2)
            await asyncio.sleep(pause)
        await rolling
        await s.append(writer, 2)
        assert s.stored(writer).state is LedgerState.OPEN
        await close(s, writer)
        while await marked(s, writer):
            await asyncio.sleep(5)
        bk = await s.connect("r")
        assert not await bad_copies(s, bk, writer.id)
        await s.recover(bk, writer.id)

    play(scenario)


def test_returned_bookie_receives_entries_again():
    async def scenario(s):
        writer = await degraded_writer(s)
        await s.start("b1")
        await asyncio.sleep(2)
        await s.append(writer, 2)
        await asyncio.sleep(1)
        assert await entries_on(s, "b1", writer) == list(range(11))  # it has fetched 3 to 8 itself

    play(scenario)


def test_skipping_uses_up_neither_the_window_nor_the_ensemble_changes():
    async def scenario(s):
        writer = await s.create(await s.connect("w", maxPendingAddEntries=4, maxNumEnsembleChanges=1))
        for name in BOOKIES:
            await s.cluster.stop_bookie(name)
            await s.append(writer, 20)
            writer._keeper.check()
            await s.start(name)
        assert writer.last_add_confirmed == 59

    play(scenario)


def test_copies_that_a_dead_writer_missed_are_repaired():
    async def scenario(s):
        writer = await degraded_writer(s)
        s.cluster.machine("w").kill()
        assert await marked(s, writer) == {"b1"}
        await s.start("b1")
        bk = await s.connect("r")
        await s.recover(bk, writer.id)
        assert await bad_copies(s, bk, writer.id)
        await healers(s, "h")
        while await marked(s, writer):
            await asyncio.sleep(5)
        assert not await bad_copies(s, bk, writer.id)

    play(scenario)


def test_failure_after_the_last_acknowledgement_is_marked():
    async def scenario(s):
        writer = await s.create(await s.connect("w"))
        await s.append(writer)
        s.cut("w", "b1")
        await s.append(writer)
        await asyncio.sleep(4)
        assert await marked(s, writer) == {"b1"}

    play(scenario)


def test_recovery_with_one_of_three_down_fences_a_degraded_writer():
    async def scenario(s):
        writer = await degraded_writer(s)
        await s.start("b1")
        await s.cluster.stop_bookie("b2")
        await s.recover(await s.connect("r"), writer.id)
        assert s.stored(writer).last_entry_id == 8
        assert await marked(s, writer) == {"b1", "b2"}
        await refused(s, writer)

    play(scenario)


def test_spare_that_appears_later_replaces_the_skipped_bookie():
    async def scenario(s):
        await s.cluster.stop_bookie("b4")
        writer = await degraded_writer(s)
        await s.start("b4")
        await asyncio.sleep(2)
        await s.append(writer, 2)
        await asyncio.sleep(1)
        assert await entries_on(s, "b4", writer) == [9, 10]

    play(scenario, bookies=4)


def test_the_warning_about_a_missing_spare_says_that_writes_continue():
    s, messages = Scenario(1), []
    s.create_cluster(3)
    s.on_log = lambda record: messages.append(record.getMessage())
    writer = s.execute(lambda: degraded_writer(s))
    warning = next(each for each in messages if "cannot be replaced" in each)
    assert warning.startswith(f"ledger {writer.id}: bookies b1:3181 failed")
    assert "Writes continue on the others" in warning
    assert warning.endswith("no replacement bookie is available; 2 bookies are registered as writable")


def test_the_error_for_too_few_bookies_first_advises_starting_them():
    async def scenario(s):
        await s.cluster.stop_bookie("b1")
        with pytest.raises(NotEnoughBookiesError, match=r"Start those that are down.*read-only.*Otherwise add bookies"):
            await s.create(await s.connect("w"))

    play(scenario)


def test_writer_ends_without_its_ack_quorum():
    async def scenario(s):
        writer = await degraded_writer(s)
        await s.cluster.stop_bookie("b2")
        with pytest.raises(NotEnoughBookiesError, match="ack quorum 2"):
            await s.append(writer)
        await close(s, writer)
        assert s.stored(writer).last_entry_id == 8

    play(scenario)


def test_open_handles_follow_a_closed_ledger_to_other_bookies():
    """FX-24."""

    async def scenario(s):
        (writer,) = await closed_ledgers(s, 1, ensemble=2, write=2, ack=2)
        reader = await s.open(await s.connect("r"), writer.id)
        await healers(s, "h")
        for name in sorted(names_in(s, writer)):
            await s.cluster.stop_bookie(name)
            await until(lambda name=name: name not in names_in(s, writer))
        for handle in (reader, writer):
            reads = [s.begin(s.home(handle), handle.read_entry(entry_id)) for entry_id in range(7)]
            assert [(await s.wait(read)).entry_id for read in reads] == [*range(7)]

    play(scenario, bookies=5)


def test_entry_above_the_frame_limit_of_the_bookies_names_the_setting():
    async def scenario(s):
        writer = await s.create(await s.connect("w"))
        with pytest.raises(NotEnoughBookiesError, match="nettyMaxFrameSizeBytes"):
            await s.on("w", writer.append(bytes(20_000)))

    play(scenario, settings={"nettyMaxFrameSizeBytes": 10_000})


def test_metadata_timeout_applies_to_each_part_of_a_long_list():
    class SlowTree:
        limits = cluster_parent = None

        async def get_many(self, paths):
            await asyncio.sleep(len(paths) / 100)
            return list(paths)

    async def scenario(s):
        paths = [f"/{number}" for number in range(5000)]
        assert await StoreTree(SlowTree(), Calls(OwnerLoop(), "slow", 10)).get_many(paths) == paths

    play(scenario, bookies=1)


@pytest.mark.parametrize("seed", range(scaled(4, 60)))
def test_random_outages_within_the_quorum_fail_no_append(seed):
    rng = random.Random(seed)
    size, write, ack = [(3, 3, 2), (4, 3, 2), (5, 5, 3), (3, 3, 1)][seed % 4]
    names = [f"b{number + 1}" for number in range(size)]

    async def scenario(s):
        writer = await s.create(await s.connect("w", protocol=rng.choice(["v2", "v3"])), size, write, ack)
        for _ in range(6):
            pending = s.push(writer, rng.randrange(4))
            await asyncio.sleep(rng.choice([0, 0.001]))
            outages = {name: rng.choice(["cut", "crash"]) for name in rng.sample(names, write - ack)}
            for name, kind in outages.items():
                s.cut("w", name) if kind == "cut" else await power_off(s, name)
            for _ in range(rng.randrange(5)):
                pending += s.push(writer, 2)
                await asyncio.sleep(rng.choice([0, 0.3, 3]))
                writer._keeper.check()
            for append in pending:
                await s.wait(append)
            for name, kind in outages.items():
                s.cut("w", name, False) if kind == "cut" else await s.start(name)
        await s.recover(await s.connect("r"), writer.id)

    play(scenario, bookies=size, seed=seed)
