"""Uploads, sweeps, ownership and restores of a cluster with a bucket (spec tiering)."""

import asyncio
from dataclasses import replace

import pytest

from bookkeeper.autorecovery.space import Space
from bookkeeper.autorecovery.tiering import switching, upload
from bookkeeper.autorecovery.tiering.context import open_tier
from bookkeeper.autorecovery.tiering.share import QUIET_ROUNDS, Share
from bookkeeper.bucket import keys
from bookkeeper.config import ServerConfiguration
from bookkeeper.errors import BucketUnavailable, ConfigurationError, MetadataError, UnsafeOperationError
from bookkeeper.metadata.cluster_state.restores import Hold, RestoreRecords
from bookkeeper.metadata.cluster_state.tier_record import is_tiered, tier_record
from tests.simulator.world.bucket import BucketFaults, SimulatedBucket, SimulatedObjects

from .healing import close, closed_ledgers, healers
from .scenario import play
from .tiered_site import SWEEP_SECONDS, TUNING, URL, Site

KEEPING_COPIES = replace(TUNING, local_seconds=3600)


async def records_of(driver):
    return RestoreRecords(driver, await driver.admin.instance_id())


async def begin_disabling(driver, bk, **arguments):
    await switching.begin_disabling(driver, bk, Space(ServerConfiguration.from_mapping({}), bk), **arguments)


# --- enabling ---


def test_enabling_refuses_while_a_bookie_is_down_or_no_worker_runs():
    async def scenario(s):
        site = Site(s)
        with pytest.raises(UnsafeOperationError, match="runs nowhere"):
            await site.run(switching.enable, url=URL)
        await site.start_worker()
        await s.cluster.stop_bookie("b2")
        with pytest.raises(UnsafeOperationError, match="b2:3181 is not running"):
            await site.run(switching.enable, url=URL)
        assert (await site.status(), site.bucket.objects) == (None, {})

    play(scenario)


def test_enabling_refuses_a_store_that_ignores_conditions(monkeypatch):
    def overwrite(self, machine, key, data, _expected):
        current = self.objects.get(key)
        write(self, machine, key, data, current and current.version)

    write = SimulatedBucket.write
    monkeypatch.setattr(SimulatedBucket, "write", overwrite)

    async def scenario(s):
        with pytest.raises(ConfigurationError, match="despite If-None-Match"):
            await Site(s).run(switching.enable, url=URL)

    play(scenario)


def test_enabling_refuses_a_prefix_with_the_objects_of_another_cluster():
    async def scenario(s):
        site = Site(s)
        await site.start_worker()
        site.bucket.write("other", keys.Upload(7, f"{1:08}-{1:012}-{1:016}").index_key, b"theirs", None)
        with pytest.raises(UnsafeOperationError, match="choose another prefix"):
            await site.run(switching.enable, url=URL)

    play(scenario)


# --- uploads ---


@pytest.mark.parametrize("shape", [{"entries": 0}, {"entries": 1}, {"entries": 40, "ensemble": 3, "write": 2}])
def test_closed_ledgers_are_uploaded_and_open_ones_are_not(shape):
    """TI-1. The checker compares each upload with the entries that were sent."""

    async def scenario(s):
        site = await Site.enabled(s, KEEPING_COPIES)
        still_open = await s.create(await s.connect("w"))
        await s.append(still_open, 3)
        ledgers = await site.uploaded(2, **shape)
        assert [ledger.id for ledger in ledgers if not is_tiered(s.stored(ledger))] == []
        assert site.keys_of(still_open) == []
        status = await site.until_status(lambda status: status.uploaded_ledgers == 2)
        assert status.uploaded_bytes == sum(s.stored(ledger).length for ledger in ledgers)
        assert status.bucket_bytes == (await site.verify()).size

    play(scenario)


def test_an_outage_delays_uploads_and_shows_in_the_status():
    async def scenario(s):
        site = await Site.enabled(s)
        site.bucket.faults = BucketFaults(is_down=True)
        (ledger,) = await closed_ledgers(s, 1)
        with pytest.raises(BucketUnavailable, match=r"1 ledgers are not uploaded; .* simulated bucket has failed"):
            await site.flush()
        assert (await site.status()).waiting_seconds > 50
        assert await site.local_copies(ledger) == 3

        site.bucket.faults = BucketFaults()
        await site.await_eviction([ledger])
        await site.until_status(lambda status: not status.problems and not status.waiting_ledgers)

    play(scenario)


def test_an_unreadable_ledger_neither_delays_others_nor_fills_the_bucket():
    async def scenario(s):
        site = await Site.enabled(s, KEEPING_COPIES)
        site.stop_worker()
        (unreadable,) = await closed_ledgers(s, 1, entries=30, ensemble=3, write=1, ack=1)
        await s.cluster.stop_bookie(s.stored(unreadable).ensembles[0][2].partition(":")[0])
        (readable,) = await closed_ledgers(s, 1, ensemble=2, write=2)
        await site.start_worker()
        await s.until(lambda: is_tiered(s.stored(readable)))
        status = await site.until_status(lambda status: status.problems)
        assert f"ledger {unreadable.id}: " in str(status.problems)
        left = site.keys_of(unreadable)
        await asyncio.sleep(20)
        assert site.keys_of(unreadable) == left

    play(scenario)


def test_an_upload_is_not_given_to_a_later_ledger_with_the_same_id_and_end(monkeypatch):
    """etcd records no time of creation, so only the version tells the two apart."""

    async def scenario(s):
        site = await Site.enabled(s, KEEPING_COPIES)
        site.stop_worker()
        (ledger,) = await closed_ledgers(s, 1)

        async def upload_outdated(driver, bk):
            stored = await driver.ledgers.read(ledger.id)
            await driver.ledgers.write(ledger.id, stored.value, stored.version)
            async with open_tier(driver, bk, URL) as tier:
                return await upload.upload_ledger(tier, stored, (await tier.owner.confirm()).position, TUNING, ())

        assert tier_record(await site.run(upload_outdated)) is None

    monkeypatch.setattr(upload, "is_distinctive", lambda _: False)
    play(scenario)


def test_the_leader_is_a_process_that_reaches_the_bucket(monkeypatch):
    get = SimulatedObjects.get

    async def fail_on_the_first(self, key):
        if self._machine == "a-worker":
            raise BucketUnavailable("no route")
        return await get(self, key)

    async def scenario(s):
        site = Site(s)
        await healers(s, "a-worker")
        await site.start_worker()
        await site.run(switching.enable, url=URL, tuning=TUNING)
        await asyncio.sleep(5)
        monkeypatch.setattr(SimulatedObjects, "get", fail_on_the_first)
        await asyncio.sleep(5)
        before = site.bucket.objects[keys.HEAD]
        await s.until(lambda: site.bucket.objects[keys.HEAD] != before)

    play(scenario)


def test_verifying_finds_a_corrupt_block_and_the_ledger_is_uploaded_again():
    """TI-5."""

    async def scenario(s):
        site = await Site.enabled(s, KEEPING_COPIES)
        (ledger,) = await site.uploaded()
        old = site.upload_of(ledger)
        part = site.bucket.objects[old.part_key(1)]
        site.bucket.objects[old.part_key(1)] = part._replace(data=part.data[:-1] + bytes([part.data[-1] ^ 1]))
        assert list((await site.verify()).damaged) == [ledger.id]
        await site.flush()
        assert site.upload_of(ledger) != old
        assert (await site.verify()).damaged == {}
        await s.until(lambda: not site.checker.leftovers())

    play(scenario)


def test_a_sweep_finds_a_ledger_whose_objects_are_all_gone():
    async def scenario(s):
        site = await Site.enabled(s, KEEPING_COPIES)
        (ledger,) = await site.uploaded()
        old = site.upload_of(ledger)
        for key in site.keys_of(ledger):
            del site.bucket.objects[key]
        await s.until(lambda: site.upload_of(ledger) != old)

    play(scenario)


# --- sweeps: each scenario fails if one condition of TI-6 is removed (tests/mutations/tiering.py) ---


async def deleted_ledgers_go_after_two_sweeps(s):
    site = await Site.enabled(s)
    kept, deleted = await site.evicted(2)
    await site.delete(deleted)
    deleted_at = s.world.loop.time()
    await s.until(lambda: not site.keys_of(deleted), 3 * SWEEP_SECONDS + 5)
    assert s.world.loop.time() > deleted_at + SWEEP_SECONDS, "the objects were deleted too early"
    await site.read_all([kept])


async def listed_as_garbage(site):
    """Delete a ledger, and wait until one sweep has listed its upload."""
    (ledger,) = await site.uploaded()
    record = site.s.stored(ledger)
    await site.delete(ledger)
    await site.s.until(lambda: any(key.startswith(keys.GARBAGE) for key in site.bucket.objects))
    return ledger, record


async def next_sweep(site):
    """Wait until a sweep has passed its first checks, has scanned the metadata, and lists the bucket."""
    page, listing = site.bucket.page, asyncio.Event()

    def note_listing(directory, after):
        if directory == keys.LEDGERS:
            listing.set()
        return page(directory, after)

    site.bucket.page = note_listing
    await listing.wait()


async def nothing_is_swept_during_a_suspected_restore(s):
    site = await Site.enabled(s)
    ledger, _ = await listed_as_garbage(site)

    async def suspect(driver, _):
        await (await records_of(driver)).suspend_gc(Hold("a test", 1, suspect_from=[0]))

    await site.run(suspect)
    await asyncio.sleep(3 * SWEEP_SECONDS)
    assert site.keys_of(ledger), "the objects were deleted too early"
    assert (await site.status()).deletions_stalled


async def a_ledger_that_returns_during_a_sweep_is_kept(s):
    site = await Site.enabled(s, KEEPING_COPIES)
    ledger, record = await listed_as_garbage(site)
    await next_sweep(site)
    s.cluster.machine("worker").stall(2)
    await site.run(lambda driver, _: driver.ledgers.create(ledger.id, record))
    s.ledger(ledger).delete_started = False
    await asyncio.sleep(2 * SWEEP_SECONDS)
    assert (await site.verify()).damaged == {}


async def an_older_upload_stays_while_the_newer_one_is_damaged(s):
    site = await Site.enabled(s, KEEPING_COPIES)
    (ledger,) = await site.uploaded()
    own = site.upload_of(ledger)
    other = keys.Upload(ledger.id, f"{1:08}-{1:012}-{1:016}").part_key(0)
    site.bucket.write("an earlier attempt", other, b"entries", None)
    await s.until(lambda: any(key.startswith(keys.GARBAGE) for key in site.bucket.objects))
    del site.bucket.objects[own.part_key(0)]

    def check_order(_machine, key, data):
        if key == other and data is None and site.upload_of(ledger) == own:
            s.fail(AssertionError("the objects were deleted too early"))

    site.bucket.listeners.append(check_order)
    await s.until(lambda: other not in site.bucket.objects, 6 * SWEEP_SECONDS)


async def a_clone_with_other_disks_deletes_nothing_while_the_original_is_stopped(s):
    site = await Site.enabled(s)
    ledgers = await site.evicted()
    site.stop_worker()
    clone = await site.clone()
    clone.delete_all_ledgers()
    await asyncio.sleep(4 * SWEEP_SECONDS + 20)
    await site.start_worker()
    ledgers += await site.evicted()
    await site.read_all(ledgers)
    assert not (await site.status()).contested


async def an_exact_copy_that_wins_the_bucket_deletes_nothing(s):
    site = await Site.enabled(s)
    ledgers = await site.evicted()
    site.stop_worker()
    before = site.bucket.objects[keys.HEAD]
    clone = await site.clone(disks_of="b1")
    await s.until(lambda: site.bucket.objects[keys.HEAD] != before)
    await site.start_worker()
    await site.until_status(lambda status: status.contested and status.ownership == "lost")
    clone.delete_all_ledgers()
    await asyncio.sleep(4 * SWEEP_SECONDS)
    await site.read_all(ledgers)
    return site, clone, ledgers


async def an_exact_copy_that_loses_the_bucket_deletes_nothing(s):
    """The copy has listed its garbage, and is paused in its second sweep when the original is claimed."""
    site = await Site.enabled(s)
    ledgers = await site.evicted()
    site.stop_worker()
    clone = await site.clone(disks_of="b1")
    clone.delete_all_ledgers()
    await s.until(lambda: any(key.startswith(keys.GARBAGE) for key in site.bucket.objects))
    await next_sweep(site)
    s.cluster.machine("clone-worker").stall(2.5)
    await site.run(switching.claim, force=True)
    await asyncio.sleep(2 * SWEEP_SECONDS)
    await site.read_all(ledgers)


@pytest.mark.parametrize(
    "scenario",
    [
        deleted_ledgers_go_after_two_sweeps,
        nothing_is_swept_during_a_suspected_restore,
        a_ledger_that_returns_during_a_sweep_is_kept,
        an_older_upload_stays_while_the_newer_one_is_damaged,
        a_clone_with_other_disks_deletes_nothing_while_the_original_is_stopped,
        an_exact_copy_that_loses_the_bucket_deletes_nothing,
    ],
)
def test_sweeps(scenario):
    """TI-6, TI-9, TI-10."""
    play(scenario)


def test_a_claim_ends_a_contest_and_makes_the_other_site_read_only():
    """TI-7."""

    async def scenario(s):
        site, clone, ledgers = await an_exact_copy_that_wins_the_bucket_deletes_nothing(s)
        (waiting,) = await closed_ledgers(s, 1)
        with pytest.raises(UnsafeOperationError, match="would make it read-only"):
            await site.run(switching.claim)
        await site.run(switching.claim, force=True)
        await site.until_status(lambda status: status.ownership == "owner" and not status.contested)
        await s.until(lambda: clone.cluster.bookies["clone-b1"].state.read_only)
        await site.await_eviction([waiting])
        await site.delete(waiting)
        await s.until(lambda: not site.checker.leftovers())
        await site.read_all(ledgers)

    play(scenario)


# --- restores ---


@pytest.mark.parametrize("kind", ["backup", "backup before enabling", "snapshot"])
def test_a_restore_imports_the_later_uploads_and_the_cluster_resumes_by_itself(kind):
    """TI-8, TI-9."""

    async def scenario(s):
        site = Site(s)
        await site.start_worker()
        (old,) = await closed_ledgers(s, 1)
        was_open = await s.create(await s.connect("w"))
        await s.append(was_open, 3)
        if kind == "backup before enabling":
            backup = await site.back_up()
        await site.run(switching.enable, url=URL, tuning=replace(TUNING, sweep_seconds=3600))
        (deleted,) = await site.uploaded()
        await site.delete(deleted)
        if kind != "backup before enabling":
            backup = await site.back_up()
        snapshot = s.cluster.snapshot_metadata()

        await s.append(was_open, 3)
        await close(s, was_open)
        ledgers = [old, was_open, *await site.evicted(2)]
        await site.await_eviction(ledgers)
        await (site.roll_back(snapshot) if kind == "snapshot" else site.restore(backup))
        await asyncio.sleep(15)
        with pytest.raises(MetadataError, match="the bucket may hold uploads"):
            await site.run(lambda driver, _: check_recoverable(driver, was_open.id))

        await site.start_worker()
        await site.until_status(lambda status: status.ownership == "owner" and not status.importing)
        assert [s.stored(ledger) for ledger in ledgers if not is_tiered(s.stored(ledger))] == []
        assert (s.metadata.current(deleted.id) is None) == (kind != "backup before enabling")
        await site.read_all(ledgers)
        await site.uploaded()
        assert not (await site.status()).contested

    async def check_recoverable(driver, ledger_id):
        await (await records_of(driver)).check_recoverable(ledger_id)

    # Unlike a real snapshot, the simulated one gives each record a new time of creation.
    play(scenario, storeSystemTimeAsLedgerCreationTime=kind == "snapshot")


def test_a_restore_imports_an_upload_that_lacks_a_part_as_damaged():
    async def scenario(s):
        site = await Site.enabled(s, replace(TUNING, sweep_seconds=3600))
        backup = await site.back_up()
        (ledger,) = await site.evicted()
        own = site.upload_of(ledger)
        await site.restore(backup)
        del site.bucket.objects[own.part_key(1)]
        await site.start_worker()
        await site.until_status(lambda status: not status.importing)
        assert (site.upload_of(ledger), tier_record(s.stored(ledger)).state) == (own, "damaged")

    play(scenario)


def test_a_worker_that_is_faster_than_the_news_of_a_restore_contests_nothing():
    async def scenario(s):
        site = await Site.enabled(s, replace(TUNING, head_seconds=60, sweep_seconds=3600))
        snapshot = s.cluster.snapshot_metadata()
        await site.evicted(3)
        await site.roll_back(snapshot)
        await site.start_worker()
        await site.until_status(lambda status: status.ownership == "unclaimed")
        assert not [key for key in site.bucket.objects if key.startswith("contested")]

    play(scenario, storeSystemTimeAsLedgerCreationTime=True)


def test_a_claim_refuses_to_give_up_the_upload_of_a_ledger_that_is_open_here():
    async def scenario(s):
        site = await Site.enabled(s, KEEPING_COPIES)
        ledger = await s.create(await s.connect("w"))
        await s.append(ledger, 3)
        clone = await site.clone()
        await close(s, ledger)
        await site.flush()
        site.stop_worker()
        await asyncio.sleep(10)
        with pytest.raises(UnsafeOperationError, match="has uploaded 1 ledgers"):
            await clone.operate(switching.claim)

    play(scenario)


def test_a_restore_drops_the_record_of_a_ledger_that_was_swept_after_the_backup():
    async def scenario(s):
        site = await Site.enabled(s)
        (swept,) = await site.evicted()
        backup = await site.back_up()
        await site.delete(swept)
        await s.until(lambda: not site.keys_of(swept))
        await site.restore(backup)
        await site.start_worker()
        await site.until_status(lambda status: not status.importing)
        assert tier_record(s.stored(swept)) is None

    play(scenario)


# --- disabling ---


def test_disabling_brings_everything_back_and_the_bucket_can_be_enabled_again():
    async def scenario(s):
        site = await Site.enabled(s)
        ledgers = await site.evicted(3)
        await site.run(begin_disabling)
        await site.until_status(lambda status: status.state == "disabled")
        assert [await site.local_copies(ledger) for ledger in ledgers] == [3, 3, 3]
        site.bucket.faults = BucketFaults(is_down=True)
        await site.read_all(ledgers)

        site.bucket.faults = BucketFaults()
        await site.run(switching.enable, url=URL)
        await site.await_eviction(ledgers)
        await s.until(lambda: not site.checker.leftovers())
        await site.read_all(ledgers)

    play(scenario)


def test_disabling_brings_back_a_ledger_that_the_bookies_had_deleted_before_a_restore():
    async def scenario(s):
        site = await Site.enabled(s, replace(TUNING, sweep_seconds=3600))
        (ledger,) = await site.evicted()
        backup = await site.back_up()
        await site.delete(ledger)
        await s.until(lambda: s.cluster.bookies["b1"].parts.ledgers.remembers_fence(ledger.id))
        await site.restore(backup)
        await site.start_worker()
        await site.until_status(lambda status: not status.importing)
        await site.run(begin_disabling)
        await site.until_status(lambda status: status.state == "disabled")
        assert await site.local_copies(ledger) == 3
        assert s.cluster.bookies["b1"].storage.is_fenced(ledger.id)

    play(scenario, settings={"gcWaitTime": 5000})


def test_disabling_waits_for_a_bucket_that_is_down_unless_it_is_abandoned():
    async def scenario(s):
        site = await Site.enabled(s)
        (ledger,) = await site.evicted()
        site.bucket.faults = BucketFaults(is_down=True)
        await site.run(begin_disabling)
        await asyncio.sleep(30)
        assert (await site.status()).recalling_ledgers == 1
        await site.run(begin_disabling, abandon=True)
        await site.until_status(lambda status: status.state == "disabled")
        assert await site.run(lambda driver, _: driver.underreplication.info(ledger.id)) is not None

    play(scenario)


def test_workers_read_open_ledgers_rarely_while_no_ledger_comes_or_goes(monkeypatch):
    reads, read = [], Share.read

    def counted(share, ledger_id, **options):
        reads.append(ledger_id)
        return read(share, ledger_id, **options)

    monkeypatch.setattr(Share, "read", counted)

    async def scenario(s):
        site = await Site.enabled(s, replace(TUNING, sweep_seconds=3600))
        writer = await s.create(await s.connect("w"))
        await s.append(writer, 3)
        await asyncio.sleep(30)
        reads.clear()
        await asyncio.sleep(60)
        assert 0 < len(reads) <= 1 + 60 / (QUIET_ROUNDS * TUNING.round_seconds)
        await close(s, writer)
        await site.await_eviction([writer])

    play(scenario)
