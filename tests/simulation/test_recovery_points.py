"""Cuts and their objects in the bucket (spec sites §2 to §4; SI-1 to SI-3)."""

import asyncio
import os
from collections import Counter

import pytest

from bookkeeper.bookie.server.cuts import MAX_HOLD_SECONDS
from bookkeeper.bucket import keys
from bookkeeper.errors import NoSuchLedgerOnMetadataError, UnsafeOperationError
from bookkeeper.sites.points import PATIENCE_PERIODS
from tests.simulator.workloads.sites.applications import FOLLOWED
from tests.simulator.world.bucket import BucketFaults

from .lost_sites import SWEEPING, TUNING, scripted


async def append_for(s, writer, seconds):
    """Append without pauses, and return the longest wait in virtual seconds."""
    now, longest = s.world.loop.time, 0.0
    end = now() + seconds
    while (began := now()) < end:
        await writer.append(b"x")
        longest = max(longest, now() - began)
    return longest


def slow_down(s, source, target, seconds):
    s.world.link(source, target).latency += seconds


@scripted()
async def test_a_cut_has_no_entry_without_those_that_were_acknowledged_before_it_was_sent(s):
    writers = [await s.create_on("b1"), await s.create_on("b2")]
    slow_down(s, "worker1", "b2", 0.015)

    async def alternate():
        for number in range(1 << 30):
            await writers[number % 2].append(b"%d" % number)

    s.begin(s.app, alternate())
    await asyncio.sleep(0.2)
    await s.site.flush()
    await s.replace_site()
    numbers = sorted([int(entry) for writer in writers for entry in await s.entries(writer.id)])
    assert len(numbers) > 10
    assert numbers == [*range(len(numbers))], "the cut is inconsistent"


@scripted()
async def test_a_cut_has_an_acknowledged_entry_that_no_bookie_knows_to_be_confirmed(s):
    writer = await s.create()
    s.cut(s.app, "b3")
    await s.do(writer.append(b"last"))
    s.cluster.machine(s.app).power_off()
    s.cluster.machine("b1").power_off()
    await s.next_point()
    await s.replace_site()
    assert await s.entries(writer.id) == [b"last"]


@pytest.mark.parametrize("fault", ["none", "frozen", "dead", "slow"])
def test_one_machine_neither_stalls_writers_nor_prevents_cuts(fault):
    async def script(s):
        writer = await s.create()
        await s.do(writer.append(b"x"))
        await s.next_point()
        if fault == "frozen":
            s.cluster.machine("b2").stall(60)
        elif fault == "dead":
            s.cluster.machine("b2").power_off()
        elif fault == "slow":
            slow_down(s, "worker1", "b2", 0.3)
        writing = s.begin(s.app, append_for(s, await s.create(), 0.9))  # below the writer's timeout
        await s.site.flush()
        assert await s.wait(writing) < (0.015 if fault == "none" else 0.05)
        assert not (await s.next_point()).incomplete_ledgers

    scripted()(script)()


@scripted()
async def test_bookies_end_their_holds_if_the_leader_freezes(s):
    writer = await s.create()
    writing = s.begin(s.app, append_for(s, writer, 2 * TUNING.head_seconds))
    cuts = s.cluster.bookies["b1"].parts.service.adds.cuts
    while cuts._hold is None:
        await asyncio.sleep(0.0001)
    s.cluster.machine("worker1").stall(10)
    assert 0.04 < await s.wait(writing) < 0.07 < MAX_HOLD_SECONDS


@scripted()
async def test_entries_from_before_a_restart_of_their_bookies_are_in_the_next_cut(s):
    writer = await s.create()
    await s.next_point()
    await s.do(writer.append(b"unreported"))
    s.cluster.machine(s.app).stall(30)
    for name in s.cluster.names:
        s.cluster.machine(name).power_off()
    await s.site.heal()
    await s.next_point()
    await s.replace_site()
    assert await s.entries(writer.id) == [b"unreported"]


@scripted()
async def test_a_segment_without_entries_in_the_backup_keeps_its_ledger(s):
    s.stop_points()
    s.site.start_workers()
    await s.next_point()
    writer = await s.do(s.namespace().open_writer(FOLLOWED))
    await s.do(writer.append(b"first"))
    empty = await s.create()
    await s.site.flush()
    await s.replace_site()
    assert await s.entries(empty.id) == []
    assert await s.payloads(FOLLOWED) == [b"first"]


@scripted()
async def test_an_incomplete_cut_is_published_late_and_recovered_only_by_force(s):
    stranded, growing = await s.create_on("b1"), await s.create_on("b2")
    await s.do(stranded.append(b"early"))
    complete = await s.next_point()
    await s.do(stranded.append(b"late"))
    s.cluster.machine("b1").power_off()
    await s.do(growing.append(b"elsewhere"))

    await asyncio.sleep((PATIENCE_PERIODS - 4) * TUNING.head_seconds)
    waiting = await s.site.status()
    assert waiting.recovery_point_ms == complete.recovery_point_ms
    assert "needs b1:3181" in str(waiting.problems)

    assert (await s.next_point()).incomplete_ledgers
    s.destroy()
    with pytest.raises(UnsafeOperationError, match="may lack acknowledged entries"):
        await s.successor().take_over()
    source = await s.recover(force=True)
    assert stranded.id in source.bucket.recovery.incomplete
    assert (await s.entries(stranded.id), await s.entries(growing.id)) == ([b"early"], [b"elsewhere"])


@scripted()
async def test_points_catch_up_after_an_outage_of_the_bucket(s):
    writer = await s.create()
    s.bucket.faults = BucketFaults(is_down=True)
    assert await s.do(append_for(s, writer, 0.5)) < 0.015
    await asyncio.sleep(20)
    assert (await s.site.status()).recovery_point_age_seconds > 20
    s.bucket.faults = BucketFaults()
    await s.next_point()
    await s.replace_site()
    assert len(await s.entries(writer.id)) == writer.last_add_confirmed + 1


# --- objects ---


def count_writes(s):
    """Return the bytes and the number of the objects that are written from now on, by kind."""
    sizes, counts = Counter(), Counter()

    def note(_machine, key, data):
        if data is not None:
            sizes[kind := key.rpartition(".")[2]] += len(data)
            counts[kind] += 1

    s.bucket.listeners.append(note)
    return sizes, counts


@scripted()
async def test_many_ledgers_share_one_pack_and_an_idle_cluster_writes_only_head(s):
    writers = [await s.create() for _ in range(30)]
    await s.next_point()
    _, counts = count_writes(s)
    await asyncio.gather(*(s.do(each.append(b"x")) for each in writers))
    await s.next_point()
    assert (counts["pack"], counts["manifest"]) == (1, 1)
    counts.clear()
    await asyncio.sleep(5 * TUNING.head_seconds)
    assert counts.keys() == {keys.HEAD}


@scripted()
async def test_a_new_leader_stores_no_entry_again(s):
    writer = await s.create()
    await s.do(writer.append(early := os.urandom(50_000)))
    await s.next_point()
    s.stop_points()
    sizes, _ = count_writes(s)
    s.site.start_workers()
    await s.do(writer.append(b"later"))
    await s.next_point()
    assert 0 < sizes["pack"] < 1000
    await s.replace_site()
    assert await s.entries(writer.id) == [early, b"later"]


@scripted(tuning=SWEEPING)
async def test_a_deleted_ledger_leaves_the_packs_that_it_shares_with_an_open_one(s):
    kept, deleted, secret = await s.create(), await s.create(), os.urandom(100)
    await asyncio.gather(s.do(kept.append(b"kept")), s.do(deleted.append(secret)))
    await s.next_point()
    assert any(secret in each.data for each in s.bucket.objects.values())
    await s.do(deleted.close())
    await s.do(s.bk.delete_ledger(deleted.id))
    await s.until(lambda: not any(secret in each.data for each in s.bucket.objects.values()))

    for number in range(20):
        await s.do(kept.append(b"%d" % number))
        await s.next_point()
    assert len(s.bucket.objects) < 60  # those of the last two sweeps, and one for each move out of the packs
    await s.replace_site()
    assert await s.entries(kept.id) == [b"kept", *(b"%d" % number for number in range(20))]
    with pytest.raises(NoSuchLedgerOnMetadataError):
        await s.entries(deleted.id)


@scripted(tuning=SWEEPING)
async def test_a_sweep_keeps_what_an_outdated_point_needs(s):
    deleted, stranded = await s.create(), await s.create_on("b1")
    await s.do(deleted.append(b"needed"))
    await s.do(deleted.close())
    await s.site.flush()
    await s.do(stranded.append(b"this keeps the cuts incomplete"))
    s.cluster.machine("b1").power_off()
    await s.do(s.bk.delete_ledger(deleted.id))
    await asyncio.sleep(3.5 * SWEEPING.sweep_seconds)
    assert keys.ledger_directory(deleted.id) in " ".join(s.bucket.objects), "swept too early"
    await s.replace_site()
    assert await s.entries(deleted.id) == [b"needed"]


@scripted(tuning=SWEEPING)
async def test_a_new_site_uploads_the_cut_and_then_sweeps_the_earlier_points(s):
    writer = await s.create()
    await s.do(writer.append(b"open at the cut"))
    await s.next_point()
    earlier = {key for key in s.bucket.objects if key.endswith((keys.PACK, keys.MANIFEST, keys.BACKUP))}
    await s.replace_site()
    await s.site.resume_gc()
    await s.until(lambda: earlier.isdisjoint(s.bucket.objects))
    await s.replace_site()
    assert await s.entries(writer.id) == [b"open at the cut"]
