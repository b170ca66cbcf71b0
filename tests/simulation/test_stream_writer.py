"""The stream writer under cancellations and outages, in virtual time (spec streams §8, §15.6)."""

import asyncio

import pytest

from bookkeeper import RetentionMode, RetentionPolicy, StreamPolicy, Visibility, WritePolicy
from bookkeeper.errors import BookKeeperError, NotEnoughBookiesError, NotOwnerError
from bookkeeper.streams.errors import TransmitError
from bookkeeper.streams.writing.sender import Sender
from tests.simulation.scenario import BOOKIES, play
from tests.simulator.runner import check_seed
from tests.simulator.workloads.options import Options
from tests.simulator.workloads.presets.writers import expire_session, fence, records_of
from tests.simulator.workloads.streams.base import namespace_on
from tests.support.scale import scaled


def simulate(body):
    async def scenario(s):
        own, other = await namespace_on(s, "w"), await namespace_on(s, "r")
        await s.on("w", own.create("a"))
        await s.on("w", body(s, own, other))

    play(scenario)


async def payloads(namespace):
    return [record.payload for record in await records_of(namespace)]


def cut_bookies(s, cut=True):
    for bookie in BOOKIES:
        s.cut("w", bookie, cut)


@pytest.mark.parametrize("seed", range(scaled(6, 200)))
def test_accepted_records_are_stored_once_or_reported(seed):
    check_seed(seed, Options("writers"))


@pytest.mark.long
@pytest.mark.parametrize("stored", [0, 1 << 30], ids=["resends everything", "resends nothing"])
def test_the_campaign_finds_a_wrong_resend(monkeypatch, stored):
    requeue = Sender._requeue
    monkeypatch.setattr(Sender, "_requeue", lambda sender, _: requeue(sender, stored))
    with pytest.raises(AssertionError, match=r"twice|position|missing|hole|TxidOrderError"):
        [check_seed(seed, Options("writers")) for seed in range(200)]


def test_reopening_resends_only_the_unstored_part_of_a_batch():
    async def body(s, own, other):
        sent = [bytes([n]) * 10 for n in range(3)]  # two fill an entry; the third lingers
        async with own.open_writer("a", reopen=True, policy=WritePolicy(buffer_bytes=50, linger=100)) as writer:
            await writer.append(b"first")
            for bookie in BOOKIES:
                s.mute(bookie, "w")
            appending = asyncio.ensure_future(writer.append_batch(sent))
            await asyncio.sleep(0.1)
            await s.on("r", fence(other.client, (await own.info("a")).segments[0].ledger_id))
            await asyncio.sleep(5)
            cut_bookies(s, False)
            positions = list(await appending)
        assert [position.segment for position in positions] == [1, 1, 2]
        stored = [(record.position, record.payload) for record in await records_of(own)]
        assert stored[1:] == list(zip(positions, sent, strict=True))

    simulate(body)


@pytest.mark.parametrize("rival", ["idle", "wrote and left", "only recovered"])
def test_a_reopening_writer_does_not_take_the_stream_back(rival):
    async def body(s, own, other):
        writer = await own.open_writer("a", reopen=True)
        await writer.append(b"old")
        s.cut("w", "store")
        expire_session(s, writer)
        new = await s.on("r", other.open_writer("a"))
        if rival == "wrote and left":
            await s.on("r", new.append(b"new"))
        if rival != "idle":
            await s.on("r", new.close())
        s.cut("w", "store", False)
        with pytest.raises(NotOwnerError):
            await writer.append(b"late")
        await s.on("r", new.close())
        assert b"late" not in await payloads(own)

    simulate(body)


def test_too_few_members_postpone_the_roll():
    async def body(s, own, other):
        async with own.open_writer("a", policy=WritePolicy(roll_records=2)) as writer:
            await writer.append(b"0")
            s.cluster.format_bookie("b1")  # without a cookie, no new ledger may name it
            await asyncio.sleep(30)
            assert [(await writer.append(b"x")).segment for _ in range(4)] == [1] * 4
            with pytest.raises(NotEnoughBookiesError):
                await writer.roll()
            await own.client._driver.unwrapped.cookies.create(s.cluster.bookie_id("b1"), b"")
            await asyncio.sleep(30)
            assert (await writer.append(b"y")).segment == 2

    simulate(body)


@pytest.mark.parametrize("read_only", [2, 3])
def test_read_only_bookies_do_not_keep_an_idle_segment_from_expiring(read_only):
    async def body(s, own, other):
        def set_mode(change):
            for name in BOOKIES[:read_only]:
                s.cluster.machine(name).incarnation.context.run(change, s.cluster.bookies[name].state)

        await own.set_policy(StreamPolicy(retention=RetentionPolicy(RetentionMode.AUTO, max_age=60)), "a")
        async with own.open_writer("a") as writer:
            await writer.append(b"old")
            await asyncio.sleep(5)
            set_mode(lambda state: state.to_read_only("a full disk", manual=True))
            await asyncio.sleep(150)
            await own.purge("a")
            assert not await payloads(own)
            set_mode(lambda state: state.to_writable("free space", manual=True))
            await asyncio.sleep(30)
            assert (await writer.append(b"new")).segment == 2
        assert (await payloads(own))[-1] == b"new"

    simulate(body)


@pytest.mark.parametrize("roll", [False, True])
def test_an_append_on_read_only_bookies_raises_a_transmit_error_with_or_without_a_roll(roll):
    async def body(s, own, other):
        writer = await own.open_writer("a")
        await writer.append(b"old")
        await asyncio.sleep(5)
        for name in BOOKIES:
            state = s.cluster.bookies[name].state
            s.cluster.machine(name).incarnation.context.run(state.to_read_only, "a full disk", manual=True)
        await asyncio.sleep(5)
        if roll:
            await writer.roll()
        with pytest.raises(TransmitError) as raised:
            await writer.append(b"new")
        assert isinstance(raised.value, NotEnoughBookiesError)
        await writer.abort()

    simulate(body)


@pytest.mark.parametrize("options", [{}, {"reopen": True, "reopen_timeout": 5}])
def test_a_failed_writer_releases_its_lock(options):
    async def body(s, own, other):
        writer = await own.open_writer("a", **options)
        await writer.append(b"0")
        cut_bookies(s)
        with pytest.raises(BookKeeperError):
            await writer.append(b"1")
        await s.on("r", other.recover("a", lock_timeout=0))
        await writer.close()

    simulate(body)


@pytest.mark.parametrize("visibility", Visibility)
def test_flush_makes_pipelined_records_visible(visibility):
    async def body(s, own, other):
        async with own.open_writer("a", policy=WritePolicy(visibility=visibility, linger=100)) as writer:
            for n in range(3):
                writer.append_nowait(b"x")
                await writer.flush()
                assert len(await payloads(own)) == n + 1

    simulate(body)


@pytest.mark.parametrize("state", ["idle", "close", "abort"])
def test_max_age_expires_an_idle_stream(state):
    async def body(s, own, other):
        await own.set_policy(StreamPolicy(RetentionPolicy(RetentionMode.AUTO, max_age=5)))
        writer = await own.open_writer("a")
        resume = (await writer.append(b"old")).next()
        await writer.flush()
        ledger_id = (await own.info("a")).segments[0].ledger_id
        if state != "idle":
            await getattr(writer, state)()
        await own.purge("a")
        assert await payloads(own) == [b"old"]
        for _ in range(2):
            await asyncio.sleep(6)
            await own.purge("a")
        assert await payloads(own) == []
        assert ledger_id not in [each async for each in own.client.list_ledgers()]
        await writer.close()
        async with own.open_writer("a") as writer:
            await writer.append(b"new")
        await own.purge("a")
        async with own.open_reader("a", resume, tail=False) as reader:
            assert [(record.sequence_id, record.payload) async for record in reader] == [(1, b"new")]

    simulate(body)
