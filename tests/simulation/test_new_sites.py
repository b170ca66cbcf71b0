"""Takeovers, drills, and what clients find at a new site (spec sites §5 and §6; SI-4 to SI-7)."""

import asyncio
import os
from functools import partial

import pytest

from bookkeeper import PublishKey
from bookkeeper.autorecovery.tiering import checking, switching
from bookkeeper.broker.errors import Code
from bookkeeper.bucket import keys
from bookkeeper.errors import (
    BookKeeperError,
    BucketUnavailable,
    ConfigurationError,
    DamagedObject,
    UnsafeOperationError,
)
from bookkeeper.streams.errors import EpochConflictError, StalePositionError
from bookkeeper.topics.acls import Acl, Operation, ResourceType
from bookkeeper.topics.revocations import UnsavedRevocation
from tests.simulator.workloads.broker.client import KafkaRecord
from tests.simulator.workloads.broker.transactional import TransactionalProducer
from tests.simulator.workloads.sites.applications import FOLLOWED, GUARDED, TRANSFERS
from tests.simulator.workloads.sites.site import Site
from tests.simulator.world.bucket import BucketFaults

from .lost_sites import TUNING, scripted

ACL = Acl("User:leaver", Operation.READ, ResourceType.TOPIC, "t")


# --- transactions ---


async def send(s, producer, value, *partitions):
    for partition in partitions:
        assert await s.do(producer.add(TRANSFERS, partition)) is Code.NONE
        assert await s.do(producer.produce(TRANSFERS, partition, [KafkaRecord(value)])) is Code.NONE


@scripted()
async def test_a_new_site_has_whole_transactions_although_their_producer_goes_on(s):
    s.site.start_brokers()
    producer = TransactionalProducer(s.site.kafka_client(s.bk), "payer")
    assert await s.do(producer.initialise()) is Code.NONE
    for value, commits in (b"committed", True), (b"aborted", False):
        await send(s, producer, value, 0, 1)
        assert await s.do(producer.end(commits)) is Code.NONE
    await send(s, producer, b"half", 0)
    await s.next_point()
    s.stop_points()
    await send(s, producer, b"half", 1)

    await s.replace_site()
    producer.client = s.site.kafka_client(s.bk)
    late_commit = await s.do(producer.end(True))
    successor = TransactionalProducer(producer.client, "payer")
    assert await s.do(successor.initialise()) is Code.NONE
    await send(s, successor, b"new", 0, 1)
    assert await s.do(successor.end(True)) is Code.NONE
    await asyncio.sleep(1)
    found = [await s.payloads(f"{TRANSFERS}/{partition}") for partition in (0, 1)]
    assert found == [[b"committed", b"new"]] * 2, "a transaction is torn"
    assert late_commit is Code.PRODUCER_FENCED


# --- positions and sinks ---


async def append(s, *payloads):
    async def write():
        async with s.namespace().open_writer(FOLLOWED) as writer:
            for each in payloads:
                await writer.append(each)

    await s.do(write())


async def end_position(s):
    async def read():
        async with s.namespace().open_reader(FOLLOWED, tail=False) as reader:
            while await reader.read():
                pass
            return str(await reader.locate())

    return await s.do(read())


@pytest.mark.parametrize("lost", ["the rest of a segment", "its end too", "further segments"])
def test_a_position_beyond_the_cut_names_the_loss_and_where_to_continue(lost):
    async def script(s):
        writer = await s.do(s.namespace().open_writer(FOLLOWED))
        await s.do(writer.append(b"kept"))
        await asyncio.sleep(1)
        within = await end_position(s)
        await s.next_point()
        s.stop_points()
        await s.do(writer.append(b"lost"))
        await asyncio.sleep(1)
        if lost != "the rest of a segment":
            await s.do(writer.close())
        if lost == "further segments":
            await append(s, b"lost too")
        beyond = await end_position(s)

        await s.replace_site()
        at_cut = await end_position(s)
        for payload in b"new 1", b"new 2", b"new 3":
            await append(s, payload)
        new = [b"new 1", b"new 2", b"new 3"]
        assert await s.payloads(FOLLOWED, within) == await s.payloads(FOLLOWED, at_cut) == new
        with pytest.raises(StalePositionError, match="from which this site was recovered") as stale:
            await s.payloads(FOLLOWED, beyond)
        assert await s.payloads(FOLLOWED, stale.value.first_available) == new

    scripted()(script)()


async def publish(s, epoch):
    await s.do(s.namespace().publish_segments({}, PublishKey("query", epoch)))


@scripted()
async def test_a_sink_refuses_to_skip_the_batches_that_were_lost(s):
    await publish(s, 0)
    await s.site.flush()
    s.stop_points()
    await publish(s, 1)
    await s.replace_site()
    with pytest.raises(EpochConflictError, match="lacks epochs 1 to 1"):
        await publish(s, 2)
    await publish(s, 1)
    await publish(s, 5)


# --- revocations ---


async def acls(s):
    return await s.do(s.namespace(GUARDED).acls.list())


@scripted()
async def test_a_revocation_after_the_cut_holds_at_every_later_site(s):
    def refuse_manifests(_machine, key, _data):  # so that both sites store their ACLs, but no further point
        if key.endswith(keys.MANIFEST):
            raise BucketUnavailable("simulated")

    await s.do(s.namespace(GUARDED).acls.add([ACL]))
    await s.next_point()
    s.bucket.listeners.append(refuse_manifests)
    await s.do(s.namespace(GUARDED).acls.remove([ACL]))
    await s.replace_site()
    assert not await acls(s)
    await asyncio.sleep(2 * TUNING.head_seconds)
    await s.replace_site()
    assert not await acls(s)


@scripted()
async def test_a_revocation_acts_at_once_but_fails_while_the_bucket_lacks_it(s):
    await s.do(s.namespace(GUARDED).acls.add([ACL]))
    await s.next_point()
    s.bucket.faults = BucketFaults(is_down=True)
    with pytest.raises(UnsavedRevocation, match="the bucket lacks it"):
        await s.do(s.namespace(GUARDED).acls.remove([ACL]))
    assert not await acls(s)
    s.bucket.faults = BucketFaults()
    await s.do(s.namespace(GUARDED).acls.remove([ACL]))
    await s.replace_site()
    assert not await acls(s)


# --- takeovers ---


@scripted()
async def test_a_running_site_is_taken_over_only_by_force_and_then_turns_read_only(s):
    old, old_app, writer = s.site, s.app, await s.create()
    await s.do(writer.append(b"before"))
    await s.next_point()
    with pytest.raises(UnsafeOperationError, match="still running"):
        await s.successor().take_over()
    await s.do(writer.append(b"still writable"))
    await s.next_point()

    await s.recover(force=True)
    await asyncio.sleep(2 * TUNING.head_seconds)
    assert (await old.status()).ownership == "taken over"
    with pytest.raises(BookKeeperError):
        await s.on(old_app, writer.append(b"after"))
    assert await s.entries(writer.id) == [b"before", b"still writable"]


@scripted()
async def test_a_takeover_downloads_no_history(s):
    writer = await s.create()
    await s.do(writer.append_many([os.urandom(100_000) for _ in range(10)]))
    await s.do(writer.close())
    await s.site.flush()
    s.bucket.downloaded_bytes = 0
    await s.replace_site()
    await s.next_point()
    assert s.bucket.downloaded_bytes < 100_000


@scripted()
async def test_a_drill_changes_nothing_and_cannot_become_the_owner(s):
    production, writer = s.site, await s.create()
    await s.do(writer.append(b"production"))
    await s.next_point()
    writers = set()
    s.bucket.listeners.append(lambda machine, *_: writers.add(machine))

    await s.recover(is_drill=True)
    assert await s.entries(writer.id) == [b"production"]
    await append(s, b"written in the drill")
    await s.do(s.bk.delete_ledger(writer.id))
    for refused in partial(switching.claim, force=True), partial(checking.flush, progress=print):
        with pytest.raises(UnsafeOperationError, match="drill"):
            await s.site.operate(lambda bk, refused=refused: refused(s.site.driver_of(bk), bk))
    await asyncio.sleep(5 * TUNING.head_seconds)
    assert writers == {"worker1"}
    assert (await production.status()).ownership == "owner"


@pytest.mark.parametrize("kind", [keys.BACKUP, keys.MANIFEST, keys.ACCESS])
def test_a_damaged_point_is_refused_before_the_bucket_is_taken_over(kind):
    async def script(s):
        s.destroy()
        for key, found in [*s.bucket.objects.items()]:
            if key.endswith(kind):
                s.bucket.objects[key] = found._replace(data=found.data[:-3] + b"xyz")
        before = dict(s.bucket.objects)
        with pytest.raises(DamagedObject, match=kind):
            await s.successor().take_over(force=True)
        assert s.bucket.objects == before

    scripted()(script)()


@scripted()
async def test_a_wrong_prefix_is_refused(s):
    s.destroy()
    s.bucket.objects.clear()
    with pytest.raises(ConfigurationError, match="no cluster has used"):
        await s.successor().take_over()


@scripted()
async def test_a_flush_names_the_roll_forward_that_it_waits_for(s):
    await append(s, b"record")
    s.destroy()
    site = Site(s, "bare-", 3, brokers=0)
    await site.start_from(await site.take_over())
    with pytest.raises(BucketUnavailable, match="metadata roll-forward"):
        await site.operate(lambda bk: checking.await_point(site.driver_of(bk), bk.context.runtime))
