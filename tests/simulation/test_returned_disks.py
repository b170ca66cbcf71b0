"""A bookie substitutes a disk only if that helps, and takes it back without losing what either of the two holds."""

import asyncio
import errno
from contextlib import suppress
from posixpath import dirname

import pytest

from bookkeeper.bookie.host import copying
from bookkeeper.bookie.host.substitutes import stem
from bookkeeper.bookie.offline import contents, relocation
from bookkeeper.bookie.offline.salvage import salvage
from bookkeeper.bookie.repair.validation import ids_only
from bookkeeper.bookie.storage.engines import DB, ENGINES, SORTED
from bookkeeper.bookie.storage.gc.store_guard import StoreGuard
from bookkeeper.config import ServerConfiguration
from bookkeeper.errors import ConfigurationError
from bookkeeper.types import BookieId
from tests.simulator.world.disk import SECTOR, Volume
from tests.support.scale import first_in_gate, scaled
from tests.support.substitutes import substitute_regardless

from .healing import healers, names_in
from .scenario import BOOKIES, play, refused
from .test_losses import listed, operator, problems
from .test_outages import IMPATIENT, disks, outage, recovered, writable, written

B1 = BookieId("b1:3181")
ALONE = {"ensemble": 1, "write": 1, "ack": 1}


def logs(disk, root):
    return [path for path in disk.names if path.startswith(f"{root}/") and path.endswith(".log")]


def with_logs(s):
    return next(root for root in ("/ledgers2", "/ledgers1") if logs(disks(s)[0], root))


def leftovers(disk):
    return [path for path in disk.directories if any(each in path for each in ("substitute", "failure", "incoming"))]


def may_lose(s, *names):
    for name in names:
        s.tap.promises[name].lose(s.tap.promises.values())


async def eventually(condition, seconds=180):
    async with asyncio.timeout(seconds):
        while not condition():
            await asyncio.sleep(0.5)


async def substituted(s, root, name="b1"):
    """Fail a disk, and leave it failed."""
    may_lose(s, name)
    s.cluster.machine(name).disk.failed[root] = errno.EIO
    await eventually(lambda: s.cluster.is_serving(name) and s.cluster.bookies[name].substitutes)


async def taken_back(s, name="b1"):
    cluster = s.cluster
    await eventually(lambda: cluster.is_serving(name) and not cluster.bookies[name].substitutes)


async def held(s, writers, name="b1"):
    storage = s.cluster.bookies[name].storage
    return [len(await s.on(name, storage.held_entries(each.id))) for each in writers]


async def offline(s, command, root):
    """Run a shell command on the machine of the stopped bookie b1."""
    bk = await s.connect("b1")
    config = ServerConfiguration.from_mapping(s.cluster._settings)
    try:
        return await s.on("b1", command(bk.context.runtime, config, s.cluster.driver("b1"), B1, root, lambda _: None))
    finally:
        s.cluster.machine("b1").kill()


@pytest.mark.parametrize("engine", first_in_gate(ENGINES))
@pytest.mark.parametrize("names", [BOOKIES, BOOKIES[:2]], ids=len)
def test_bookies_that_share_a_long_outage_wait_for_their_disks(engine, names):
    async def scenario(s):
        writers = await written(s)
        for name in names:
            s.cluster.machine(name).disk.failed["/ledgers2"] = errno.EROFS
        await asyncio.sleep(300)
        assert not any(map(s.cluster.is_serving, names))
        assert "disk-waiting" in await problems(s)
        for disk in disks(s):
            disk.failed.clear()
        async with asyncio.timeout(60):
            await writable(s)
        assert not any(map(leftovers, disks(s)))
        assert not any(map(s.cluster.in_limbo, BOOKIES))
        await recovered(s, writers)
        await asyncio.sleep(5)
        assert "disk-waiting" not in await problems(s)

    play(scenario, settings=IMPATIENT | {"ledgerStorageClass": engine})


@pytest.mark.parametrize("engine", first_in_gate(ENGINES))
def test_a_disk_is_taken_back_with_the_entries_and_fences_of_its_substitute(engine):
    async def scenario(s):
        writers = await written(s)
        await substituted(s, with_logs(s))
        later = await written(s, ack=3)
        await recovered(s, later[2:])
        disks(s)[0].failed.clear()
        await taken_back(s)
        await eventually(lambda: not leftovers(disks(s)[0]))
        s.cluster.machine("b1").power_off()
        await s.start("b1")
        assert await held(s, writers + later) == [5] * 8
        assert all(s.cluster.bookies["b1"].storage.is_fenced(each.id) for each in later[2:])
        await refused(s, later[3])
        assert s.cluster.bookies["b1"].health().unread == []

    play(scenario, settings=IMPATIENT | {"ledgerStorageClass": engine})


@pytest.mark.parametrize("engine", first_in_gate(ENGINES))
@pytest.mark.parametrize("temporary", [True, False])
def test_substituted_disks_supply_the_entries_that_no_bookie_has(engine, temporary, monkeypatch):
    substitute_regardless(monkeypatch, temporary=temporary)

    async def scenario(s):
        writers = await written(s)
        may_lose(s, *BOOKIES)
        await s.append(writers[2])  # only in the journals
        await s.append(writers[3])
        root = with_logs(s)
        before = logs(disks(s)[0], root)
        await outage(s, [root], 20)
        assert all(s.cluster.bookies[name].substitutes and s.cluster.in_limbo(name) for name in BOOKIES)
        await recovered(s, writers if engine == DB else writers[:2])
        await asyncio.sleep(100)
        for name in BOOKIES:
            counts = await held(s, writers, name)
            assert counts == [5, 5, 6, 6] if engine == DB else counts[:2] == [5, 5]
            assert s.cluster.in_limbo(name) == (engine != DB)
            assert bool(s.cluster.bookies[name].substitutes) != temporary
            assert s.cluster.bookies[name].health().unread == ([] if temporary and engine == DB else [root])
        assert temporary or logs(disks(s)[0], root) == before

    play(scenario, settings=IMPATIENT | {"ledgerStorageClass": engine})


@pytest.mark.parametrize("damage", ["none", "lost log", "flipped bit", "rolled back", "lost index", "second loss"])
def test_an_open_ledger_leaves_limbo_only_if_its_former_disk_lacks_nothing(damage, monkeypatch):
    substitute_regardless(monkeypatch)

    async def scenario(s):
        (disk,) = disks(s)
        (writer,) = (each for each in (await written(s, **ALONE))[2:] if each.id % 2)
        snapshot = disk.snapshot(["/ledgers2"])
        await s.append(writer, 2)
        await asyncio.sleep(7)
        may_lose(s, "b1")

        def harm():
            s.cluster.machine("b1").kill()
            path = logs(disk, "/ledgers2")[-1]
            if damage == "lost log":
                disk.lose_file(path)
            elif damage == "flipped bit":
                disk.flip_bit(path, disk.names[path].seen.rindex(b"\6\6\6"))
            elif damage == "rolled back":
                disk.roll_back(snapshot)
            elif damage == "lost index":
                del disk.stores["/ledgers2/current/locations"]
            elif damage == "second loss":
                disk.lose_file("/journal/current/LABEL")

        await outage(s, ["/ledgers2"], 10, harm)
        assert await s.cluster.start_bookie("b1")
        await taken_back(s)
        await asyncio.sleep(20)
        assert s.cluster.bookies["b1"].storage.is_limbo(writer.id) == (damage != "none")
        if damage == "none":
            await recovered(s, [writer])

    play(scenario, bookies=1, settings=IMPATIENT)


@pytest.mark.parametrize("engine", first_in_gate([DB, SORTED]))
def test_a_power_loss_at_any_step_of_the_return_loses_no_entry(engine, monkeypatch):
    substitute_regardless(monkeypatch)

    def crash_after(calls):
        async def scenario(s):
            writers = await written(s, **ALONE)
            await recovered(s, writers)
            await substituted(s, with_logs(s))
            writers += (await written(s, **ALONE))[:2]
            (disk,) = disks(s)
            disk.failed.clear()
            disk.faults.crash_after_calls = calls
            await eventually(lambda: not s.cluster.is_up("b1") or (s.cluster.is_serving("b1") and not leftovers(disk)))
            finished = s.cluster.is_up("b1")
            s.cluster.machine("b1").power_off()
            await s.start("b1")
            await taken_back(s)
            await asyncio.sleep(30)
            await recovered(s, writers)
            assert not leftovers(disk)
            return finished

        return play(scenario, bookies=1, seed=calls, settings=IMPATIENT | {"ledgerStorageClass": engine})

    assert any(crash_after(calls) for calls in range(5, 5000, scaled(41, 1)))


@pytest.mark.parametrize(("ack", "marked", "serves"), [(2, BOOKIES, True), (1, BOOKIES, False), (1, ["b2"], True)])
def test_marks_delay_a_substitute_only_if_the_peers_together_may_lack_an_entry(ack, marked, serves):
    async def scenario(s):
        writers = await written(s, ack=ack)
        await recovered(s, writers)
        await s.connect("o")
        marks = s.cluster.driver("o").underreplication
        await s.on("o", marks.disable())
        for writer in writers:
            await s.on("o", marks.mark(writer.id, [BookieId(f"{name}:3181") for name in marked]))
        may_lose(s, "b1")
        disks(s)[0].failed["/ledgers2"] = errno.EIO
        await asyncio.sleep(60)
        assert s.cluster.is_serving("b1") == serves
        disks(s)[0].failed.clear()
        await taken_back(s)

    play(scenario, settings=IMPATIENT)


def test_a_disk_that_keeps_failing_is_not_taken_back():
    async def scenario(s):
        await written(s)
        await substituted(s, "/ledgers2")
        bookie, failed = s.cluster.bookies["b1"], disks(s)[0].failed
        for _ in range(10):
            failed.clear()
            await asyncio.sleep(10)
            failed["/ledgers2"] = errno.EIO
            await asyncio.sleep(35)
        assert (s.cluster.bookies["b1"], bookie.serving) == (bookie, True)

    play(scenario, settings=IMPATIENT)


def test_a_disk_that_the_operator_has_removed_is_left_alone():
    async def scenario(s):
        await written(s)
        await substituted(s, "/ledgers2")
        await s.cluster.stop_bookie("b1")
        await offline(s, relocation.remove_disk, "/ledgers2")
        disks(s)[0].failed.clear()
        before = logs(disks(s)[0], "/ledgers2")
        await s.start("b1")
        await asyncio.sleep(200)
        assert s.cluster.bookies["b1"].substitutes
        assert logs(disks(s)[0], "/ledgers2") == before

    play(scenario, settings=IMPATIENT)


@pytest.mark.parametrize("engine", first_in_gate([DB, SORTED]))
def test_old_files_block_losses_until_all_of_them_are_read(engine, monkeypatch):
    substitute_regardless(monkeypatch, temporary=False)

    async def scenario(s):
        writers, root, (disk,) = await written(s, **ALONE), with_logs(s), disks(s)
        await substituted(s, root)
        await s.cluster.stop_bookie("b1")
        disk.failed.clear()
        await offline(s, relocation.restore_disk, root)  # the command is interrupted before its salvage
        disk.failed[f"{root}/before-failure-1"] = errno.EIO
        assert await s.cluster.start_bookie("b1")
        await asyncio.sleep(20)
        losses = await listed(s, await operator(s))
        assert losses
        assert all(f"the disk {root} of b1:3181 may hold entries" in loss.obstacles[0] for loss in losses)
        assert {"old-files", "entries-lost"} <= await problems(s)
        assert not any(loss.obstacles for loss in await listed(s, await operator(s, f"{B1}:{root}")))
        disk.failed.clear()
        await asyncio.sleep(60)
        await recovered(s, writers[:2])
        if engine != DB:  # nothing tells the open ledgers' entries from those of an earlier ledger with their id
            assert s.cluster.bookies["b1"].health().unread == [root]
            await s.cluster.stop_bookie("b1")
            assert (await offline(s, salvage, root)).remaining == []
            assert await s.cluster.start_bookie("b1")
        assert await held(s, writers) == [5] * 4
        assert (s.cluster.bookies["b1"].health().unread, leftovers(disk)) == ([], [])

    play(scenario, bookies=1, settings=IMPATIENT | {"ledgerStorageClass": engine})


@pytest.mark.parametrize("reason", ["none", "marked", "peer down", "store rolled back"])
def test_an_old_copy_that_was_moved_elsewhere_stays_while_it_may_be_needed(reason, monkeypatch):
    async def scenario(s):
        await s.cluster.stop_bookie("b4")
        (writer,) = (each for each in (await written(s))[:2] if each.id % 2)
        await s.start("b4")
        s.cluster.machine("b1").kill()
        (healer,) = await healers(s, "h")
        await eventually(lambda: "b1" not in names_in(s, writer))
        await asyncio.sleep(10)
        healer.crash()
        await s.connect("o")
        may_lose(s, "b1")
        disks(s)[0].failed["/ledgers2"] = errno.EIO
        if reason == "store rolled back":
            monkeypatch.setattr(StoreGuard, "allows_deletion", never)
        assert await s.cluster.start_bookie("b1")
        await eventually(lambda: not s.cluster.in_limbo("b1"))
        if reason == "marked":
            await s.on("o", s.cluster.driver("o").underreplication.disable())
            await s.on("o", s.cluster.driver("o").underreplication.mark(writer.id, [BookieId("b9:3181")]))
        if reason == "peer down":
            s.cluster.machine("b4").kill()
            await asyncio.sleep(30)
        disks(s)[0].failed.clear()
        await taken_back(s)
        await asyncio.sleep(60)
        assert bool(logs(disks(s)[0], "/ledgers2/before-failure-1")) == (reason != "none")

    async def never(_):
        return False

    play(scenario, bookies=4, settings=IMPATIENT)


SMALL = IMPATIENT | {"logSizeLimit": 200_000, "dbStorage_reservedSpaceMb": 0}
SIZE = 16 << 20


async def filled(s, share, copies):
    """Fill both ledger disks of each bookie to `share` with closed ledgers. Returns their ids."""
    for name, disk in zip(s.cluster.names, disks(s), strict=True):
        await s.cluster.stop_bookie(name)
        disk.volumes.update({root: Volume(SIZE) for root in ("/ledgers1", "/ledgers2")})
        await s.start(name)
    bk, ledger_ids = await s.connect("w"), []

    async def write():
        async with bk.create_ledger(ensemble_size=copies, write_quorum=copies, ack_quorum=copies) as writer:
            await writer.append_many([bytes(20_000)] * 10)
        return writer.id

    for _ in range(int(2 * share * SIZE / 200_000)):
        ledger_ids.append(await s.on("w", write()))
        await asyncio.sleep(1)
    return ledger_ids


@pytest.mark.parametrize("engine", first_in_gate([DB, SORTED]))
@pytest.mark.parametrize("share", [0.3, 0.6])
def test_a_disk_is_substituted_only_if_its_data_fits(engine, share):
    async def scenario(s):
        await filled(s, share, 3)
        may_lose(s, "b1")
        disks(s)[0].failed["/ledgers2"] = errno.EIO
        await asyncio.sleep(60)
        assert s.cluster.is_serving("b1") == (share < 0.5) == ("disk-waiting" not in await problems(s))
        disks(s)[0].failed.clear()
        await taken_back(s)
        await eventually(lambda: not leftovers(disks(s)[0]))
        await writable(s)

    play(scenario, settings=SMALL | {"ledgerStorageClass": engine})


@pytest.mark.parametrize("engine", first_in_gate([DB, SORTED]))
@pytest.mark.parametrize("share", [0.6, 0.85])
@pytest.mark.parametrize("by", ["itself", "command"])
def test_the_only_copies_return_without_space_for_a_second_copy(engine, share, by, monkeypatch):
    substitute_regardless(monkeypatch, temporary=by == "itself")

    async def scenario(s):
        ledger_ids, (disk,) = await filled(s, share, 1), disks(s)
        await substituted(s, "/ledgers2")
        disk.failed.clear()
        if by == "command":
            await eventually(
                lambda: disk.free_bytes("/ledgers1") < SIZE / 10
            )  # it copies until that disk is almost full
            await s.cluster.stop_bookie("b1")
            monkeypatch.undo()
            with suppress(ConfigurationError):  # if the substitute does not fit yet, the bookie finishes the work
                await offline(s, relocation.restore_disk, "/ledgers2")
                await offline(s, salvage, "/ledgers2")
            assert await s.cluster.start_bookie("b1")
        await taken_back(s)
        await eventually(lambda: not leftovers(disk) and not s.cluster.in_limbo("b1"))
        storage = s.cluster.bookies["b1"].storage
        assert [len(await s.on("b1", storage.list_entries(each))) for each in ledger_ids] == [10] * len(ledger_ids)
        await writable(s)

    play(scenario, bookies=1, settings=SMALL | {"ledgerStorageClass": engine})


@pytest.mark.parametrize("by", ["the bookie", "disks remove", "bookieformat"])
def test_an_operators_folder_is_kept_although_its_name_resembles_that_of_old_files(by):
    """SEC-37."""
    folders = ["incoming", "incoming-from-old-host/current", "before-failure-notes", "before-failure-1.bak"]
    folders += ["substitute-spare/current", f"{stem('/ledgers2')}1.bak"]
    paths = [f"/ledgers1/{folder}/notes" for folder in folders]

    async def scenario(s):
        files = s.cluster.bookies["b1"]._runtime.files
        for path in (*paths, unfinished := "/ledgers1/incoming-0123abcd.tmp/VERSION.part"):
            files.makedirs(dirname(path))
            files.write_atomically(path, b"")
        await s.cluster.stop_bookie("b1")
        if by == "the bookie":
            assert await s.cluster.start_bookie("b1")
            await eventually(lambda: unfinished not in disks(s)[0].names)
            await asyncio.sleep(60)
        elif by == "disks remove":
            await offline(s, relocation.remove_disk, "/ledgers2")
        else:
            may_lose(s, "b1")
            contents.empty((await s.connect("b1")).context.runtime.files, ["/ledgers1"])
        assert [path for path in paths if path not in disks(s)[0].names] == []

    play(scenario, settings=IMPATIENT)


def break_a_log(s, root, place):
    """Give the largest entry log below `root` a bad sector, at a share of its length."""
    disk = disks(s)[0]
    inode = max((disk.names[path] for path in logs(disk, root)), key=lambda each: len(each.seen))
    inode.bad.add(int(place * len(inode.seen)) // SECTOR)


@pytest.mark.parametrize("engine", first_in_gate(ENGINES))
@pytest.mark.parametrize("place", [0, 0.6], ids=["header", "entries"])
@pytest.mark.parametrize("disk", ["returned", "new"])
def test_a_bad_sector_in_a_substitute_does_not_prevent_its_move(engine, place, disk):
    async def scenario(s):
        await written(s)
        await substituted(s, root := with_logs(s))
        substitute, machine = s.cluster.bookies["b1"].substitutes[root], s.cluster.machine("b1")
        for _ in range(10):  # some engines choose a directory for each log
            writers = await written(s, ack=3)
            await s.cluster.stop_bookie("b1")
            if logs(machine.disk, substitute):
                break
            await s.start("b1")
        break_a_log(s, substitute, place)
        machine.disk.failed.clear()
        if disk == "new":
            for path in [path for path in machine.disk.names if path.startswith(f"{root}/")]:
                machine.disk.lose_file(path)
            with pytest.raises(ConfigurationError, match="bad sector: start the bookie"):
                await offline(s, relocation.restore_disk, root)
        assert await s.cluster.start_bookie("b1")
        await taken_back(s)
        storage = s.cluster.bookies["b1"].storage
        for writer in writers:
            assert not (await s.on("b1", storage.examine(writer.id, 0, 5, ids_only))).damage
        assert await held(s, writers) == [5] * 4

    play(scenario, settings=IMPATIENT | {"ledgerStorageClass": engine})


def test_a_disk_with_a_bad_sector_is_not_copied():
    async def scenario(s):
        writers = await written(s)
        await s.cluster.stop_bookie("b1")
        break_a_log(s, root := with_logs(s), 0.6)
        with pytest.raises(ConfigurationError, match="bad sector, so nothing was changed: unmount"):
            await offline(s, relocation.remove_disk, root)
        assert not leftovers(disks(s)[0])
        assert await s.cluster.start_bookie("b1")
        assert await held(s, writers) == [5] * 4

    play(scenario, settings=IMPATIENT)


def test_a_finished_copy_outlives_a_bad_sector_in_its_originals_header():
    """The header's block also has entries, of which that copy is then the only one."""

    async def scenario(s):
        await substituted(s, "/ledgers2")
        await written(s, ack=3)
        substitute, machine = s.cluster.bookies["b1"].substitutes["/ledgers2"], s.cluster.machine("b1")
        await s.cluster.stop_bookie("b1")
        machine.disk.failed.clear()
        files = s.cluster.client_runtime("b1").files
        (name,) = copying.begin_copy(files, substitute, "/ledgers2")
        copying.copy_ahead(files, substitute, "/ledgers2", name)
        break_a_log(s, substitute, 0)
        machine.kill()
        assert await offline(s, relocation.restore_disk, "/ledgers2")
        await s.start("b1")  # which checks every acknowledged entry

    play(scenario, settings=IMPATIENT)
