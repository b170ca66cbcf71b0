"""A bookie with packed fences behaves like one with ordinary records, through every procedure on its directories."""

import asyncio
import errno
import itertools
import random
from contextlib import closing, suppress

import pytest

from bookkeeper.bookie.expansion.procedure import expand_storage
from bookkeeper.bookie.file_names import FENCE_MARKER
from bookkeeper.bookie.offline.conversion import convert
from bookkeeper.bookie.offline.unpacking import unpack_fences
from bookkeeper.bookie.storage.engines import DB, INTERLEAVED, SORTED
from bookkeeper.bookie.storage.gc.store_guard import NEAR_IDS
from bookkeeper.bookie.storage.index import fences
from bookkeeper.bookie.storage.index.fences import PackedFences
from bookkeeper.bookie.storage.index_files import format as index_format
from bookkeeper.errors import BookieError
from bookkeeper.metadata.cluster_state.restores import RestoreRecords
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.protocol import messages as m
from bookkeeper.protocol import v3
from bookkeeper.runtime import steps
from tests.mutations.searches import Seeds
from tests.simulator.faults.data_loss import FORMAT
from tests.simulator.runner import run_seed
from tests.simulator.workloads.planned_faults import PACKING
from tests.simulator.workloads.simulation import Died
from tests.simulator.world.disk import MachineCrashed
from tests.support.bookie import DIGEST, KEY, PASSWORD, RawClient, add, fence, read
from tests.support.scale import scaled

from .scenario import Scenario

ENGINES = pytest.mark.parametrize("engine", [DB, SORTED, pytest.param(INTERLEAVED, marks=pytest.mark.long)])
COUNT, LAST = 8, 4
MARKER = f"/journal/current/{FENCE_MARKER}"


class Joined(Scenario):
    """A bookie that joins a cluster with `COUNT` closed ledgers of another bookie."""

    def __init__(self, engine, threshold=1, seed=1, **settings):
        super().__init__(seed)
        settings = {"ledgerStorageClass": engine, "packedFencesThreshold": threshold, "gcWaitTime": 5000} | settings
        self.create_cluster(1, {"ledgerDirectories": "/a,/b"} | settings, checked=False)
        self.machine = self.cluster.machine("b1")

    def play(self, script):
        async def main():
            self.driver = self.cluster.tool_driver(self.cluster.client_runtime("c"))
            await self.on("c", self.driver.open())
            self.empty_store = self.cluster.snapshot_metadata()
            self.ids = [await self.on("c", self._create()) for _ in range(COUNT)]
            self.cluster.format_bookie("b1")
            await self.restart()
            return await script(self)

        return self.execute(main)

    async def _create(self):
        ledger_id = await self.driver.ids.allocate()
        metadata = LedgerMetadata(ledger_id, 1, 1, 1, {0: ("other:3181",)}, password=PASSWORD)
        if ledger_id % 3 == 0:  # such a record has no outline
            metadata = metadata.with_ensemble(2, ("third:3181",))
        await self.driver.ledgers.create(ledger_id, metadata.close(LAST, 100))
        return ledger_id

    @property
    def storage(self):
        return self.cluster.bookies["b1"].storage

    @property
    def packed(self):
        return sum(map(len, self.storage.packed_fences()))

    async def restart(self):
        self.machine.power_off()
        assert await self.cluster.start_bookie("b1")

    async def offline(self, command):
        """Stop the bookie, and call `command(runtime, config)` on its machine."""

        async def run():
            result = command(self.cluster.client_runtime("b1"), self.cluster.config("b1"))
            return await result if asyncio.iscoroutine(result) else result

        if self.cluster.is_up("b1"):
            await self.cluster.stop_bookie("b1")
        return await self.on("b1", run())

    async def ask(self, *requests):
        async def exchange():
            reader = asyncio.StreamReader()
            network = self.cluster.client_runtime("c").network
            transport, _ = await network.connect("b1", 3181, lambda: asyncio.StreamReaderProtocol(reader), timeout=5)
            with closing(transport):
                client = RawClient(reader, transport)
                return [await client.v3(request) for request in requests]

        return await self.on("c", exchange())

    async def check_fenced(self):
        """Check the fences without a request that would unpack them."""
        for i in self.ids:
            assert (self.storage.is_fenced(i), self.storage.closed_at(i)) == (True, LAST)
            assert self.storage.master_key(i) == KEY
        responses = await self.ask(*(add(i, LAST + 1, master_key=b"x" * 20) for i in self.ids))
        assert {response.status for response in responses} == {m.Status.EUA}


def random_request(rng, ledger_id):
    entry_id, key = rng.randrange(LAST + 3), rng.choice((KEY, b"x" * 20))
    return rng.choice(
        (
            add(ledger_id, entry_id, master_key=key),
            add(ledger_id, entry_id, master_key=key, flags=m.Flags.RECOVERY_ADD),
            read(ledger_id, entry_id),
            read(ledger_id, -1),
            read(ledger_id, -1, previous_lac=entry_id - 1, timeout_ms=50),
            fence(ledger_id, rng.choice((-1, entry_id)), key),
            m.ReadLacRequest(ledger_id),
            m.WriteLacRequest(ledger_id, entry_id, key, DIGEST.package_lac(ledger_id, entry_id)),
            m.ForceLedgerRequest(ledger_id),
            m.GetListOfEntriesRequest(ledger_id),
        )
    )


@ENGINES
@pytest.mark.parametrize("seed", range(scaled(2, 20)))
def test_responses_equal_those_for_ordinary_records(engine, seed):
    """PI-11, BI-24."""

    async def script(s):
        rng, responses, packed = random.Random(seed), [], s.packed
        for number in range(6):
            if number == 4:
                await s.on("c", s.driver.ledgers.remove(s.ids[-1]))
                await s.until(lambda: not s.storage.ledger_exists(s.ids[-1]), 200)
                await asyncio.sleep(3)  # for a checkpoint
                responses += await s.ask(add(s.ids[-1], 0))
            responses += await s.ask(*(random_request(rng, rng.choice(s.ids[: number + 3])) for _ in range(25)))
            await asyncio.sleep(rng.choice((0, 2)))
            await s.restart()
        for response in responses:
            if isinstance(response, m.ReadResponse):
                response.lac_update_timestamp = None
        return packed, list(map(v3.encode_response, responses))

    packed, ordinary = (Joined(engine, threshold, seed).play(script) for threshold in (1, 0))
    assert (packed[0], ordinary[0]) == (COUNT, 0)
    assert packed[1] == ordinary[1]


@pytest.mark.parametrize(("threshold", "packed"), [(COUNT, COUNT), (COUNT + 1, 0)])
def test_fences_are_packed_from_the_threshold_on(threshold, packed):
    async def script(s):
        await s.restart()
        await s.check_fenced()
        assert (s.packed, s.storage.ledger_count()) == (packed, COUNT - packed)
        assert (MARKER in s.machine.disk.names) == bool(packed)
        assert (await s.ask(add(s.ids[0], LAST + 1)))[0].status == m.Status.EFENCED

    Joined(DB, threshold).play(script)


def damage_a_block(runtime, config):
    name = "ledgers" if config.ledgerStorageClass == DB else "index-catalog"
    with closing(runtime.open_key_value(f"/a/current/{name}")) as store:
        key, value = next(store.iterate(fences.block_key(0), b"\x80"))
        batch = store.batch()
        batch.put(key, value[:10] + bytes([value[10] ^ 1]) + value[11:])
        store.write(batch, sync=True)


def delete_the_database(runtime, config):
    runtime.files.remove_tree(f"/a/current/{'ledgers' if config.ledgerStorageClass == DB else 'index-catalog'}")
    runtime.files.fsync_dir("/a/current")


def unpack(runtime, config, **options):
    return unpack_fences(runtime, config, lambda _: None, **options)


@ENGINES
@pytest.mark.parametrize("damage", [damage_a_block, delete_the_database])
def test_lost_fences_are_restored_from_the_store(engine, damage):
    """BI-22, BI-24."""

    async def script(s):
        await s.offline(damage)
        with pytest.raises(BookieError, match="start and stop it once"):
            await s.offline(unpack)
        await s.restart()
        await s.check_fenced()
        assert s.packed == COUNT

    Joined(engine).play(script)


@ENGINES
def test_a_substitute_for_a_failed_disk_gets_the_fences(engine):
    async def script(s):
        s.machine.disk.failed["/a"] = errno.EIO
        await s.restart()
        assert s.cluster.bookies["b1"].substitutes
        await s.check_fenced()
        assert s.packed == COUNT

    Joined(engine, diskFailurePolicy="continue", diskFailureTimeoutSec=3).play(script)


@pytest.mark.parametrize(("engine", "target"), [(DB, SORTED), (SORTED, DB)])
def test_a_conversion_keeps_the_fences_packed(engine, target):
    async def script(s):
        await s.offline(lambda runtime, config: convert(runtime, config, target, lambda _: None))
        s.cluster.overrides["b1"] = {"ledgerStorageClass": target, "packedFencesThreshold": 0}
        await s.restart()
        await s.check_fenced()
        assert s.packed == COUNT

    Joined(engine).play(script)


def test_fences_that_a_conversion_by_java_left_behind_are_restored():
    def convert_like_java(runtime, _config):
        for root, name in itertools.product(("/a", "/b"), ("ledgers", "locations")):
            runtime.open_key_value(f"{root}/current/{name}").close()
            runtime.files.fsync_dir(f"{root}/current")

    async def script(s):
        await s.offline(convert_like_java)
        s.cluster.overrides["b1"] = {"ledgerStorageClass": DB}
        with pytest.raises(BookieError, match="start and stop it once"):
            await s.offline(unpack)
        await s.restart()
        await s.check_fenced()
        assert not [name for name in s.machine.disk.names if "index-catalog" in name]

    Joined(SORTED).play(script)


async def interrupt_until_done(s, command, after_crash):
    await s.cluster.stop_bookie("b1")
    for calls in itertools.count(1, scaled(3, 1)):
        s.machine.disk.faults.crash_after_calls = calls
        with suppress(Died, MachineCrashed):
            await s.offline(command)
            s.machine.disk.faults.crash_after_calls = None
            assert calls > 5
            return
        s.machine.disk.faults.crash_after_calls = None
        s.machine.power_off()
        await after_crash()


@ENGINES
def test_adding_a_disk_moves_the_fences(engine, monkeypatch):
    monkeypatch.setattr("bookkeeper.bookie.expansion.ledgers.BATCH_FENCES", 3)

    async def script(s):
        async def expand(runtime, config):
            driver = s.cluster.tool_driver(runtime)
            await driver.open()
            await expand_storage(runtime, config, driver, s.cluster.bookie_id("b1"), lambda _: None)

        await s.ask(add(s.ids[3], 0, flags=m.Flags.RECOVERY_ADD))
        s.cluster.overrides["b1"] = {"ledgerDirectories": "/a,/b,/c", "packedFencesThreshold": 0}
        await interrupt_until_done(s, expand, lambda: asyncio.sleep(0))
        await s.restart()
        await s.check_fenced()
        packed = COUNT - (engine == DB)  # the record of the moved ledger replaces its packed fence
        assert (s.packed, (await s.ask(read(s.ids[3], 0)))[0].status) == (packed, m.Status.EOK)

    Joined(engine).play(script)


@ENGINES
@pytest.mark.parametrize("index_files", [True, False])
def test_unpacking_can_be_interrupted_at_any_point(engine, index_files):
    async def script(s):
        async def after_crash():
            marked = MARKER in s.machine.disk.names
            await s.restart()
            await s.check_fenced()
            assert marked or not s.packed
            await s.cluster.stop_bookie("b1")

        await interrupt_until_done(s, lambda *where: unpack(*where, index_files=index_files), after_crash)
        s.machine.power_off()
        assert MARKER not in s.machine.disk.names
        headers = [bytes(inode.durable) for name, inode in s.machine.disk.names.items() if name.endswith(".idx")]
        if index_files and engine != DB:
            assert [index_format.decode_header(header).fenced for header in headers] == [True] * COUNT
        else:
            assert not headers
        await s.restart()
        await s.check_fenced()
        assert (s.packed, s.storage.ledgers()) == (0, s.ids)

    Joined(engine).play(script)


def test_after_a_restore_packed_ids_are_kept_and_not_issued_again():
    """MF-9."""

    async def script(s):
        s.cluster.restore_metadata(s.empty_store)
        await asyncio.sleep(100)
        await s.check_fenced()

        async def look():
            records = RestoreRecords(s.driver, await s.driver.admin.instance_id())
            return (await records.bookies.witness("b1:3181")).value.orphans, await s.driver.ids.allocate()

        orphans, next_id = await s.on("c", look())
        assert (orphans, next_id > max(s.ids), s.packed) == (s.ids, True, COUNT)

    Joined(DB).play(script)


def test_a_restore_lists_packed_ids_in_steps(monkeypatch):
    monkeypatch.setattr(steps, "STEP", 2)
    between, at_once = PackedFences.between, [0]

    def counted(self, first, end):
        for ledger_id in between(self, first, end):
            if end - first > NEAR_IDS:
                at_once[-1] += 1
                asyncio.get_running_loop().call_soon(at_once.append, 0)
            yield ledger_id

    async def script(s):
        monkeypatch.setattr(PackedFences, "between", counted)
        s.cluster.restore_metadata(s.empty_store)
        await asyncio.sleep(30)
        assert sum(at_once) >= 2 * COUNT  # to move the id counter, and to find the ledgers at risk
        assert max(at_once) <= COUNT // 2

    Joined(DB).play(script)


def test_the_combined_simulation_packs_fences():
    search = Seeds("combined", production=False, where=lambda run: FORMAT in run.kinds and run.fault_count > 4)
    reports = (run_seed(seed, search.options) for seed in itertools.islice(search.seeds(), 40))
    assert next(report for report in reports if PACKING in report.features).violation is None
