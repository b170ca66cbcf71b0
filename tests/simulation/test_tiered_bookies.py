"""Bookies evict uploaded ledgers, and serve them from the bucket (spec tiering TI-2 to TI-5)."""

import asyncio
from dataclasses import replace

import pytest

from bookkeeper.bookie.file_names import TIER_BAR, TIER_MARKER
from bookkeeper.bookie.host import identity
from bookkeeper.bookie.storage.engines import DB, SORTED
from bookkeeper.bookie.storage.gc.store_guard import StoreGuard
from bookkeeper.bookie.tier import link
from bookkeeper.bookie.tier.eviction import Evictor
from bookkeeper.bucket import keys
from bookkeeper.bucket.head import HEAD_FORMAT
from bookkeeper.errors import UnsafeOperationError
from bookkeeper.metadata.cluster_state.restores import Hold, RestoreRecords
from bookkeeper.metadata.cluster_state.tier_config import Ownership
from bookkeeper.metadata.cluster_state.tier_record import UploadState, tier_record
from bookkeeper.metadata.stores.records.store import Table
from bookkeeper.protocol import messages as m
from bookkeeper.protocol.availability import decode_availability
from bookkeeper.protocol.checked_entries import split_entries
from bookkeeper.protocol.entry import entry_id_of
from bookkeeper.protocol.messages import Status
from bookkeeper.protocol.stripe import Stripe
from tests.simulator.workloads.streams.base import namespace_on
from tests.support.bookie import add, fence, read

from .healing import until
from .tiered import CONTENTS, KEEPING, URL, Tiered

SEVERAL_ROUNDS = 8.0


def batch(ledger_id, first, count=0, size=1 << 20, **more):
    return m.BatchReadRequest(ledger_id, first, 1, count, size, **more)


def ids_in(response):
    return [entry_id_of(each) for each in split_entries(bytes(response.body), 1000)]


async def listed(s, bookie, ledger_id):
    (response,) = await s.ask(bookie, m.GetListOfEntriesRequest(ledger_id))
    return list(decode_availability(response.availability))


# --- reads ---


@pytest.mark.parametrize("version", [2, 3])
@pytest.mark.parametrize("quorums", [(3, 3, 2), (3, 2, 2)])
def test_a_client_reads_an_evicted_ledger(quorums, version):
    async def script(s):
        assert await s.read_all(await s.evicted(quorums=quorums)) == CONTENTS
        readers = sum(bool(each.stats.tier.reads.succeeded) for each in s.cluster.bookies.values())
        assert readers == (1 if quorums[1] == 3 else 2)

    Tiered(useV2WireProtocol=version == 2).play(script)


def test_ti_3_any_bookie_serves_every_kind_of_read_and_denies_only_what_never_existed():
    async def script(s):
        ledger_id = await s.evicted(quorums=(2, 2, 2))
        for name in s.cluster.names:
            single, last, lac, run, one, striped = await s.ask(
                name,
                read(ledger_id, 57),
                read(ledger_id, -1),
                m.ReadLacRequest(ledger_id),
                batch(ledger_id, 3, 5),
                batch(ledger_id, 3, size=1),
                batch(ledger_id, 1, 3, stripe=Stripe(3, (1, 2))),
            )
            assert [entry_id_of(each) for each in (single.entry, last.entry, lac.last_entry)] == [57, 99, 99]
            assert (ids_in(run), ids_in(one), ids_in(striped)) == ([3, 4, 5, 6, 7], [3], [1, 2, 4])
            assert await listed(s, name, ledger_id) == list(range(100))
            assert await s.status(name, read(ledger_id, 100)) in (Status.ENOENTRY, Status.ENOLEDGER)
            assert await s.status(name, read(ledger_id + 1, 0)) is Status.ENOLEDGER
            assert await s.status(name, m.ReadLacRequest(ledger_id + 1)) is Status.ENOENTRY

    Tiered().play(script)


@pytest.mark.parametrize("fault", ["is_down", "is_silent"])
def test_ti_4_an_outage_refuses_only_the_reads_that_need_the_bucket(fault):
    async def script(s):
        ledger_id = await s.evicted()
        setattr(s.bucket.faults, fault, True)
        assert await s.status("b1", read(ledger_id, 0)) is Status.ETOOMANYREQUESTS
        assert await s.status("b1", batch(ledger_id, 0)) is Status.ETOOMANYREQUESTS
        assert await listed(s, "b1", ledger_id) == list(range(100))
        key = s.cluster.bookies["b1"].storage.master_key(ledger_id)
        assert await s.status("b1", fence(ledger_id, 5, key)) is Status.EUNKNOWNLEDGERSTATE
        assert await s.read_all(await s.write()) == CONTENTS

        await s.cluster.stop_bookie("b2")
        assert not s.cluster.bookies["b2"].hangs
        setattr(s.bucket.faults, fault, False)
        await s.eventually(lambda: s.serves("b1", read(ledger_id, 0)))

    Tiered().play(script)


def test_ti_4_cold_reads_hold_back_no_request_on_their_connection():
    async def script(s):
        cold = await s.evicted()
        s.bucket.faults.is_silent = True
        local = await s.write()
        requests = [*(read(cold, each % 100) for each in range(300)), read(local, 0)]
        first = await s.first_response("b1", requests)
        assert (first.ledger_id, first.status) == (local, Status.EOK)

    Tiered(settings={"maxReadsInProgressLimit": 100}).play(script)


def test_ti_5_a_damaged_block_gives_eio_and_is_reported_while_the_others_are_served():
    async def script(s):
        ledger_id = await s.evicted()
        s.healer.crash()
        s.corrupt(s.keys_of(ledger_id)[0])
        statuses = [each.status for each in await s.ask("b1", *(read(ledger_id, each) for each in range(100)))]
        assert (statuses[0], statuses[-1], set(statuses)) == (Status.EIO, Status.EOK, {Status.EIO, Status.EOK})
        assert tier_record(await s.record(ledger_id)).state is UploadState.DAMAGED
        assert await listed(s, "b1", ledger_id) == []

    Tiered().play(script)


def test_the_entries_of_a_ledger_with_corrupt_metadata_are_listed():
    async def script(s):
        ledger_id = await s.write()

        def corrupt(tx):
            (key,) = s.cluster.store.records(Table.LEDGERS)
            tx.put(Table.LEDGERS, key, b"garbage")

        s.cluster.store.transact(corrupt)
        assert await listed(s, "b1", ledger_id) == list(range(100))

    Tiered(tuning=KEEPING).play(script)


def test_ti_4_a_stream_reader_waits_for_the_bucket():
    async def script(s):
        namespace = await namespace_on(s, "w")
        await s.on("w", write(namespace))
        ledger_id = await s.write() - 1
        await s.eventually(lambda: s.is_tiered(ledger_id))
        await until(lambda: not s.holders(ledger_id))
        s.bucket.faults.failure = 0.8
        reading = s.begin("w", read_stream(namespace))
        await asyncio.sleep(SEVERAL_ROUNDS)
        s.bucket.faults.failure = 0.0
        assert await s.wait(reading) == CONTENTS

    async def write(namespace):
        writer = await namespace.open_writer("events", create=True)
        for data in CONTENTS:
            await writer.append(data)
        await writer.close()

    async def read_stream(namespace):
        async with namespace.open_reader("events", tail=False, skip_lost=True) as reader:
            return [record.payload async for record in reader]

    Tiered().play(script)


# --- evictions ---


@pytest.mark.parametrize("engine", [DB, SORTED])
def test_ti_2_the_fence_and_the_end_outlast_a_crash_and_a_recovery_add_is_stored(engine):
    async def script(s):
        ledger_id = await s.evicted()
        key = s.cluster.bookies["b1"].storage.master_key(ledger_id)
        await s.retain(ledger_id, pinned=True)
        assert await s.status("b2", add(ledger_id, 7, master_key=key, flags=m.Flags.RECOVERY_ADD)) is Status.EOK
        await asyncio.sleep(SEVERAL_ROUNDS)
        for name in "b1", "b2":
            s.cluster.machine(name).power_off()
            assert await s.cluster.start_bookie(name)
            assert s.cluster.bookies[name].storage.closed_at(ledger_id) == 99
            assert await s.status(name, add(ledger_id, 100, master_key=key)) is Status.EFENCED
        assert 7 in await listed(s, "b2", ledger_id)

    Tiered(settings={"ledgerStorageClass": engine}).play(script)


async def pin(s, ledger_id, _monkeypatch):
    await s.retain(ledger_id, pinned=True)


async def lose_a_part(s, ledger_id, _monkeypatch):
    del s.bucket.objects[s.keys_of(ledger_id)[0]]


async def run_an_older_member(s, _ledger_id, monkeypatch):
    await s.cluster.stop_bookie("b3")
    monkeypatch.setattr(identity, "TIERING", "other")
    await s.cluster.start_bookie("b3")


async def let_a_copy_write_head(s, _ledger_id, _monkeypatch):
    stored = s.bucket.objects[keys.HEAD]
    head = replace(HEAD_FORMAT.decode(stored.data, keys.HEAD), nonce="of a copy")
    s.bucket.write("copy", keys.HEAD, HEAD_FORMAT.encode(head), stored.version)


async def lose_the_ownership(s, _ledger_id, _monkeypatch):
    await s.configure(ownership=Ownership.LOST)


async def hold_collection(s, _ledger_id, _monkeypatch):
    records = RestoreRecords(s.driver, await s.do(s.driver.admin.instance_id()))
    await s.do(records.suspend_gc(Hold("restored", 1)))


async def lack_the_marker(s, _ledger_id, monkeypatch):
    monkeypatch.setattr(link, "write_marker", lambda _, directories, __: dict.fromkeys(directories.all, OSError()))
    await s.configure(tuning=replace(KEEPING, sweep_seconds=1e6))  # so that the marker must change


async def suspect_a_restore(s, _ledger_id, monkeypatch):
    monkeypatch.setattr(StoreGuard, "keeps", lambda *_: True)


@pytest.mark.parametrize(
    "hinder",
    [
        pin,
        lose_a_part,
        run_an_older_member,
        let_a_copy_write_head,
        lose_the_ownership,
        hold_collection,
        lack_the_marker,
        suspect_a_restore,
    ],
)
def test_ti_2_nothing_is_evicted_while_a_condition_fails(hinder, monkeypatch):
    async def script(s):
        ledger_id = await s.uploaded()
        s.healer.crash()
        await hinder(s, ledger_id, monkeypatch)
        await s.retain(ledger_id, evict_ms=0, pinned=hinder is pin)
        await asyncio.sleep(SEVERAL_ROUNDS)
        assert s.holders(ledger_id) == s.cluster.names

    Tiered(tuning=KEEPING).play(script)


def test_ti_2_a_pin_just_before_the_fresh_read_keeps_the_ledger(monkeypatch):
    pinned = asyncio.Event()
    fencing = []
    make_durable = Evictor._make_fences_durable

    async def pause(self, candidates):
        fencing.append(self)
        await pinned.wait()
        await make_durable(self, candidates)

    async def script(s):
        ledger_id = await s.uploaded(quorums=(1, 1, 1))
        await until(lambda: fencing)
        await s.retain(ledger_id, pinned=True)
        pinned.set()
        await asyncio.sleep(SEVERAL_ROUNDS)
        assert s.holders(ledger_id) == ["b1"]

    monkeypatch.setattr(Evictor, "_make_fences_durable", pause)
    Tiered(1).play(script)


def test_ti_2_an_entry_that_arrives_after_the_fresh_read_keeps_the_ledger(monkeypatch):
    copied = asyncio.Event()
    deciding = []
    allows = Evictor._guard_allows

    async def pause(self):
        deciding.append(self)
        await copied.wait()
        return await allows(self)

    async def script(s):
        ledger_id = await s.uploaded(quorums=(1, 1, 1))
        await until(lambda: deciding)
        await s.retain(ledger_id, pinned=True)
        key = s.cluster.bookies["b1"].storage.master_key(ledger_id)
        assert await s.status("b1", add(ledger_id, 7, master_key=key, flags=m.Flags.RECOVERY_ADD)) is Status.EOK
        copied.set()
        await asyncio.sleep(SEVERAL_ROUNDS)
        assert s.holders(ledger_id) == ["b1"]

    monkeypatch.setattr(Evictor, "_guard_allows", pause)
    Tiered(1).play(script)


def test_ti_2_the_fence_is_durable_before_the_entries_are_dropped(monkeypatch):
    async def power_off(self, _candidates):
        self._runtime.incarnation.machine.power_off()
        return []

    async def script(s):
        ledger_id = await s.uploaded(quorums=(1, 1, 1))
        await until(lambda: not s.cluster.is_up("b1"))
        s.bucket.faults.is_down = True  # so that no further eviction begins
        assert await s.cluster.start_bookie("b1")
        assert s.cluster.bookies["b1"].storage.closed_at(ledger_id) == 99

    monkeypatch.setattr(Evictor, "_decide_and_drop", power_off)
    Tiered(1).play(script)


def test_a_list_omits_the_entries_that_an_eviction_in_progress_drops(monkeypatch):
    pinned = asyncio.Event()
    deciding = []
    allows = Evictor._guard_allows

    async def pause(self):
        deciding.append(self)
        await pinned.wait()
        return await allows(self)

    async def script(s):
        ledger_id = await s.uploaded(quorums=(1, 1, 1))
        await until(lambda: deciding)
        await s.retain(ledger_id, pinned=True)
        asyncio.get_running_loop().call_later(1.0, pinned.set)
        assert await listed(s, "b1", ledger_id) == []

    monkeypatch.setattr(Evictor, "_guard_allows", pause)
    Tiered(1).play(script)


@pytest.mark.parametrize("engine", [DB, SORTED])
@pytest.mark.parametrize("restarts", [False, True])
def test_ti_10_no_file_has_a_deleted_ledgers_entries_after_a_period(engine, restarts):
    """The deleted ledger is too small a part of its entry log for any compaction."""
    secret, period = b"to be erased", 30

    def files_with_secret(s):
        disks = (s.cluster.machine(name).disk for name in s.cluster.names)
        return [path for disk in disks for path, inode in disk.names.items() if secret in inode.seen]

    async def write_secret(s):
        async with await s.bk.create_ledger(ensemble_size=3, write_quorum=3, ack_quorum=3) as writer:
            await writer.append(secret)
        return writer.id

    async def script(s):
        kept = [await s.write()]
        deleted = await s.do(write_secret(s))
        kept.append(await s.write())
        for name in s.cluster.names:
            await s.on(name, s.cluster.bookies[name].storage.flush())
        assert {path.rpartition(".")[2] for path in files_with_secret(s)} == {"txn", "log"}
        await s.do(s.bk.delete_ledger(deleted))
        for name in s.cluster.names * 2 if restarts else ():
            await asyncio.sleep(period / 5)
            await s.cluster.stop_bookie(name)
            assert await s.cluster.start_bookie(name)
        await asyncio.sleep(10 if restarts else period + 10)
        assert files_with_secret(s) == []
        assert [len(s.holders(ledger_id)) for ledger_id in kept] == [3, 3]
        s.bucket.faults.is_down = True
        assert [await s.read_all(ledger_id) for ledger_id in kept] == [CONTENTS, CONTENTS]

    settings = {"ledgerStorageClass": engine, "gcWaitTime": 3000, "logSizeLimit": 1 << 20}
    settings |= {"majorCompactionInterval": 86_400, "minorCompactionInterval": 3600, "journalMaxBackups": 5}
    Tiered(tuning=replace(KEEPING, sweep_seconds=period), settings=settings).play(script)


def test_a_bookie_takes_several_times_the_size_of_its_disk():
    async def script(s):
        bookie = s.cluster.bookies["b1"]
        ledgers = []
        for _ in range(48):
            ledgers.append(await s.write(8, 100_000, (1, 1, 1)))
            assert not bookie.state.read_only
            await asyncio.sleep(1.0)
        assert (s.holders(ledgers[0]), s.holders(ledgers[-2])) == ([], ["b1"])
        assert (await s.reports())[bookie.bookie_id].cached_bytes > 0

    tuning = replace(KEEPING, block_bytes=1 << 20, part_bytes=16 << 20)
    cluster = Tiered(1, tuning, {"diskCheckInterval": 500, "logSizeLimit": 4 << 20})
    cluster.limit_disk("b1", "/ledgers", 12 << 20)
    cluster.play(script)


def test_a_read_only_bookie_evicts_and_becomes_writable():
    async def script(s):
        bookie = s.cluster.bookies["b1"]
        for _ in range(4):
            await s.uploaded(8, 100_000, (1, 1, 1))
        await asyncio.sleep(2.0)
        s.bucket.faults.is_down = True
        s.limit_disk("b1", "/ledgers", None)
        await until(lambda: bookie.state.read_only)
        s.bucket.faults.is_down = False
        await until(lambda: not bookie.state.read_only)

    cluster = Tiered(1, replace(KEEPING, block_bytes=1 << 20), {"diskCheckInterval": 500})
    cluster.limit_disk("b1", "/ledgers", 1 << 30)
    cluster.play(script)


def test_an_emptied_bookie_fences_a_tiered_ledger_and_downloads_nothing():
    async def script(s):
        ledger_id = await s.evicted()
        s.cluster.format_bookie("b1")
        assert await s.cluster.start_bookie("b1")
        await asyncio.sleep(60)
        storage = s.cluster.bookies["b1"].storage
        assert (storage.is_fenced(ledger_id), storage.is_limbo(ledger_id)) == (True, False)
        assert storage.closed_at(ledger_id) == 99
        assert not any(each.stats.tier.reads.succeeded for each in s.cluster.bookies.values())
        assert await s.serves("b1", read(ledger_id, 0))

    Tiered().play(script)


# --- the configuration ---


def test_a_cluster_without_a_bucket_has_no_marker_and_no_report():
    async def script(s):
        await asyncio.sleep(SEVERAL_ROUNDS)
        assert await s.reports() == {}
        assert not s.has_file("b1", f"/ledgers/current/{TIER_MARKER}")

    Tiered(1, None).play(script)


def test_a_refused_check_lifts_the_bar(monkeypatch):
    async def script(s):
        monkeypatch.setattr("bookkeeper.bucket.probes.keys.PROBES", "elsewhere")
        monkeypatch.setattr("bookkeeper.bucket.keys.probe_key", lambda name: f"probes/{name}")
        with pytest.raises(UnsafeOperationError, match="cannot use the bucket"):
            await s.enable()
        await until(lambda: not s.has_file("b1", f"/ledgers/current/{TIER_BAR}"))

    Tiered(1, None).play(script)


def test_the_report_returns_after_a_lost_session_and_the_disk_id_survives_a_restart():
    async def script(s):
        (before,) = (await s.reports()).values()
        await s.cluster.stop_bookie("b1")
        s.cluster.client_runtime("b1").files.unlink(f"/ledgers/current/{TIER_MARKER}")
        s.cluster.machine("b1").kill()
        assert await s.cluster.start_bookie("b1")
        await s.eventually(s.reports)
        s.cluster.expire_session("b1")
        await s.eventually(s.reports)
        (after,) = (await s.reports()).values()
        assert after.disk_id == before.disk_id != ""

    Tiered(1).play(script)


def test_a_bookie_is_read_only_while_another_site_owns_the_bucket():
    async def script(s):
        s.healer.crash()
        await s.configure(ownership=Ownership.TAKEN_OVER)
        await until(lambda: s.cluster.bookies["b1"].state.read_only)
        await s.cluster.stop_bookie("b1")
        assert await s.cluster.start_bookie("b1")
        await asyncio.sleep(15)
        assert s.cluster.bookies["b1"].state.read_only
        await s.configure(ownership=Ownership.OWNER)
        await until(lambda: not s.cluster.bookies["b1"].state.read_only)

    Tiered(1).play(script)


def test_ti_8_a_restore_to_before_the_bucket_denies_nothing_and_marks_nothing():
    async def script(s):
        known = await s.write()
        backup = s.cluster.snapshot_metadata()
        await s.enable()
        later = await s.evicted()
        await until(lambda: not s.holders(known))
        s.healer.crash()
        s.cluster.restore_metadata(backup)
        for ledger_id in known, later:
            assert await s.status("b1", read(ledger_id, 0)) is Status.ETOOMANYREQUESTS
        await asyncio.sleep(15)
        config = await s.do(s.config.read())
        assert (config.url, config.importing) == (URL, True)
        assert await s.do(s.driver.underreplication.info(known)) is None

        await s.healer.start()
        for ledger_id in known, later:
            await s.eventually(lambda ledger_id=ledger_id: s.serves("b1", read(ledger_id, 0)))

    Tiered(tuning=None, storeSystemTimeAsLedgerCreationTime=True).play(script)
