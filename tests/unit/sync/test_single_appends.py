"""Records of `append_nowait` and `append_soon` share posts, and each still has a future of its own."""

import asyncio
import concurrent.futures
import random
import threading
from contextlib import contextmanager

import pytest

import bookkeeper
from bookkeeper.errors import BackpressureError, BookKeeperError
from bookkeeper.protocol.messages import AddRequest, Status
from bookkeeper.streams.errors import StreamClosedError, TxidOrderError
from bookkeeper.sync import appends
from bookkeeper.sync.shared_futures import ItemFuture, Outcome
from tests.support.fake_bookie import SILENT

from .test_streams import bk as bk
from .test_streams import cluster as cluster
from .test_streams import namespace as namespace


@contextmanager
def loop_held(client):
    """Keep the event loop from taking any post."""
    is_held, may_go = threading.Event(), threading.Event()
    client._thread.call_soon(lambda: (is_held.set(), may_go.wait(30)))
    assert is_held.wait(30)
    try:
        yield
    finally:
        may_go.set()


def stored(namespace):
    with namespace.open_reader("a", tail=False) as reader:
        return [(each.position, each.payload, each.txid) for each in reader]


def test_each_future_gets_the_position_of_its_record_and_a_refused_one_leaves_no_trace(bk, namespace, monkeypatch):
    monkeypatch.setattr(appends, "CHUNK_ENTRIES", 7)
    rng, accepted, called, buffer = random.Random(1), [], [], bytearray(1)
    with namespace.open_writer("a", create=True, policy=bookkeeper.WritePolicy(roll_records=25)) as writer:
        with loop_held(bk):
            for txid in range(1, 100):
                buffer[0] = txid
                future = rng.choice([writer.append_nowait, writer.append_soon])(buffer, txid=txid)
                accepted.append((future, bytes(buffer), txid))
                if txid % 10 == 0:
                    future.add_done_callback(called.append)
                    with pytest.raises(TxidOrderError):
                        writer.append_nowait(b"late", txid=txid - 1)
            assert (future.done(), future.running(), future.cancel()) == (False, True, False)
            with pytest.raises(TimeoutError):
                future.result(0)
        futures = [each for each, _, _ in accepted]
        assert concurrent.futures.wait(futures, 30).done == set(futures)
    assert stored(namespace) == [(future.result(), payload, txid) for future, payload, txid in accepted]
    assert called == futures[9::10]
    with pytest.raises(StreamClosedError):
        writer.append_nowait(b"closed")


def test_threads_keep_their_order_among_all_kinds_of_appends(namespace):
    def append(thread):
        rng, futures = random.Random(thread), {}
        for number in range(200):
            payload = bytes([thread, number])
            if rng.random() < 0.05:
                writer.append_many(iter([payload]))
            else:
                futures[payload] = writer.append_soon(payload)
        return futures

    policy = bookkeeper.WritePolicy(pending_bytes=60)
    with (
        namespace.open_writer("a", create=True, policy=policy) as writer,
        concurrent.futures.ThreadPoolExecutor(3) as pool,
    ):
        results = list(pool.map(append, range(3)))
    positions = {payload: position for position, payload, _ in stored(namespace)}
    for thread, futures in enumerate(results):
        assert [payload[1] for payload in positions if payload[0] == thread] == list(range(200))
        assert all(future.result() == positions[payload] for payload, future in futures.items())


def test_the_capacity_is_free_once_the_last_future_is_done(bk, namespace):
    def append_again(_):
        again.set_result(writer.append_nowait(b"again"))

    again = concurrent.futures.Future()
    with namespace.open_writer("a", create=True, policy=bookkeeper.WritePolicy(pending_bytes=10)) as writer:
        with loop_held(bk):
            futures = [writer.append_nowait(b"12345") for _ in range(2)]
            with pytest.raises(BackpressureError):
                writer.append_nowait(b"full")
            futures[-1].add_done_callback(append_again)
        assert again.result(30).result(30) > futures[-1].result()
    assert [payload for _, payload, _ in stored(namespace)] == [b"12345", b"12345", b"again"]


def test_a_failure_reaches_every_future_and_close(cluster, bk, namespace):
    writer = namespace.open_writer("a", create=True)
    writer.append(b"first")
    for bookie in cluster.bookies:
        bookie.on_request = lambda request: Status.EFENCED if isinstance(request, AddRequest) else None
    with loop_held(bk):
        futures = [writer.append_nowait(b"fenced") for _ in range(3)]
    assert all(isinstance(each.exception(30), BookKeeperError) for each in futures)
    with pytest.raises(BookKeeperError):
        writer.close()


def test_the_futures_fail_if_the_client_ends_first(cluster, bk, namespace):
    writer = namespace.open_writer("a", create=True)
    writer.append(b"first")
    for bookie in cluster.bookies:
        bookie.on_request = lambda _: SILENT
    futures = [writer.append_nowait(b"held") for _ in range(3)]
    bk.close()
    assert all("The client was closed" in str(each.exception(30)) for each in futures)


@pytest.mark.parametrize("is_used_early", [False, True])
async def test_the_items_before_a_failure_keep_their_results(is_used_early):
    batch, error = concurrent.futures.Future(), BookKeeperError("failed")
    futures = [ItemFuture(batch, index) for index in range(3)]
    if is_used_early:
        assert all("running" in repr(each) for each in futures)
    batch.set_result(Outcome(["a", "b"], error))
    assert [each.exception() for each in futures] == [None, None, error]
    assert await asyncio.gather(*map(asyncio.wrap_future, futures), return_exceptions=True) == ["a", "b", error]
    assert set(concurrent.futures.as_completed(futures, 0)) == set(futures)
    assert not hasattr(futures[0], "other")
