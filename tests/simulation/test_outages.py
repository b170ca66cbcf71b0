"""After a fault that destroys nothing, a cluster recovers without an operator."""

import asyncio
import errno

import pytest

from bookkeeper.autorecovery.rebalancing.inventory import read_bookies
from bookkeeper.bookie.disk_failures import MAX_RESTARTS
from bookkeeper.bookie.host.exit_code import ExitCode
from bookkeeper.bookie.storage.engines import DB, SORTED
from bookkeeper.errors import BookKeeperError
from bookkeeper.metadata.cluster_state.bookie_records import BookieRecords
from bookkeeper.metadata.stores.records.ledgers import ledger_key
from bookkeeper.metadata.stores.records.store import Table
from tests.simulator.workloads.ledgers.programs import eventually

from .scenario import BOOKIES, play

ONE_DISK = {"diskFailurePolicy": "continue", "diskCheckInterval": 1000}
TWO_DISKS = ONE_DISK | {"ledgerDirectories": "/ledgers1,/ledgers2"}
IMPATIENT = TWO_DISKS | {"diskFailureTimeoutSec": 3}


def disks(s):
    return [s.cluster.machine(name).disk for name in s.cluster.names]


async def written(s, **quorums):
    """Two closed and two open ledgers, with one of each on either disk."""
    bk = await s.connect("w")
    writers = [await s.create(bk, **quorums) for _ in range(4)]
    for writer in writers:
        await s.append(writer, 5)
    for writer in writers[:2]:
        await s.on("w", writer.close())
    await asyncio.sleep(2)
    return writers


async def outage(s, roots, seconds, meanwhile=lambda: None):
    for disk in disks(s):
        disk.failed.update(dict.fromkeys(roots, errno.EIO))
    await asyncio.sleep(seconds)
    for disk in disks(s):
        disk.failed.clear()
    meanwhile()


async def writable(s):
    cluster = s.cluster
    await s.until(lambda: all(cluster.is_serving(n) and not cluster.bookies[n].state.read_only for n in cluster.names))


async def recovered(s, writers):
    reader = await s.connect("r")
    for writer in writers:
        await eventually("not recovered", lambda writer=writer: s.recover(reader, writer.id))


@pytest.mark.parametrize(
    ("settings", "roots"),
    [
        (TWO_DISKS, ["/ledgers2"]),
        (TWO_DISKS | {"ledgerStorageClass": SORTED}, ["/ledgers2"]),
        (TWO_DISKS, ["/journal", "/ledgers1", "/ledgers2"]),
        (ONE_DISK, ["/ledgers"]),
        (ONE_DISK, ["/journal"]),
        (ONE_DISK | {"journalWriteData": False, "dataIntegrityChecking": True, "flushInterval": 10**6}, ["/journal"]),
    ],
)
def test_all_bookies_take_their_disks_back_again_and_again(settings, roots):
    async def scenario(s):
        writers = await written(s)
        processes = [s.cluster.machine(name).incarnation for name in BOOKIES]
        for seconds in (15, 3, 3, 3):
            before = s.cluster.bookies["b1"]
            await outage(s, roots, seconds)
            await writable(s)
            assert s.cluster.bookies["b1"] is not before
        assert [s.cluster.machine(name).incarnation for name in BOOKIES] == processes
        assert not any(s.cluster.bookies[name].substitutes or s.cluster.in_limbo(name) for name in BOOKIES)
        await recovered(s, writers)

    play(scenario, settings=settings)


def test_a_bookie_is_writable_within_a_minute_of_any_number_of_journal_errors():
    async def scenario(s):
        for _ in range(MAX_RESTARTS + 3):
            before = s.cluster.bookies["b1"]
            disks(s)[0].failed["/journal"] = errno.EIO
            await s.until(lambda before=before: before.state.failed_journals)
            disks(s)[0].failed.clear()
            async with asyncio.timeout(60):
                while s.cluster.bookies["b1"] is before or not s.cluster.is_serving("b1"):
                    await asyncio.sleep(1)
            assert not s.cluster.bookies["b1"].state.read_only

    play(scenario, bookies=1, settings=ONE_DISK)


def test_a_restart_keeps_the_read_only_mode_that_an_operator_set():
    async def scenario(s):
        before = s.cluster.bookies["b1"]
        s.cluster.machine("b1").incarnation.context.run(before.state.to_read_only, "maintenance", manual=True)
        await outage(s, ["/journal"], 3)
        await s.until(lambda: s.cluster.bookies["b1"] is not before and s.cluster.is_serving("b1"))
        assert s.cluster.bookies["b1"].state.read_only

    play(scenario, bookies=1, settings=ONE_DISK)


def test_a_bookie_exits_if_its_only_disk_stays_away():
    async def scenario(s):
        await outage(s, ["/ledgers"], 10)
        assert (s.cluster.is_up("b1"), s.cluster.exit_codes["b1"]) == (False, ExitCode.BOOKIE_EXCEPTION)
        await s.start("b1")

    play(scenario, bookies=1, settings=ONE_DISK | {"diskFailureTimeoutSec": 3})


def test_one_failed_sync_at_startup_costs_no_disk():
    async def scenario(s):
        s.cluster.machine("b1").kill()
        disks(s)[0].faults.fail_next_sync = True
        await s.start("b1")
        assert not s.cluster.bookies["b1"].substitutes

    play(scenario, bookies=1, settings=TWO_DISKS)


@pytest.mark.parametrize("engine", [DB, SORTED])
def test_nothing_is_substituted_while_the_mounts_are_swapped(engine):
    async def scenario(s):
        s.cluster.machine("b1").kill()
        (disk,) = disks(s)
        disk.swap("/ledgers1", "/ledgers2")
        disk.failed["/ledgers1"] = errno.EIO
        assert not await s.cluster.start_bookie("b1")
        assert not [path for path in disk.directories if "substitute" in path]

    play(scenario, bookies=1, settings=IMPATIENT | {"ledgerStorageClass": engine})


def test_paused_ledger_disks_stop_writers_only_when_the_caches_are_full():
    async def scenario(s):
        bk = await s.connect("w")
        writer, bookie = await s.create(bk, 1, 1, 1), s.cluster.bookies["b1"]
        disks(s)[0].faults.ledger_disks_hang = True
        for _ in range(45):
            await s.append(writer)
            await asyncio.sleep(1)
        assert (bookie.health().stalled, bookie.state.read_only) == (["/ledgers"], False)

        async def fill():
            async with bk.create_ledger(ensemble_size=1, write_quorum=1, ack_quorum=1) as large:
                for _ in range(20):
                    await large.append(bytes(400_000))

        with pytest.raises(BookKeeperError):
            await s.on("w", fill())
        await s.until(lambda: bookie.state.read_only)
        disks(s)[0].faults.ledger_disks_hang = False
        await writable(s)

    play(scenario, bookies=1, settings=ONE_DISK)


@pytest.mark.parametrize("trouble", ["in recovery", "unreadable record"])
def test_a_ledger_in_trouble_does_not_hold_up_a_new_bookie(trouble):
    async def scenario(s):
        await s.cluster.stop_bookie("b2")
        writer = await s.create(bk := await s.connect("w"), 1, 1, 1)
        await s.append(writer)
        s.cluster.machine("b1").kill()
        with pytest.raises(BookKeeperError):
            await s.recover(bk, writer.id)
        store, key = s.cluster.store, ledger_key(writer.id)
        record, store.on_change = store.records(Table.LEDGERS)[key].data, None
        if trouble == "unreadable record":
            store.transact(lambda tx: tx.put(Table.LEDGERS, key, b"damaged"))
        s.cluster.format_bookie("b2")
        await s.start("b2")
        await asyncio.sleep(20)
        new = s.cluster.bookies["b2"]
        assert (new.storage.is_fenced(writer.id), new.storage.is_limbo(writer.id)) == (True, True)
        assert (new.health().unrestored, await s.on("w", BookieRecords(s.cluster.driver("w")).refilling())) == ([], [])
        store.transact(lambda tx: tx.put(Table.LEDGERS, key, record))
        await s.start("b1")
        await s.until(lambda: not s.cluster.in_limbo("b2"))

    play(scenario, bookies=2)


def test_a_bookie_that_has_lost_one_ledger_for_good_still_takes_others():
    async def scenario(s):
        await written(s, ensemble=1, write=1, ack=1)
        s.cluster.format_bookie("b1")
        assert await s.cluster.start_bookie("b1")
        await asyncio.sleep(20)
        bk = await s.connect("o")
        assert s.cluster.bookies["b1"].health().unrestored
        assert not (await s.on("o", read_bookies(s.cluster.driver("o"), bk, 0.9)))["b1:3181"].refilling

    play(scenario, bookies=1)


@pytest.mark.parametrize("engine", [DB, SORTED])
@pytest.mark.parametrize("since", ["nothing", "an add", "a fence", "an add and a crash", "another journal"])
def test_a_copy_of_a_stopped_bookie_is_current_until_the_data_changes(engine, since):
    async def scenario(s):
        writer = (await written(s, ensemble=1, write=1, ack=1))[-1]
        await s.cluster.stop_bookie("b1")
        copy = disks(s)[0].snapshot(["/ledgers"] if since == "another journal" else ["/journal", "/ledgers"])
        await s.start("b1")
        await asyncio.sleep(7)
        if since.startswith("an add"):
            await s.append(await s.create(await s.connect("r"), 1, 1, 1))
        if since == "a fence":
            await recovered(s, [writer])
        if since.endswith("crash"):
            s.cluster.machine("b1").kill()
        else:
            await s.cluster.stop_bookie("b1")
        await s.start("b1")
        await s.cluster.stop_bookie("b1")
        original = disks(s)[0].snapshot(["/journal", "/ledgers"])
        disks(s)[0].roll_back(copy)
        assert await s.cluster.start_bookie("b1")
        assert bool(s.cluster.bookies["b1"]._rolled_back) == (since != "nothing")
        await s.append(await s.create(await s.connect("n"), 1, 1, 1))
        s.cluster.machine("b1").kill()
        disks(s)[0].roll_back(original)
        assert await s.cluster.start_bookie("b1")
        assert s.cluster.bookies["b1"]._rolled_back

    play(scenario, bookies=1, settings={"ledgerStorageClass": engine})
