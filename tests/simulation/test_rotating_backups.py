"""Rotating metadata backups in virtual time: their schedule, their history, and stores and disks that go bad."""

import asyncio
import itertools
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from io import BytesIO

import pytest

from bookkeeper.administration.backup import keeper, schedule
from bookkeeper.administration.backup.directory import choose_backup
from bookkeeper.administration.backup.files import verify
from bookkeeper.administration.backup.restore import restore
from bookkeeper.administration.backup.rotation import HISTORY, Entry, expired, newest_first, parse_name
from bookkeeper.config import ServerConfiguration
from bookkeeper.errors import CookieExists, text_of
from bookkeeper.metadata.cluster_state.backup_file import BackupError
from bookkeeper.metadata.cluster_state.backup_status import (
    RETIRED_SECONDS,
    BackupSummary,
    read_backup_summary,
    read_statuses,
    request_backup,
)
from bookkeeper.metadata.cluster_state.restores import RestoreRecords
from bookkeeper.metadata.stores.memory import MemoryDriver
from bookkeeper.metadata.stores.records.store import StoreRefused, Table
from bookkeeper.streams.formats.binding import Binding, encode_binding
from tests.simulator.workloads.simulation import Simulation
from tests.simulator.world.cluster import STORE
from tests.simulator.world.disk import Volume

URI, DIRECTORY, INTERVAL = "memory://simulation", "/data/backups", schedule.DEFAULT_INTERVAL_SECONDS
LEDGERS, STREAMS = 40, 12
YEAR_MS = 366 * 86400_000
SETTINGS = ServerConfiguration.from_mapping({})


class Site(Simulation):
    """A store with a cookie, ledgers and streams, and machines that back it up."""

    def runtime(self, name="m"):
        return self.cluster.client_runtime(name)

    def start_keeper(self, name="m", interval=INTERVAL):
        runtime = self.runtime(name)

        async def run():
            await keeper.BackupKeeper(
                runtime, SETTINGS, URI, DIRECTORY, interval, None, lambda: self.driver(runtime)
            ).run()

        self.begin(name, run())

    def driver(self, runtime):
        return MemoryDriver(self.cluster.store, runtime, name=runtime.hostname())

    @asynccontextmanager
    async def store(self):
        await (driver := self.driver(self.runtime("operator"))).open()
        try:
            yield driver
        finally:
            await driver.close()

    async def fill(self):
        async with self.store() as driver:
            await driver.admin.init_new_cluster()
            with suppress(CookieExists):
                await driver.cookies.create("b:1", b"cookie")
            for ledger_id in range(LEDGERS):
                await driver.restores.import_ledger(ledger_id, b"ledger")
            for number in range(STREAMS):
                await driver.tree.make(f"/ns/s{number}/<default>")
            await driver.tree.write("/ns", encode_binding(Binding.to(URI)))

    def wipe(self):
        self.cluster.restore_metadata({table: [] for table in Table})

    def entries(self, name="m"):
        names = self.cluster.machine(name).disk.names
        return newest_first(path.removeprefix(f"{DIRECTORY}/") for path in names)

    def number(self, name="m"):
        return next((each.number for each in self.entries(name)), 0)

    async def backups(self, count=1, name="m", seconds=None):
        """Wait for more backups, and return the newest."""
        wanted = self.number(name) + count
        async with asyncio.timeout(seconds or count * INTERVAL + 61):
            while self.number(name) < wanted:
                await asyncio.sleep(5)
        await asyncio.sleep(1)
        return self.entries(name)[0]

    def chosen(self):
        return parse_name(choose_backup(self.runtime().files, DIRECTORY).path.name)

    def assert_ambiguous(self, trusted):
        with pytest.raises(BackupError, match=f"To undo that: .*{replace(trusted, protected=True).name}"):
            self.chosen()

    def damage(self, entry):
        self.cluster.machine("m").disk.flip_bit(f"{DIRECTORY}/{entry.name}", 500)

    async def restore(self, entry, progress=lambda _: None):
        file = BytesIO(self.runtime().files.read_bytes(f"{DIRECTORY}/{entry.name}"))
        async with self.store() as driver:
            await restore(self.runtime("operator"), driver, URI, file, verify(file), progress)

    async def resume_gc(self):
        async with self.store() as driver:
            records = RestoreRecords(driver, await driver.admin.instance_id())
            await records.resume_gc((await records.hold()).version)

    async def summary(self, later=0):
        async with self.store() as driver:
            return await read_backup_summary(driver, self.runtime("operator").wall_ms() + later * 1000)


@pytest.fixture
def play(monkeypatch):
    """Run a scenario after three backups. The cookie's bookie counts as running while `site.running` is set."""

    def run(scenario, seed=1):
        site = Site(seed)
        site.create_cluster(0, checked=False)
        site.time_limit, site.running, site.failures = 1e7, True, []
        discovery = type(site.driver(site.runtime()).discovery)
        listing = discovery.list

        async def listed(self, mode):
            return await (self.list_all() if site.running else listing(self, mode))

        async def main():
            await site.fill()
            site.start_keeper()
            await site.backups(3)
            return await scenario(site)

        with monkeypatch.context() as patch:
            patch.setattr(discovery, "list", listed)
            patch.setattr(keeper, "text_of", lambda error: site.failures.append(error) or text_of(error))
            return site.execute(main)

    return run


# --- history ---


def rotated(count, budget=10**9, **marks):
    """Yield the kept backups after each of `count`. `marks` gives the numbers that have each mark."""
    entries = []
    for number in range(1, count + 1):
        entries.insert(0, Entry("0" * 8, number, 0, **{mark: number in chosen for mark, chosen in marks.items()}))
        intact = [entries[0], next(each for each in entries if not each.suspect)]
        gone = expired(entries, [1] * len(entries), intact, budget)
        entries = [each for each in entries if each not in gone]
        yield [each.number for each in entries]


def test_the_history_is_bounded_and_has_no_large_gaps():
    for kept in rotated(3 * HISTORY):
        ages = [kept[0] - each for each in kept]
        assert len(kept) <= 12
        assert min(kept[0], HISTORY) // 3 - 1 <= ages[-1] < HISTORY
        assert all(older <= 5 * newer + 2 for newer, older in itertools.pairwise(ages))


def test_a_store_that_keeps_being_restored_leaves_the_first_protected_backup_and_a_bounded_history():
    for kept in itertools.islice(rotated(HISTORY, protected=range(7, HISTORY, 2)), 7, None):
        assert 7 in kept
        assert len(kept) <= 16


def test_further_attempts_to_restore_do_not_displace_the_last_good_backup():
    *_, kept = rotated(100, protected=[3, 11, 13, 15], suspect=range(12, 17))
    assert 11 in kept


def test_the_last_trusted_backup_outlasts_any_suspicion_and_any_lack_of_space():
    *_, kept = rotated(2 * HISTORY, budget=0, protected=[7], suspect=range(8, 3 * HISTORY))
    assert kept == [2 * HISTORY, 7]


# --- schedule ---


def test_backups_follow_the_interval_and_thin_out(play):
    async def scenario(s):
        await asyncio.sleep(30 * INTERVAL)
        assert 33 <= s.number() <= 3 + 30 / (1 - keeper.JITTER) + 1
        assert len(s.entries()) == 6
        assert s.chosen() == s.entries()[0]
        info = choose_backup(s.runtime().files, DIRECTORY).info
        assert (info.ledgers, info.streams, info.bookies) == (LEDGERS, STREAMS, 1)

    play(scenario)


def test_a_new_bookie_is_backed_up_within_a_minute(play):
    async def scenario(s):
        async with s.store() as driver:
            await driver.cookies.create("b:2", b"cookie")
        await s.backups(seconds=66)
        assert choose_backup(s.runtime().files, DIRECTORY).info.bookies == 2

    play(scenario)


def test_machines_share_the_load_of_a_large_store_and_are_staggered(play, monkeypatch):
    async def scenario(s):
        size = s.runtime().files.size(f"{DIRECTORY}/{s.entries()[0].name}")
        monkeypatch.setattr(schedule, "BYTES_PER_SECOND", size / 1000)
        s.start_keeper("n")
        s.start_keeper("o")
        await asyncio.sleep(3000)
        before = sum(map(s.number, "mno"))
        await asyncio.sleep(12_000)
        assert 9 <= sum(map(s.number, "mno")) - before <= 16
        assert len({s.entries(name)[0].time_ms // 10_000 for name in "mno"}) == 3
        assert not (await s.summary()).overdue

    play(scenario)


def test_a_restart_loop_takes_no_extra_backups(play):
    async def scenario(s):
        for _ in range(60):
            s.cluster.machine("m").kill()
            s.start_keeper()
            await asyncio.sleep(INTERVAL / 25)
        assert s.number() == 5

    play(scenario)


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("years", [-30, 30])
def test_a_clock_jump_changes_neither_the_history_nor_the_choice(play, years, restart):
    async def scenario(s):
        for offset in (years * YEAR_MS, 0):
            s.cluster.machine("m").wall_offset_ms = offset
            if restart:
                s.cluster.machine("m").kill()
                s.start_keeper()
            await s.backups(2)
        assert [each.number for each in s.entries()] == [7, 6, 4]
        assert s.chosen().number == 7

    play(scenario)


# --- bad stores ---


async def emptied(s):
    s.wipe()


async def unreachable(s):
    s.cut("m", STORE)


async def reinitialised(s):
    s.wipe()
    await s.fill()


async def left_with_its_instance_id(s):
    s.cluster.restore_metadata({table: [] for table in Table if table is not Table.CLUSTER})


async def half_restored(s):
    def interrupt(_):
        raise InterruptedError

    s.wipe()
    with suppress(InterruptedError):
        await s.restore(s.entries()[0], interrupt)


@pytest.mark.parametrize("fault", [emptied, unreachable, reinitialised, left_with_its_instance_id, half_restored])
def test_a_refused_store_changes_nothing_until_it_is_back(play, fault):
    async def scenario(s):
        before, snapshot = s.entries(), s.cluster.snapshot_metadata()
        await fault(s)
        await asyncio.sleep(4 * INTERVAL)
        s.cluster.machine("m").kill()
        s.start_keeper()
        await asyncio.sleep(4 * INTERVAL)
        assert s.entries() == before
        if fault in (reinitialised, left_with_its_instance_id):
            assert "restore" in (await s.summary()).failing[0].error
        s.cut("m", STORE, False)
        s.cluster.restore_metadata(snapshot)
        assert await s.backups(seconds=200) == s.chosen()
        assert not (await s.summary()).failing

    play(scenario)


def test_a_cluster_that_was_replaced_on_purpose_is_backed_up_once_the_old_backups_are_moved(play):
    async def scenario(s):
        await reinitialised(s)
        await asyncio.sleep(100)
        s.runtime().files.remove_tree(DIRECTORY)
        assert await s.backups(seconds=66) == s.chosen()

    play(scenario)


def test_backups_are_suspect_while_garbage_collection_is_suspended_after_a_restore(play):
    async def scenario(s):
        last = s.entries()[0]
        s.wipe()
        await s.restore(s.entries()[-1])
        await s.backups(2 * keeper.CONFIRMATIONS)
        s.assert_ambiguous(last)
        await s.resume_gc()
        assert await s.backups(seconds=66) == s.chosen()
        await s.backups(10)
        assert replace(last, protected=True) in s.entries()

    play(scenario)


@pytest.mark.parametrize("running", [True, False])
def test_a_restore_with_the_stores_own_tools_is_noticed_without_the_bookies(play, running):
    async def scenario(s):
        snapshot, last = s.cluster.snapshot_metadata(), await s.backups(2)
        s.cluster.restore_metadata(snapshot)
        s.running = running
        await s.backups(1 if running else 4)
        s.assert_ambiguous(last)
        s.running = True
        assert await s.backups() == s.chosen()
        assert replace(last, protected=True) in s.entries()

    play(scenario)


def test_a_rollback_during_a_backup_discards_it(play, monkeypatch):
    async def scenario(s):
        snapshot, last, write = s.cluster.snapshot_metadata(), await s.backups(), keeper.write_backup

        async def rolled_back(*arguments):
            monkeypatch.setattr(keeper, "write_backup", write)
            s.cluster.restore_metadata(snapshot)
            await write(*arguments)

        monkeypatch.setattr(keeper, "write_backup", rolled_back)
        await s.backups()
        s.assert_ambiguous(last)

    play(scenario)


@pytest.mark.parametrize("undone", [False, True])
@pytest.mark.parametrize("kind", ["ledgers", "streams", "cookies"])
def test_a_large_loss_is_suspect_until_it_is_undone_or_confirmed(play, kind, undone):
    async def scenario(s):
        last = s.entries()[0]
        async with s.store() as driver:
            for ledger_id in range(1, LEDGERS) if kind == "ledgers" else ():
                await driver.ledgers.remove(ledger_id)
            for number in range(1, STREAMS) if kind == "streams" else ():
                await driver.tree.delete(f"/ns/s{number}/<default>")
            if kind == "cookies":
                await driver.cookies.remove("b:1", (await driver.cookies.read("b:1")).version)
        await s.backups(2 if undone else keeper.CONFIRMATIONS)
        s.assert_ambiguous(last)
        if undone:
            await s.fill()
        if undone or kind != "cookies":  # without any bookie, nothing confirms the loss
            assert await s.backups() == s.chosen()
        assert replace(last, protected=True) in s.entries()
        assert not s.failures

    play(scenario)


async def refuse(*_):
    raise StoreRefused("database space exceeded")


def test_a_full_store_is_backed_up_and_stays_trusted_through_restarts(play, monkeypatch):
    async def scenario(s):
        for publish in refuse, refuse, keeper.publish_status:
            monkeypatch.setattr(keeper, "publish_status", publish)
            s.cluster.machine("m").kill()
            s.start_keeper()
            before = s.number()
            await asyncio.sleep(3 * INTERVAL)
            assert 2 <= s.number() - before <= 4
            assert not any(each.suspect or each.protected for each in s.entries())
        assert (await s.summary()).newest.number == s.number()
        assert not s.failures

    play(scenario)


@pytest.mark.parametrize("still_full", [True, False])
def test_a_rollback_is_noticed_during_and_after_a_full_store(play, monkeypatch, still_full):
    async def scenario(s):
        snapshot, publish = s.cluster.snapshot_metadata(), keeper.publish_status
        await s.backups()
        monkeypatch.setattr(keeper, "publish_status", refuse)
        last = await s.backups(2)
        if not still_full:
            monkeypatch.setattr(keeper, "publish_status", publish)
            snapshot, last = s.cluster.snapshot_metadata(), await s.backups()
        s.cluster.restore_metadata(snapshot)
        await s.backups()
        s.assert_ambiguous(last)

    play(scenario)


# --- bad disks ---


@pytest.mark.long
@pytest.mark.parametrize("restored", [False, True])
def test_a_power_cut_at_any_step_loses_no_good_backup(play, restored):
    async def scenario(s, calls):
        last, machine = s.entries()[0], s.cluster.machine("m")
        if restored:
            s.wipe()
            await s.restore(last)
        machine.kill()
        machine.wall_offset_ms = YEAR_MS  # a backup is due
        machine.disk.options = replace(machine.disk.options, name_chance=calls % 2)  # a rename is atomic
        machine.disk.faults.crash_after_calls = calls
        s.start_keeper()
        await machine.death()
        if s.number() == last.number or not restored:
            assert s.chosen() == s.entries()[0]
            assert s.number() >= last.number
        completed = s.number() > last.number
        s.start_keeper()
        await s.backups()
        if restored:
            s.assert_ambiguous(last)
        assert len(s.runtime().files.listdir(DIRECTORY)) == len(s.entries()) + 1
        return completed

    outcomes = [play(partial(scenario, calls=calls), seed=calls) for calls in range(1, 31)]
    assert (outcomes[0], outcomes[-1]) == (False, True)


def test_a_damaged_newest_backup_is_replaced_at_the_next_start(play):
    async def scenario(s):
        s.cluster.machine("m").kill()
        s.damage(s.entries()[0])
        assert s.chosen() == s.entries()[1]
        s.start_keeper()
        assert await s.backups(seconds=10) == s.chosen()

    play(scenario)


@pytest.mark.parametrize("damaged", [False, True])
def test_a_full_disk_keeps_the_newest_intact_backup_and_half_of_the_free_space(play, damaged):
    async def scenario(s):
        await s.backups(4)
        disk, good = s.cluster.machine("m").disk, s.entries()[damaged]
        size = s.runtime().files.size(f"{DIRECTORY}/{good.name}")
        if damaged:
            s.damage(s.entries()[0])
        disk.volumes["/data"] = volume = Volume(3 * size + 100)
        await asyncio.sleep(INTERVAL + 1)
        assert s.chosen().number >= good.number
        assert len(s.entries()) == 1
        volume.size = 2 * size + size // 2
        kept = s.entries()
        await asyncio.sleep(7 * INTERVAL)
        assert s.entries() == kept
        summary = await s.summary()
        assert summary.overdue
        assert "free space" in summary.failing[0].error
        volume.size = 1000 * size
        await s.backups(seconds=66)
        summary = await s.summary()
        assert (summary.overdue, summary.failing) == (False, ())

    play(scenario)


def test_the_series_continues_without_its_file(play):
    async def scenario(s):
        s.cluster.machine("m").kill()
        s.runtime().files.unlink(f"{DIRECTORY}/series")
        s.start_keeper()
        assert (await s.backups()).number == 4
        assert len({each.series for each in s.entries()}) == 1

    play(scenario)


# --- status ---


def test_a_retired_machine_leaves_no_lasting_finding(play):
    async def scenario(s):
        s.start_keeper("o")
        await s.backups(name="o")
        s.cluster.machine("m").kill()
        await asyncio.sleep(7 * INTERVAL)
        summary = await s.summary()
        assert (summary.newest.host, summary.overdue, summary.failing) == ("o", False, ())
        assert summary.age_seconds <= INTERVAL
        assert (await s.summary(later=7 * INTERVAL)).overdue
        assert await s.summary(later=RETIRED_SECONDS + 7 * INTERVAL) == BackupSummary()
        s.cluster.machine("o").kill()
        s.cluster.machine("n").wall_offset_ms = YEAR_MS
        s.start_keeper("n")
        await s.backups(name="n")
        for hosts in {"m", "n", "o"}, {"n"}:  # its clock alone retires nobody
            async with s.store() as driver:
                assert {each.host for each in (await read_statuses(driver)).values()} == hosts
            await asyncio.sleep(9 * INTERVAL)

    play(scenario)


def test_a_change_without_a_receipt_is_backed_up_at_once_and_only_once(play):
    async def scenario(site):
        async with site.store() as driver:
            await request_backup(driver, site.runtime().wall_ms())
        number = (await site.backups(seconds=6)).number
        await asyncio.sleep(INTERVAL / 2)
        assert site.number() == number

    play(scenario)
