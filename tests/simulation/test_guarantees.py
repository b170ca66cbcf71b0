"""The plainest case of those guarantees whose named tests need real machines or minutes, on a simulated cluster.

They are scripted, so that a change of the code cannot steer them away from their fault, as it can a random seed.
`tests/mutations/guarantees.py` has a deliberate bug for each.
"""

import asyncio

from tests.simulator.workloads.streams.base import namespace_on
from tests.unit.broker.rig import simulated
from tests.unit.broker.test_restored_transactions import back_up, lose_store
from tests.unit.broker.test_transactions import end, fetched, producer, send

from .healing import bad_copies, close
from .scenario import BOOKIES, play, refused
from .test_limbo import NOTHING_KEPT, flagged, restart

NO_CHECKPOINTS = {"flushInterval": 3_600_000}


async def read(namespace, *start):
    async with namespace.open_reader("a", *start, tail=False) as reader:
        return [record async for record in reader]


def test_acknowledged_entries_survive_a_power_cut_of_all_machines():
    async def scenario(s):
        writer = await s.create(await s.connect("w"))
        await s.append(writer, 10)
        for name in ("w", *BOOKIES):
            s.cluster.machine(name).disk.options = NOTHING_KEPT
            s.cluster.machine(name).power_off()
        await restart(s, *BOOKIES)
        await s.recover(await s.connect("r"), writer.id)
        assert s.stored(writer).last_entry_id == 9

    play(scenario, settings=NO_CHECKPOINTS)


def test_writes_continue_and_no_entry_is_lost_when_each_machine_loses_its_disks_in_turn():
    async def scenario(s):
        bk, ledgers = await s.connect("w"), []
        for name in BOOKIES:
            ledgers.append(writer := await s.create(bk))
            await s.append(writer, 3)
            s.cluster.format_bookie(name)
            await s.append(writer, 3)
            await close(s, writer)
            await restart(s, name)
            while await flagged(s, name):
                await asyncio.sleep(0.1)
            await asyncio.sleep(5)
        reader = await s.connect("r")
        for each in ledgers:
            assert s.stored(each).last_entry_id == 5
            assert not await bad_copies(s, reader, each.id), "replicas are missing"

    play(scenario)


def test_a_takeover_keeps_an_acknowledged_entry_that_the_quickest_bookie_lacks():
    async def scenario(s):
        writer = await s.create(await s.connect("w", explicitLacInterval=0))
        await s.append(writer, 2)
        s.mute("w", "b1")
        await s.append(writer)
        successor = await s.connect("r")
        s.mute("r", "b3")
        read_entry = s.cluster.bookies["b2"].storage.read_entry

        async def slowly(*arguments):
            await asyncio.sleep(0.2)
            return await read_entry(*arguments)

        s.cluster.bookies["b2"].storage.read_entry = slowly
        await s.recover(successor, writer.id)
        assert s.stored(writer).last_entry_id == 2
        await refused(s, writer)

    play(scenario)


def test_a_reader_that_resumes_gets_each_record_once_although_writers_and_a_bookie_die():
    async def scenario(s):
        seen, start = [], ()
        for number in range(4):
            machine = f"w{number}"
            namespace = await namespace_on(s, machine, explicitLacInterval=0)
            writer = await s.on(machine, namespace.open_writer("a", create=True))
            for index in range(3):
                await s.on(machine, writer.append(b"%d" % (3 * number + index)))
            if number == 3:
                await s.on(machine, writer.close())
            s.cluster.machine(machine).kill()
            if number == 1:
                s.cluster.machine("b1").kill()
            await asyncio.sleep(15)
            if number != 1:  # so the next reader is two segments behind
                seen += await s.on("r", read(await namespace_on(s, "r"), *start))
                start = (seen[-1].position.next(),)
                s.cluster.machine("r").kill()
        assert [int(each.payload) for each in seen] == list(range(12)), "records are missing or repeated"

    play(scenario, bookies=4)


@simulated()
async def test_a_batch_that_is_sent_again_to_a_new_leader_is_stored_once(k):
    await k.create()
    producer_id = await k.producer_id()
    for sequence, value in enumerate([b"a", b"b", b"c"]):
        await k.send(value, producer=(producer_id, 0, sequence))
        await k.restart()
        await k.send(value, producer=(producer_id, 0, sequence))
    assert await k.values() == [b"a", b"b", b"c"], "records are missing or repeated"


@simulated()
async def test_a_transaction_across_partitions_and_leaders_is_read_entirely_or_not_at_all(k):
    async def check(*expected):
        await asyncio.sleep(0.5)
        assert (await fetched(k, 0), await fetched(k, 1)) == expected, "a part of a transaction is readable"

    await k.create(partitions=2)
    client, committed = await producer(k), ("", "")
    for first, second, commits in ("x", "y", False), ("a", "b", True):
        await send(client, first, 0)
        await k.restart()
        await send(client, second, 1)
        await check(*committed)
        await end(client, commits)
        committed = (first, second) if commits else committed
        await check(*committed)


@simulated()
async def test_records_and_commits_after_the_backup_survive_the_loss_of_the_store(k):
    await k.create()
    await k.send(b"before")
    await k.commit(1)
    backup = await back_up(k)
    for offset, value in enumerate([b"same segment", b"later segment"], 2):
        await k.send(value)
        await k.commit(offset)
        await k.restart()
    await lose_store(k, backup)
    expected = [b"before", b"same segment", b"later segment"], 3
    assert (await k.values(), await k.committed()) == expected, "records or commits are lost"
