"""Dead and replaced stream writers (spec streams §6, §8.7)."""

import asyncio

import pytest

from bookkeeper import LockError, NotOwnerError, StreamClosedError, Visibility, WritePolicy
from bookkeeper.doctor.namespaces import streams as doctor
from bookkeeper.doctor.namespaces.each_stream import check_streams
from bookkeeper.errors import BookKeeperError
from tests.simulation.scenario import play
from tests.simulator.workloads.streams.base import namespace_on
from tests.simulator.world.cluster import STORE

MANUAL = WritePolicy(visibility=Visibility.MANUAL)


async def hidden_records(namespace):
    """Return the streams that `doctor` names for their hidden records."""
    findings = await check_streams(namespace, doctor._stream_checks(namespace, open_ledgers=True))
    assert all(each.name != "streams-unchecked" for each in findings)
    return [each.what.rpartition(": ")[2] for each in findings if each.name == "stream-records-hidden"]


async def hide_last_record(s):
    """Three acknowledged records on machine w, of which readers see two."""
    namespace = await namespace_on(s, "w", explicitLacInterval=0)
    writer = await s.on("w", namespace.open_writer("a", create=True, policy=MANUAL))
    for payload in (b"0", b"1", b"2"):
        await s.on("w", writer.append(payload))
    return writer


async def read_all(namespace, **options):
    async with namespace.open_reader("a", tail=False, **options) as reader:
        return [record.payload async for record in reader]


async def tail(namespace, into):
    async with namespace.open_reader("a") as reader:
        async for record in reader:
            into.append(record.payload)


@pytest.mark.parametrize("readers", [1, 3])
def test_tailing_readers_get_the_last_record_of_a_dead_writer(readers):
    async def scenario(s):
        await hide_last_record(s)
        seen = [[] for _ in range(readers)]
        tasks = [s.begin(f"r{n}", tail(await namespace_on(s, f"r{n}"), seen[n])) for n in range(readers)]
        await asyncio.sleep(30)
        assert seen == [[b"0", b"1"]] * readers
        s.cluster.machine("w").kill()
        await s.until(lambda: seen == [[b"0", b"1", b"2"]] * readers, seconds=10)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

    play(scenario)


@pytest.mark.parametrize("by", ["reader", "maintenance"])
def test_a_later_reader_or_maintenance_recovers_and_doctor_reports_until_then(by):
    async def scenario(s):
        await hide_last_record(s)
        namespace = await namespace_on(s, "r")
        assert await s.on("r", hidden_records(namespace)) == []
        s.cluster.machine("w").kill()
        await asyncio.sleep(5)
        assert await s.on("r", read_all(namespace, recover_abandoned=False)) == [b"0", b"1"]
        assert await s.on("r", hidden_records(namespace)) == ["a"]
        if by == "maintenance":
            assert (await s.on("r", namespace.maintain())).recovered == ["a"]
        assert await s.on("r", read_all(namespace, recover_abandoned=by == "reader")) == [b"0", b"1", b"2"]
        assert await s.on("r", hidden_records(namespace)) == []

    play(scenario)


def test_a_live_writer_without_its_lock_is_not_fenced():
    async def scenario(s):
        writer = await hide_last_record(s)
        namespace, seen = await namespace_on(s, "r"), []
        task = s.begin("r", tail(namespace, seen))
        s.cut("w", STORE)
        for _ in range(5):
            await asyncio.sleep(7)
            assert (await s.on("r", namespace.info("a"))).owner is None
            assert not writer.is_owner
            await s.on("w", writer.append(b"x"))
            assert not (await s.on("r", namespace.maintain())).recovered
        s.cut("w", STORE, False)
        await s.until(lambda: writer.is_owner)
        await s.on("w", writer.confirm_ownership())
        await s.on("w", writer.close())
        assert seen == [b"0", b"1", b"2", *[b"x"] * 5]
        task.cancel()
        await asyncio.wait([task])

    play(scenario)


@pytest.mark.parametrize("successor_stays", [True, False])
@pytest.mark.parametrize("has_segment", [True, False])
def test_a_replaced_owner_learns_it_without_appending(successor_stays, has_segment):
    async def scenario(s):
        old = await s.on("w", (await namespace_on(s, "w")).open_writer("a", create=True))
        if has_segment:
            await s.on("w", old.append(b"red"))
        calls, doubts = [], []

        async def register():
            old.on_ownership_lost(calls.append)
            old.on_ownership_lost(doubts.append, in_doubt=True)
            await old.confirm_ownership()

        await s.on("w", register())
        lost, doubted = s.begin("w", old.ownership_lost()), s.begin("w", old.ownership_lost(in_doubt=True))
        assert old.is_owner
        s.cut("w", STORE)
        new = await s.on("n", (await namespace_on(s, "n")).open_writer("a", lock_timeout=None))
        assert not old.is_owner
        await s.on("n", new.append(b"blue"))
        assert isinstance(doubted.result(), LockError)
        assert [type(each) for each in doubts] == [LockError]
        with pytest.raises(BookKeeperError):
            await s.on("w", old.confirm_ownership())
        if not successor_stays:
            await s.on("n", new.close())
        s.cut("w", STORE, False)
        with pytest.raises(NotOwnerError):
            await s.on("w", old.confirm_ownership())
        assert isinstance(await s.wait(lost), NotOwnerError)
        assert calls == [lost.result()]
        assert len(doubts) == 1
        assert not old.is_owner
        with pytest.raises(NotOwnerError):
            await s.on("w", old.close())
        await s.on("n", new.close())

    play(scenario)


def test_closing_ends_the_wait_and_calls_no_callback():
    async def scenario(s):
        namespace, calls = await namespace_on(s, "w"), []

        async def use():
            async with namespace.open_writer("a", create=True) as writer:
                writer.on_ownership_lost(calls.append, in_doubt=True)
                lost = asyncio.ensure_future(writer.ownership_lost())
            assert isinstance(await lost, StreamClosedError)
            with pytest.raises(StreamClosedError):
                await writer.confirm_ownership()
            await asyncio.sleep(1)
            return writer.is_owner

        assert not await s.on("w", use())
        assert not calls

    play(scenario)


@pytest.mark.parametrize("kind", ["writer", "subscriber"])
def test_a_standby_outlasts_an_outage_of_the_store(kind):
    def opening(namespace):
        if kind == "writer":
            return namespace.open_writer("a", create=True, lock_timeout=None)
        return namespace.open_reader("a", subscriber="s", lock_timeout=None)

    async def scenario(s):
        first = await namespace_on(s, "w")
        await s.on("w", first.create("a"))
        await s.on("w", opening(first))
        standby = s.begin("n", opening(await namespace_on(s, "n")))
        await asyncio.sleep(1)
        s.cut("n", STORE)
        await asyncio.sleep(60)
        s.cut("n", STORE, False)
        await asyncio.sleep(20)
        assert not standby.done()
        s.cluster.machine("w").kill()
        await s.on("n", (await s.wait(standby)).close())

    play(scenario)
