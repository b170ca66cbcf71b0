"""Faults of processes, networks, disks and the metadata store. Each scenario ends with its fault removed."""

import asyncio
import contextlib
import resource
import signal
import uuid

import bookkeeper

from .process import until
from .proxy import REQUESTS, RESPONSES
from .workload import NAMESPACE, Appender

# --- processes ---


async def kill_bookies(cluster, rng):
    await asyncio.gather(*(each.kill() for each in rng.sample(cluster.bookies, rng.choice([1, 1, 2, 4]))))
    await asyncio.sleep(rng.uniform(0, 15))
    await cluster.start_bookies()


async def kill_during_replay(cluster, rng):
    bookie = rng.choice(cluster.bookies)
    await bookie.restart(flushInterval=3_600_000)
    await cluster.settle()
    async with cluster.wide_ledgers(1, 4, 4) as (_, [writer]):
        await writer.append(3000)
        await bookie.kill()
        for _ in range(3):
            assert not await bookie.launch("crash replay"), "there was nothing to replay"
            assert await bookie.exit_code() == -signal.SIGKILL
        await bookie.start()


async def kill_during_compaction(cluster, rng):
    """Nine of ten interleaved ledgers are deleted. Three bookies crash, each in another phase of the compaction."""

    def reclaimed(bookie, writer):
        with contextlib.suppress(FileNotFoundError):
            return not any(writer.name.encode() in log.read_bytes() for log in bookie.ledgers.data.glob("*/*.log"))

    async def crash(bookie, phase, deleted):
        await bookie.restart(f"crash {phase}")
        assert await bookie.exit_code() == -signal.SIGKILL
        await bookie.start()
        await until(lambda: reclaimed(bookie, deleted), f"{bookie.name} to reclaim a deleted ledger", interval=3)

    async with cluster.wide_ledgers(10, 4, 4) as (client, writers):
        await asyncio.gather(*(each.append(150) for each in writers))
        for each in writers[:4] + writers[5:]:
            await cluster.checker.delete(client, each.handle.id)
        victims = zip(rng.sample(cluster.bookies, 3), ("copy", "index", "unlink"), strict=True)
        await asyncio.gather(*(crash(bookie, phase, writers[5]) for bookie, phase in victims))


async def kill_client(cluster, rng):
    client = rng.choice(cluster.clients)
    await client.kill()
    client.start(rng)


async def pause_bookie(cluster, rng):
    with rng.choice(cluster.bookies).paused():
        await asyncio.sleep(rng.choice([2, 7, 20]))


async def pause_and_fence_client(cluster, rng):
    """The client outlasts its session. Meanwhile its ledgers are recovered and its stream is taken over."""
    victim = rng.choice(cluster.clients)
    with victim.paused():
        await asyncio.sleep(15)
        cluster.history.update()
        async with cluster.connect() as client:
            for ledger in list(cluster.history.ledgers.values()):
                if ledger.writer.startswith(victim.name) and not ledger.ended:
                    await cluster.checker.check_ledger(client, ledger.id)


async def exhaust_descriptors(cluster, rng):
    """The bookie may shed load or exit."""
    bookie = rng.choice(cluster.bookies)
    limits = resource.prlimit(bookie.pid, resource.RLIMIT_NOFILE)
    resource.prlimit(bookie.pid, resource.RLIMIT_NOFILE, (8, limits[1]))
    bookie.proxy.reset()
    await asyncio.sleep(12)
    if bookie.running:
        resource.prlimit(bookie.pid, resource.RLIMIT_NOFILE, limits)
    await bookie.restart()


async def step_clock(cluster, rng):
    """The clock is an hour off at start-up, and jumps back while the bookie runs."""
    bookie = rng.choice(cluster.bookies)
    bookie.trigger.touch()
    await bookie.restart(f"clock {rng.choice([-3600, 3600])}")
    await cluster.settle()
    bookie.trigger.unlink()
    await asyncio.sleep(5)


# --- network ---


async def partition(cluster, rng):
    """Cuts off one or two bookies, or cuts a process off from the store; in one direction or both."""
    bookies = [each.proxy for each in rng.sample(cluster.bookies, rng.randint(1, 2))]
    for proxies in (bookies, rng.choice(cluster.bookies + cluster.clients).route):
        directions = rng.choice([[REQUESTS], [RESPONSES], [REQUESTS, RESPONSES]])
        with contextlib.ExitStack() as stack:
            for proxy in proxies:
                stack.enter_context(proxy.holding(*directions))
            await asyncio.sleep(rng.uniform(3, 16))


async def half_open_connections(cluster, rng):
    """The old connections never recover, so the clients make progress only if they replace them."""
    for proxy in [each.proxy for each in cluster.bookies] + rng.choice(cluster.clients).route:
        proxy.make_half_open()
    await asyncio.sleep(2)
    await cluster.progress()
    for each in cluster.bookies:
        each.proxy.reset()


async def reset_connections(cluster, rng):
    for _ in range(8):
        for proxy in [each.proxy for each in cluster.bookies] + rng.choice(cluster.bookies + cluster.clients).route:
            proxy.reset()
        await asyncio.sleep(1)


async def garble_traffic(cluster, rng):
    """Frames arrive byte by byte, and entries in responses have a flipped bit."""

    async def garble(direction, data):
        if direction == RESPONSES and (at := data.find(b"client-")) >= 0:
            data = data[:at] + b"C" + data[at + 1 :]
        for byte in data[:40]:
            yield bytes([byte])
            await asyncio.sleep(0.001)
        yield data[40:]

    with rng.choice(cluster.bookies).proxy.filtering(garble):
        await asyncio.sleep(8)


async def slow_bookie(cluster, rng):
    async def throttle(direction, data):
        await asyncio.sleep(len(data) / 10_000)
        yield data

    with rng.choice(cluster.bookies).proxy.filtering(throttle):
        await asyncio.sleep(12)
        await cluster.progress()


# --- disks ---


async def full_disk(cluster, rng):
    """One bookie's ledger disk and another's journal disk fill up. Only the second may exit."""
    first, second = rng.sample(cluster.bookies, 2)
    with first.ledgers.full(), second.journal.full():
        await asyncio.sleep(15)
        assert first.id in await cluster.run("shell", "listbookies", "-ro")
    await second.restart()


async def power_loss(cluster, rng):
    for bookies in ([rng.choice(cluster.bookies)], cluster.bookies):
        await asyncio.gather(*(each.kill() for each in bookies))
        await asyncio.gather(*(disk.lose_power() for each in bookies for disk in each.disks))
        await cluster.start_bookies()
        await cluster.settle()


async def sync_error(cluster, rng):
    """A bookie must exit after one failed sync: a second attempt could report success for lost pages."""
    bookie = rng.choice(cluster.bookies)
    await bookie.restart(f"sync-error {rng.choice(['.txn', '.log'])}")
    await cluster.settle()
    bookie.trigger.touch()
    assert await bookie.exit_code() != 0
    await bookie.start()


async def sync_stall(cluster, rng):
    bookie = rng.choice(cluster.bookies)
    await bookie.restart("sync-stall")
    await cluster.settle()
    async with cluster.wide_ledgers(1, 4, 2) as (_, [writer]):
        bookie.trigger.touch()
        await writer.append(500)
        await asyncio.sleep(10)
        bookie.trigger.unlink()


# --- metadata store ---


async def lagging_follower(cluster, rng):
    with rng.choice(await cluster.store.with_role("follower")).lagging():
        await asyncio.sleep(rng.uniform(2, 8))


async def take_over_during_lag(cluster, rng):
    """A standby sees a new segment through the leader, and looks up its ledger on a follower that lags."""
    leader = rng.choice(await cluster.store.with_role("leader"))
    follower = rng.choice(await cluster.store.with_role("follower"))
    name = f"take-over-{uuid.uuid4().hex[:8]}"
    async with (
        bookkeeper.connect(cluster.store.uri_of(leader)) as current,
        bookkeeper.connect(cluster.store.uri_of(follower)) as behind,
        bookkeeper.open_namespace(NAMESPACE, client=current) as owner,
        bookkeeper.open_namespace(cluster.store.namespace_at(leader, NAMESPACE), client=behind) as standby,
    ):

        async def write(namespace):
            writer = await namespace.open_writer(name, create=True)
            await Appender(cluster.history, "operator", writer, name).append(100)
            await writer.abort()

        await write(standby)
        with follower.lagging():
            await write(owner)
            take_over = asyncio.create_task(write(standby))
            await asyncio.wait([take_over], timeout=3)
        await take_over


async def leader_loss(cluster, rng):
    await rng.choice(await cluster.store.with_role("leader")).kill()
    await asyncio.sleep(rng.uniform(1, 6))
    await cluster.store.start()


async def pause_store_server(cluster, rng):
    with rng.choice(cluster.store.servers).paused():
        await asyncio.sleep(rng.uniform(3, 15))


async def store_outage(cluster, rng):
    await cluster.store.stop()
    await asyncio.sleep(rng.uniform(2, 25))
    await cluster.store.start()
