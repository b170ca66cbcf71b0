"""Bookies push each entry to tailing readers as soon as it is confirmed (spec client §9.11). Times are virtual."""

import asyncio
from contextlib import aclosing

import pytest

from bookkeeper.bookie.server.service import RequestService
from bookkeeper.errors import ClientClosedError, NoSuchLedgerOnMetadataError
from bookkeeper.protocol import push
from bookkeeper.protocol.messages import AuthRequest
from bookkeeper.types import WriteFlag
from tests.simulator.checkers.history import payload
from tests.simulator.checkers.wire import NOTICED, PUSHED
from tests.simulator.workloads.ledgers.programs import PASSWORD

from .scenario import play

QUORUMS = pytest.mark.parametrize("quorums", [(3, 3, 2), (3, 2, 2), (3, 1, 1), (1, 1, 1)])
AT_ONCE = 0.12  # a simulated link sometimes takes 50 ms


class Tail:
    """A reader that runs while `running` is set."""

    @classmethod
    async def start(cls, s, writer, first=0, **settings):
        self = cls()
        self.s, self.writer, self.bk = s, writer, await s.connect("r", **settings)
        self.reader, self.seen, self.running = await s.open(self.bk, writer.id), [], asyncio.Event()
        self.running.set()
        self.task = s.begin("r", self._run(first))
        await asyncio.sleep(0.2)
        return self

    async def _run(self, first):
        async with aclosing(self.reader.tail(first)) as entries:
            async for entry in entries:
                assert entry.entry_id == first + len(self.seen)
                self.seen.append(entry)
                await self.running.wait()

    @property
    def source(self):
        return self.reader._feeds[0]._sources[0].connection.bookie.partition(":")[0]

    async def follows(self, count=6, limit=AT_ONCE, behind=0):
        for _ in range(count):
            await self.s.append(self.writer)
            await asyncio.sleep(limit)
            last = self.writer.last_add_confirmed - behind
            assert [each.data for each in self.seen[-1:]] == [payload(self.writer.id, last)] * (last >= 0)
            assert last < 0 or self.seen[-1].entry_id == last

    async def finish(self):
        await self.s.on("w", self.writer.close())
        await self.s.wait(self.task)
        assert self.seen[-1].entry_id == self.writer.last_add_confirmed
        await self.s.on("r", self.reader.close())


async def tailed(s, quorums=(3, 3, 2), **writer_settings):
    return await Tail.start(s, await s.create(await s.connect("w", **writer_settings), *quorums))


def total(s, read):
    return sum(read(bookie.parts.service.context.stats) for bookie in s.cluster.bookies.values())


def subscriptions(s):
    return total(s, lambda stats: stats.subscriptions)


@QUORUMS
@pytest.mark.parametrize("protocol", ["auto", "v3"])
def test_each_entry_arrives_without_a_later_one_or_a_read(quorums, protocol):
    async def scenario(s):
        tail = await tailed(s, quorums, explicitLacInterval=0)
        await tail.follows(30)
        assert total(s, lambda stats: stats.READ_ENTRY.succeeded) == 0
        for idle in (4, 20):  # the reader polls as well, and the writer rests
            await asyncio.sleep(idle)
            await tail.follows()
        await tail.finish()

    play(scenario, protocol=protocol)


@QUORUMS
def test_the_entries_of_a_writer_without_the_extension_arrive_with_its_next_append(quorums):
    async def scenario(s):
        tail = await tailed(s, quorums, explicitLacInterval=0, pushExtensionEnabled=False)
        await tail.follows(12, behind=1)
        assert PUSHED in s.world.seen
        assert NOTICED not in s.world.seen
        await tail.finish()

    play(scenario)


@pytest.mark.parametrize("old", [["b1"], ["b1", "b2"], ["b1", "b2", "b3"]])
def test_bookies_without_the_extension_get_none_of_its_frames(old, monkeypatch):
    """The checker of the traffic fails the run on such a frame."""

    def dispatch(self, connection, call, dispatch=RequestService._dispatch):
        if isinstance(call.request, AuthRequest) and self.runtime.hostname() in old:
            call.request.extensions = None
        dispatch(self, connection, call)

    async def scenario(s):
        tail = await tailed(s)
        await tail.follows(limit=1)
        assert (PUSHED in s.world.seen) == (len(old) == 1)
        await tail.finish()

    monkeypatch.setattr(RequestService, "_dispatch", dispatch)
    play(scenario)


def test_an_entry_is_not_delivered_before_its_ack_quorum():
    """PI-21."""

    async def scenario(s):
        tail = await tailed(s, addEntryTimeoutSec=60)
        await tail.follows(2)
        for name in sorted({"b1", "b2", "b3"} - {tail.source}):
            s.mute("w", name)
        (append,) = s.push(tail.writer)
        await asyncio.sleep(8)
        assert s.tap.promises[tail.source].has(tail.writer.id, 2)
        assert len(tail.seen) == 2
        s.world.heal()
        await s.wait(append)
        await tail.finish()

    play(scenario)


def test_a_deferred_sync_entry_is_delivered_once_it_is_forced():
    async def scenario(s):
        tail = await Tail.start(s, await s.create(await s.connect("w"), write_flags=WriteFlag.DEFERRED_SYNC))
        await s.append(tail.writer, 3)
        await asyncio.sleep(1)
        assert tail.seen == []
        await s.on("w", tail.writer.force())
        await asyncio.sleep(AT_ONCE)
        assert len(tail.seen) == 3
        await tail.finish()

    play(scenario)


TROUBLES = {
    "killed": lambda s, name: s.cluster.machine(name).kill(),
    "powered off": lambda s, name: s.cluster.machine(name).power_off(),
    "cut off from the writer": lambda s, name: s.cut("w", name),
    "behind the writer": lambda s, name: setattr(s.world.link("w", name), "latency", 0.7),
    "far from the reader": lambda s, name: setattr(s.world.link(name, "r"), "latency", 0.7),
}


@pytest.mark.parametrize("trouble", TROUBLES)
@pytest.mark.parametrize(("bookies", "quorums"), [(3, (3, 3, 2)), (4, (3, 3, 2)), (5, (4, 3, 2))])
def test_a_reader_leaves_a_troubled_source(bookies, quorums, trouble):
    async def scenario(s):
        tail = await tailed(s, quorums)
        await tail.follows()
        TROUBLES[trouble](s, tail.source)
        await tail.follows(4, limit=0.9)
        await tail.follows(40)
        await tail.finish()

    play(scenario, bookies=bookies)


def test_a_reader_subscribes_again_after_all_bookies_have_lost_power():
    async def scenario(s):
        tail = await tailed(s)
        await tail.follows()
        for name in s.cluster.names:
            s.cluster.machine(name).power_off()
        await asyncio.sleep(5)
        await s.start(*s.cluster.names)
        await s.until(lambda: subscriptions(s) == 3)
        await tail.follows()
        await tail.finish()

    play(scenario)


@pytest.mark.parametrize(("size", "count"), [(10, 700), (200_000, 12), (1_200_000, 2)])
@pytest.mark.parametrize("quorums", [(3, 3, 2), (3, 2, 2)])
def test_credit_bounds_what_a_stalled_reader_holds(quorums, size, count):
    async def scenario(s):
        bk = await s.connect("w")
        shape = dict(zip(("ensemble_size", "write_quorum", "ack_quorum"), quorums, strict=True))
        writer = await s.on("w", bk.create_ledger(**shape, password=PASSWORD))
        tail, sent = await Tail.start(s, writer), [number.to_bytes(size) for number in range(count)]
        tail.running.clear()
        for start in range(0, count, step := count // 70 or 1):
            await s.on("w", writer.append_many(sent[start : start + step]))
        held = tail.reader._feeds[0].entries.values()
        assert len(held) < count - 1
        assert sum(map(len, held)) <= push.MAX_CREDIT * (quorums[0] - quorums[1] + 1)
        tail.running.set()
        await s.until(lambda: len(tail.seen) == count, 2)
        assert [each.data for each in tail.seen] == sent
        await tail.finish()

    play(scenario)


@pytest.mark.parametrize("end", ["cancel", "close", "kill"])
def test_interest_ends_with_the_reader(end):
    async def scenario(s):
        tail = await tailed(s)
        await tail.follows()
        assert subscriptions(s) == 3
        if end == "kill":
            s.cluster.machine("r").kill()
        elif end == "cancel":
            tail.task.cancel()
        else:
            tail.running.clear()
            await s.on("r", tail.reader.close())
        for _ in range(2):
            notices = s.world.seen[NOTICED]
            for _ in range(10):
                await s.append(tail.writer)
                await asyncio.sleep(0.5)
        assert (subscriptions(s), s.world.seen[NOTICED]) == (0, notices)
        assert not any(bookie.parts.service.reads.polls.waiting for bookie in s.cluster.bookies.values())

    play(scenario)


def test_a_tail_ends_with_a_recovery_a_deletion_or_its_client():
    async def scenario(s):
        recovered, deleted, closed = [await tailed(s) for _ in range(3)]
        await recovered.follows()
        await s.recover(other := await s.connect("other"), recovered.writer.id)
        await s.wait(recovered.task)
        s.ledger(deleted.writer).delete_started = True
        await s.on("other", other.delete_ledger(deleted.writer.id))
        with pytest.raises(NoSuchLedgerOnMetadataError):
            await s.wait(deleted.task)
        await s.on("r", closed.bk.close())
        with pytest.raises(ClientClosedError):
            await s.wait(closed.task)
        await s.until(lambda: subscriptions(s) == 0)
        for each in (recovered, deleted):
            await s.on("r", each.reader.close())

    play(scenario)


def test_a_reader_may_start_at_a_later_entry():
    async def scenario(s):
        tail = await Tail.start(s, await s.create(await s.connect("w")), first=80)
        await s.append(tail.writer, 80)
        assert not tail.reader._feeds[0].entries
        await tail.follows()
        await tail.finish()

    play(scenario)


def test_a_damaged_push_is_replaced_by_a_read(monkeypatch):
    async def scenario(s):
        tail = await tailed(s, explicitLacInterval=0)
        monkeypatch.setattr(push, "pack", lambda parts, pack=push.pack: pack(each[:-1] + b"?" for each in parts))
        await tail.follows(3, limit=0.3)
        await tail.finish()

    play(scenario)


def test_explicit_lacs_are_batched_and_survive_a_power_loss(monkeypatch):
    sizes = []
    monkeypatch.setattr(
        push.WriteLacs, "encode", lambda self, old=push.WriteLacs.encode: sizes.append(len(self.lacs)) or old(self)
    )

    async def scenario(s):
        bk = await s.connect("w")
        writers = [await s.create(bk) for _ in range(20)]
        for _ in range(2):
            await asyncio.gather(*map(s.append, writers))
            await asyncio.sleep(1.5)
        assert max(sizes) >= 5
        for name in s.cluster.names:
            s.cluster.machine(name).power_off()
        await asyncio.sleep(5)
        await s.start(*s.cluster.names)
        other = await s.connect("r")
        for writer in writers:
            reader = await s.open(other, writer.id)
            assert reader.last_add_confirmed == 1
            await s.on("r", reader.close())

    play(scenario, settings={"journalDirectories": "/journal1,/journal2", "flushInterval": 600_000})
