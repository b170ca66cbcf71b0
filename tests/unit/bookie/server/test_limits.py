"""The limits that connections share: fair semaphores, request memory and the number of connections."""

import asyncio

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from bookkeeper.bookie.server.limits import (
    MIN_MEMORY_FRAMES,
    MIN_PENDING_REQUESTS,
    REQUEST_BYTES,
    FairSemaphore,
    Limits,
    connection_limit,
)
from bookkeeper.config import ServerConfiguration
from tests.support.scale import scaled

from .support import MB, FakeServer, ManualRuntime

# --- fair semaphores ---


async def test_waiting_peers_alternate_and_each_is_served_in_order():
    semaphore = FairSemaphore(1, 1)
    assert semaphore.try_acquire("heavy")
    waiters = {key: semaphore.acquire(key[0]) for key in [*(("heavy", n) for n in range(100)), ("light", 0)]}
    order = [("heavy", -1)]
    for _ in range(4):
        semaphore.release(order[-1][0])
        (granted,) = [key for key, waiter in waiters.items() if waiter.done()]
        del waiters[granted]
        order.append(granted)
    assert order[1:] == [("light", 0), ("heavy", 0), ("heavy", 1), ("heavy", 2)]


async def test_a_peer_at_its_own_limit_does_not_block_others():
    semaphore = FairSemaphore(4, 3)
    assert [semaphore.try_acquire("heavy") for _ in range(4)] == [True, True, True, False]
    waiter = semaphore.acquire("heavy")
    assert semaphore.try_acquire("other")
    assert not waiter.done()
    semaphore.release("heavy")
    assert waiter.done()


async def test_small_requests_do_not_starve_a_large_one():
    semaphore = FairSemaphore(10, 10)
    assert semaphore.try_acquire("a", 6)
    large = semaphore.acquire("b", 8)
    assert not semaphore.try_acquire("c", 1)
    semaphore.release("a", 6)
    assert large.done()


async def test_abandoning_before_or_after_the_grant_leaks_nothing():
    semaphore = FairSemaphore(1, 1)
    semaphore.try_acquire("a")
    before, after, last = (semaphore.acquire(peer) for peer in "bcd")
    semaphore.abandon("b", 1, before)
    semaphore.release("a")
    assert after.done()
    semaphore.abandon("c", 1, after)
    assert last.done()
    semaphore.release("d")
    assert (semaphore.used, semaphore.contended) == (0, False)


@settings(max_examples=scaled(25, 100))
@given(st.lists(st.tuples(st.integers(0, 3), st.integers(1, 6)), max_size=40), st.randoms())
def test_the_limits_hold_and_every_waiter_is_served_eventually(requests, rng):
    async def main():
        semaphore, held, waiting = FairSemaphore(9, 6), [], []

        def check():
            held.extend((peer, units) for peer, units, future in waiting if future.done())
            waiting[:] = [each for each in waiting if not each[2].done()]
            assert semaphore.used == sum(units for _, units in held) <= 9
            assert all(sum(u for p, u in held if p == peer) <= 6 for peer in range(4))

        for peer, units in requests:
            if semaphore.try_acquire(peer, units):
                held.append((peer, units))
            else:
                waiting.append((peer, units, semaphore.acquire(peer, units)))
            while held and rng.random() < 0.3:
                semaphore.release(*held.pop())
            check()
        while held:
            semaphore.release(*held.pop())
            check()
        assert not waiting
        assert (semaphore.used, semaphore.contended) == (0, False)

    asyncio.run(main())


# --- memory ---


def server_with_memory(limit):
    server = FakeServer()
    server.limits.memory_limit = limit
    return server


def connect_holding(server, address, size, last_progress=0.0):
    server.runtime.time = last_progress
    connection = server.connect(address)
    server.limits.charge(connection, size)
    return connection


async def test_exhausted_memory_evicts_the_longest_stalled_connections_of_the_largest_peer():
    """BI-26, FX-61."""
    server = server_with_memory(100 * MB)
    light = connect_holding(server, "light", 10 * MB)
    heavy = [connect_holding(server, "heavy", 8 * MB, last_progress=100.0 - n) for n in range(11)]
    assert not any(each.transport.closing for each in heavy)
    heavy.append(connect_holding(server, "heavy", 8 * MB, last_progress=200.0))
    assert server.limits.memory_used <= 100 * MB * 7 // 8
    assert not light.transport.closing
    assert [each.transport.closing for each in heavy] == [False] * 8 + [True] * 3 + [False]
    assert server.limits.memory_evictions == 3


async def test_sent_responses_are_recounted_before_any_eviction():
    server = server_with_memory(100_000)
    connections = [server.connect(str(n)) for n in range(11)]
    for each in connections:
        each.send(bytes(9000))
    await asyncio.sleep(0)
    for each in connections:
        each.transport.unsent = 1000
    server.limits.charge(connections[0], 5000)
    assert server.limits.memory_used == 16_000
    assert not any(each.transport.closing for each in connections)


async def test_a_removed_connection_is_charged_nothing():
    server = FakeServer()
    connection = connect_holding(server, "x", 60)
    server.limits.remove(connection)
    server.limits.charge(connection, 70)
    server.limits.remove(connection)
    assert (server.limits.memory_used, connection.peer.memory) == (0, 0)


async def test_a_connection_may_queue_a_quarter_of_the_free_memory_and_always_a_minimum():
    server = server_with_memory(100 * MB)
    for more, allowed in (
        (0, 25 * MB // REQUEST_BYTES),
        (60 * MB, 10 * MB // REQUEST_BYTES),
        (40 * MB, MIN_PENDING_REQUESTS),
    ):
        connect_holding(server, "x", more)
        assert server.limits.may_queue(allowed - 1)
        assert not server.limits.may_queue(allowed)


@pytest.mark.parametrize("memory", [100 * MB, 512 * MB, 8 << 30, 256 << 30])
def test_the_default_memory_follows_the_machine_and_read_slots_take_at_most_half(memory):
    config = ServerConfiguration()
    limits = Limits(ManualRuntime(memory), config)
    assert MIN_MEMORY_FRAMES * config.nettyMaxFrameSizeBytes <= limits.memory_total <= 512 * MB
    assert limits.memory_limit >= limits.memory_total / 2
    for slots in (limits.read_slots, limits.priority_read_slots):
        while slots.try_acquire("heavy"):
            pass
        assert slots.used > 0
        assert slots.try_acquire("other")


# --- connections ---


def test_file_descriptors_are_reserved_for_files():
    config = ServerConfiguration()
    assert connection_limit(config, 1024) == 512
    assert connection_limit(config, 4096) == 3072
    assert connection_limit(config, 1 << 20) == 10000
    assert connection_limit(ServerConfiguration(reservedFileDescriptors=1000), 1024) == 24
    assert connection_limit(ServerConfiguration(reservedFileDescriptors=2000), 1024) == 1


async def test_a_new_connection_replaces_the_longest_idle_one_of_the_largest_peer():
    server = FakeServer(maxConnections=8, firstRequestTimeoutMs=10**6)
    connections = [server.connect(address) for address in "aaaaabbc"]
    assert server.connect("d").transport.closing, "none has been idle for long enough"
    server.limits.without_idle.clear()
    for number, each in enumerate(connections):
        each.check_timeouts(100.0 + number)
    connections[4].count_pending(1)
    assert not server.connect("d").transport.closing
    assert [each for each in connections if each.transport.closing] == [connections[3]]
    connections[3].connection_lost(None)
    assert len(server.limits.connections) == 8


async def test_a_busy_peer_at_its_limit_does_not_keep_others_from_replacing_idle_connections():
    server = FakeServer(maxConnections=8, firstRequestTimeoutMs=10**6)
    connections = [server.connect(address) for address in "aaaaaabc"]
    connections[6].check_timeouts(100.0)
    assert server.connect("a").transport.closing
    assert not server.connect("d").transport.closing
    assert [each for each in connections if each.transport.closing] == [connections[6]]


async def test_connections_are_limited_per_address():
    server = FakeServer(maxConnections=100, maxConnectionsPerPeer=3)
    connections = [server.connect("a") for _ in range(4)]
    assert [each.transport.closing for each in connections] == [False, False, False, True]
    assert not server.connect("b").transport.closing
    connections[0].connection_lost(None)
    assert not server.connect("a").transport.closing
    assert [FakeServer(maxConnections=limit).limits.max_peer_connections for limit in (1, 4, 100)] == [1, 4, 75]


async def test_a_peer_starts_afresh_once_all_its_connections_are_aborted():
    """The records of a failed journal are never counted as done."""
    server = FakeServer()
    old = server.connect("a")
    server.scheduler.count_journal_adds(old.peer, MB, 1)
    old.abort()
    assert server.connect("a").peer.journal_bytes == 0
