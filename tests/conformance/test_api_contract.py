"""One contract for ledgers and streams, asyncio and sync.

Sync calls run in threads while the fake bookies run on the test's loop. A sync call is "cancelled" by its timeout.
"""

import asyncio
import itertools
from contextlib import suppress

import pytest

import bookkeeper
import bookkeeper.sync
from bookkeeper import BackpressureError, BookKeeperError, StreamClosedError, WritePolicy
from bookkeeper.config import ClientConfiguration
from bookkeeper.errors import LedgerClosedError
from bookkeeper.protocol.messages import AddRequest
from tests.support.fake_bookie import HOLD, FakeCluster
from tests.support.waiting import until

BOUND = 2000


class Api:
    """One of the four APIs, with every call awaitable."""

    def __init__(self, cluster, flavour):
        self.cluster = cluster
        self.sync = flavour.startswith("sync")
        self.stream = flavour.endswith("stream")

    async def call(self, function, *args, **keywords):
        if self.sync:
            return await asyncio.to_thread(function, *args, **keywords)
        return await function(*args, **keywords)

    async def open(self):
        module = bookkeeper.sync if self.sync else bookkeeper
        config = ClientConfiguration(maxPendingAddBytes=BOUND)
        self.client = await self.call(module.connect, self.cluster.uri, config=config)
        if self.stream:
            self.namespace = await self.call(module.open_namespace, "/ns", client=self.client, create=True)
            policy = WritePolicy(pending_bytes=BOUND, roll_records=25)
            self.writer = await self.call(self.namespace.open_writer, "a", create=True, policy=policy)
        else:
            self.writer = await self.call(self.client.create_ledger)

    async def close(self):
        await self.call(self.writer.close, **({} if self.stream else {"drain": True}))

    async def stored(self):
        await self.close()
        if self.stream:
            items = reader = await self.call(self.namespace.open_reader, "a", tail=False)
        else:
            reader = await self.call(self.client.open_ledger, self.writer.id)
            items = reader.entries()
        found = await self.call(list, items) if self.sync else [item async for item in items]
        await self.call(reader.close)
        return [item.payload if self.stream else item.data for item in found]

    async def interrupted(self, step, function, *args, **keywords):
        """Return [result], or [] if the call was cancelled at its `step`-th suspension."""
        with suppress(TimeoutError):
            if self.sync:
                return [await self.call(function, *args, **keywords, timeout=1e-4 * (1.7**step - 1))]
            async with asyncio.timeout(None) as limit:
                return [await CancelledAt(step, limit, function(*args, **keywords))]
        return []

    def hold(self, held):
        for bookie in self.cluster.bookies:
            bookie.on_request = lambda request: HOLD if held and isinstance(request, AddRequest) else None
            bookie.release()

    def received(self, payload):
        ledgers = (ledger for bookie in self.cluster.bookies for ledger in bookie.ledgers.values())
        return any(payload in bytes(entry) for ledger in ledgers for entry in ledger.entries.values())


class CancelledAt:
    """Runs a coroutine and lets a timeout expire when it suspends for the `step`-th time."""

    def __init__(self, step, limit, work):
        self.step, self.limit, self.work = step, limit, work

    def __await__(self):
        resume, value = self.work.send, None
        for suspension in itertools.count():
            try:
                awaited = resume(value)
            except StopIteration as done:
                return done.value
            if suspension == self.step:
                self.limit.reschedule(0)
            try:
                resume, value = self.work.send, (yield awaited)
            except BaseException as error:
                resume, value = self.work.throw, error


@pytest.fixture(params=["asyncio ledger", "sync ledger", "asyncio stream", "sync stream"])
async def api(request, tmp_path):
    cluster = FakeCluster(3, f"sqlite://{tmp_path}/metadata.db")
    await cluster.start()
    api = Api(cluster, request.param)
    await api.open()
    yield api
    api.hold(False)
    with suppress(BookKeeperError):
        await api.close()
    await api.call(api.client.close)
    await cluster.close()


streams_only = pytest.mark.parametrize("api", ["asyncio stream", "sync stream"], indirect=True)


async def test_invalid_payloads_are_refused_at_the_call(api):
    writer = api.writer
    for wrong, error in [("text", TypeError), (3, TypeError), (None, TypeError), (bytes(6 << 20), BookKeeperError)]:
        for append, argument in [(writer.append, wrong), (writer.append_soon, wrong), (writer.append_many, [wrong])]:
            with pytest.raises(error):
                await api.call(append, argument)
        with pytest.raises(error):
            writer.append_nowait(wrong)
    with pytest.raises(TypeError):
        await api.call(writer.append_many, b"abc")
    with pytest.raises(TypeError):
        await api.call(writer.append_many, iter([b"before", "text", b"after"]))
    await api.call(writer.append, b"")
    assert await api.stored() == [b"before", b""]


async def test_reused_buffers_are_copied(api):
    def refilled(letters):
        buffer = bytearray(1)
        for buffer[0] in letters:
            yield buffer
        buffer[0] = 0

    await api.call(api.writer.append_many, refilled(b"abc"))
    for buffer in refilled(b"def"):
        api.writer.append_nowait(memoryview(buffer))
    for buffer in refilled(b"gh"):
        await api.call(api.writer.append_soon, buffer)
    assert b"".join(await api.stored()) == b"abcdefgh"


async def test_cancellation_at_every_await_ends_only_the_wait(api):
    writer, numbers, required = api.writer, (b"%0900d" % n for n in itertools.count()), []
    for name in ["flush", "append", "append_soon", "append_many", *["roll"] * api.stream]:
        for step in itertools.count():
            for _ in range(2):  # nearly fills the bound, so the call also waits for capacity
                required.append(next(numbers))
                await api.call(writer.append_soon, required[-1])
            own = [next(numbers) for _ in range({"append_many": 3, "flush": 0, "roll": 0}.get(name, 1))]
            if await api.interrupted(step, getattr(writer, name), *([own] if name == "append_many" else own)):
                required += own
                break
    await api.call(writer.flush)
    await api.interrupted(0, writer.close)
    stored = await api.stored()
    assert stored == sorted(set(stored))
    assert set(required) <= set(stored)


async def test_concurrent_callers_keep_their_own_order(api):
    async def caller(name):
        for n in range(0, 20, 4):
            await api.call(api.writer.append_soon, bytes([name, n]))
            await api.call(api.writer.append_many, iter([bytes([name, n + 1]), bytes([name, n + 2])]))
            await api.call(api.writer.append, bytes([name, n + 3]))

    await asyncio.gather(*map(caller, range(4)))
    stored = await api.stored()
    assert [[n for who, n in stored if who == name] for name in range(4)] == [list(range(20))] * 4


async def test_use_after_close_is_refused(api):
    api.writer.append_nowait(b"a")
    await api.close()
    closed = StreamClosedError if api.stream else LedgerClosedError
    for append, argument in [(api.writer.append, b"b"), (api.writer.append_many, [b"b"])]:
        with pytest.raises(closed):
            await api.call(append, argument)
    with pytest.raises(closed):
        await asyncio.wrap_future(api.writer.append_nowait(b"b"))
    assert await api.stored() == [b"a"]


async def test_items_of_a_slow_iterable_are_sent_as_they_arrive(api):
    items, loop = [b"first item", b"second item", b"third item"], asyncio.get_running_loop()

    async def arrival(item):
        await until(lambda: api.received(item))

    def blocking():
        for item in items:
            yield item
            asyncio.run_coroutine_threadsafe(arrival(item), loop).result()

    async def asynchronous():
        for item in items:
            yield item
            await arrival(item)

    await api.call(api.writer.append_many, blocking() if api.sync else asynchronous())
    assert await api.stored() == items


async def test_backpressure_refuses_at_the_call_and_leaves_no_hole(api):
    api.hold(True)
    accepted = []
    for n in range(100):
        with suppress(BackpressureError):
            api.writer.append_nowait(b"%0100d" % n)
            accepted.append(b"%0100d" % n)
    assert 0 < len(accepted) <= BOUND // 100
    assert not await api.interrupted(0, api.writer.append, b"never accepted")
    waiting = asyncio.ensure_future(api.call(api.writer.append_soon, b"last"))
    api.hold(False)
    await waiting
    assert await api.stored() == [*accepted, b"last"]


@pytest.mark.parametrize("barrier", ["flush", "close"])
async def test_a_failure_that_nobody_awaited_is_raised(api, barrier):
    await api.call(api.writer.append, b"a")
    await api.call(api.writer.flush)
    for bookie in api.cluster.bookies:
        for ledger in bookie.ledgers.values():
            ledger.fenced = True
    future = api.writer.append_nowait(b"b")
    await until(future.done)
    with pytest.raises(BookKeeperError):
        await (api.close() if barrier == "close" else api.call(api.writer.flush))
    assert future.exception() is not None
    if api.stream:
        await api.close()


@streams_only
async def test_transaction_ids_are_checked_at_the_call(api):
    api.writer.append_nowait(b"a", txid=5)
    for txid, error in [(4, bookkeeper.TxidOrderError), (1 << 63, bookkeeper.TxidOrderError), (6.5, TypeError)]:
        with pytest.raises(error):
            api.writer.append_nowait(b"b", txid=txid)
        with pytest.raises(error):
            await api.call(api.writer.append_batch, [b"b", b"c"], txids=[5, txid])
    assert api.writer.last_txid == await api.call(api.writer.flush) == 5
    assert await api.stored() == [b"a"]


@streams_only
async def test_a_cancelled_open_or_close_keeps_no_lock(api):
    await api.close()
    namespace = api.namespace
    for opener, options in [
        (namespace.open_writer, {}),
        (namespace.open_reader, {"subscriber": "s", "exclusive": True}),
    ]:
        for step in itertools.count():
            if opened := await api.interrupted(step, opener, "a", **options):
                break
        assert step > 0
        await api.interrupted(0, opened[0].close)
        await api.call((await api.call(opener, "a", **options)).close)


@streams_only
async def test_a_shared_reader_delivers_each_record_once_until_it_is_closed(api):
    reader, got = await api.call(api.namespace.open_reader, "a"), []

    async def by_read():
        while records := await api.call(reader.read, 3):
            got.extend(records)

    async def by_iteration():
        if api.sync:
            await api.call(lambda: [got.append(record) for record in reader])
        else:
            [got.append(record) async for record in reader]

    assert await api.interrupted(0, reader.read) in ([], [[]])
    consumers = asyncio.gather(by_read(), by_read(), by_iteration())
    for first in range(0, 60, 10):
        await api.call(api.writer.append_batch, [bytes([n]) for n in range(first, first + 10)])
    await until(lambda: len(got) >= 60 and getattr(reader, "_reader", reader)._waiters == 3)
    await api.call(reader.close)
    await consumers
    assert sorted(record.payload[0] for record in got) == list(range(60))
