"""Faults of processes, networks, disks and the metadata store. Each scenario ends with its fault removed."""

import asyncio
import contextlib
import resource
import signal
import uuid

import bookkeeper
from bookkeeper.bookie.storage.engines import DB

from .process import until
from .proxy import REQUESTS, RESPONSES
from .workload import NAMESPACE, Appender, new_ledger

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
            return not any(
                writer.name.encode() in log.read_bytes() for log in bookie.ledgers.data.glob("*/current/*.log")
            )

    async def crash(bookie, phase, deleted):
        await bookie.restart(f"crash {phase}")
        assert await bookie.exit_code() == -signal.SIGKILL
        await bookie.start(majorCompactionThreshold=1)  # the ledgers may be a small part of their first log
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


async def reuse_address(cluster, rng):
    """One bookie's address leads to another bookie for a while. Ledgers written meanwhile are then recovered."""
    moved, successor = rng.sample(cluster.bookies, 2)
    async with cluster.connect() as client, contextlib.AsyncExitStack() as stack:
        with moved.proxy.leading_to(successor.proxy):
            writers = await _open_ledgers(cluster, client, stack)
        for writer in writers:
            await cluster.checker.check_ledger(client, writer.handle.id)


async def _open_ledgers(cluster, client, stack):
    """Writers whose entries were all in flight together, so that only the bookies know where each ledger ends."""
    writers = [await stack.enter_async_context(new_ledger(client, cluster.history, (3, 2, 2))) for _ in range(8)]
    await asyncio.gather(*(each.append(30) for each in writers))
    cluster.history.update()
    return writers


async def refuse_connections(cluster, rng):
    """Two bookies stay registered, but refuse every client. A writer that needs only two continues."""
    refusing = rng.sample(cluster.bookies, 2)
    async with (
        _repair_paused(cluster),
        cluster.connect() as client,
        new_ledger(client, cluster.history, (3, 3, 2)) as writer,
    ):
        for bookie in refusing:
            bookie.proxy.stop()
        for _ in range(100):
            await writer.append(2)
            await asyncio.sleep(0.15)
        assert len((await client.get_ledger_metadata(writer.handle.id)).ensembles) <= 10
        for bookie in refusing:
            await bookie.proxy.start()


@contextlib.asynccontextmanager
async def _repair_paused(cluster):
    """Otherwise autorecovery closes a scenario's open ledgers before its fault takes effect."""
    await cluster.run("shell", "autorecovery", "-disable")
    yield
    await cluster.run("shell", "autorecovery", "-enable")


# --- disks ---


async def swap_mounts(cluster, rng):
    """A bookie's ledger directories are at each other's mount points after a restart, while ledgers are recovered."""
    bookie = rng.choice([each for each in cluster.bookies if each.engine == DB])
    one, other = bookie.ledger_directories

    async def swap():
        await bookie.stop()
        spare = one.rename(one.with_name("spare"))
        other.rename(one)
        spare.rename(other)

    async with _repair_paused(cluster), cluster.connect() as client, contextlib.AsyncExitStack() as stack:
        writers = await _open_ledgers(cluster, client, stack)
        await swap()
        if not await bookie.launch():
            assert str(one) in bookie.output().splitlines()[-1]
            await swap()
            await bookie.start()
        for writer in writers:
            await cluster.checker.check_ledger(client, writer.handle.id)


async def roll_back_disks(cluster, rng):
    """A bookie's disks return to a snapshot that lacks acknowledged entries of open ledgers."""
    await cluster.repaired()
    bookie = rng.choice(cluster.bookies)
    disks = rng.choice([[bookie.ledgers], bookie.disks, bookie.disks])
    with bookie.paused():
        await asyncio.gather(*(disk.snapshot() for disk in disks))
    await cluster.settle()
    async with _repair_paused(cluster), cluster.connect() as client, contextlib.AsyncExitStack() as stack:
        writers = await _open_ledgers(cluster, client, stack)
        await bookie.stop()
        await asyncio.gather(*(disk.roll_back() for disk in disks))
        await bookie.start()
        for writer in writers:
            await cluster.checker.check_ledger(client, writer.handle.id)
    await cluster.repaired()


async def hang_disks(cluster, rng):
    """No sync returns until the bookie is read-only and `doctor` has named it."""
    bookie = rng.choice(cluster.bookies)
    await bookie.restart("sync-hang")
    await cluster.settle()
    bookie.trigger.touch()

    async def reported():
        _, report = await cluster.attempt("doctor")
        return f"a disk hangs on {bookie.id}" in report and bookie.id in await cluster.run(
            "shell", "listbookies", "-ro"
        )

    await until(reported, "the hanging disk to be reported", interval=5)
    await cluster.progress()
    bookie.trigger.unlink()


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
    """A failed sync is never repeated: a second attempt could report success for lost pages."""
    bookie, suffix = rng.choice(cluster.bookies), rng.choice([".txn", ".log"])
    policy = rng.choice(["exit", "continue"])
    await bookie.restart(f"sync-error {suffix}", diskFailurePolicy=policy)
    await cluster.settle()
    logged = len(bookie.output())
    bookie.trigger.touch()
    if policy == "exit":
        assert await bookie.exit_code() != 0
    else:
        reaction = "serving only reads" if suffix == ".txn" else "restarting in this process"
        await until(lambda: reaction in bookie.output()[logged:], reaction)
        await cluster.settle()
    await bookie.restart()


async def fail_disk(cluster, rng):
    """One ledger directory fails. The bookie refills a substitute, is killed, and later gets the directory back."""
    await cluster.repaired()
    bookie = rng.choice(cluster.bookies)
    directory = rng.choice(bookie.ledger_directories)
    await bookie.restart(f"disk-error {directory}", diskFailureTimeoutSec=5)
    await cluster.settle()
    bookie.trigger.touch()

    async def refilled():
        report = (await cluster.attempt("doctor", "--json"))[1]
        return "disk-failed" in report and "refilling" not in report

    await until(refilled, "the failed disk to be refilled", interval=5)
    await cluster.settle()
    await bookie.kill()
    await bookie.start(f"disk-error {directory}")
    await cluster.settle()
    await bookie.stop()
    bookie.trigger.unlink()
    await cluster.run("shell", "restore-disk", str(directory), "--conf", bookie.conf)
    await bookie.start()
    await cluster.repaired()


async def sync_stall(cluster, rng):
    bookie = rng.choice(cluster.bookies)
    await bookie.restart("sync-stall")
    await cluster.settle()
    async with cluster.wide_ledgers(1, 4, 2) as (_, [writer]):
        bookie.trigger.touch()
        await writer.append(500)
        await asyncio.sleep(10)
        bookie.trigger.unlink()


@contextlib.contextmanager
def _outage(cluster, rng, action, root_of):
    """Usually hits all bookies, as shared storage does. They must run with the injection `outages`."""
    bookies = rng.sample(cluster.bookies, rng.choice([1, 4, 4]))
    for each in bookies:
        each.trigger.write_text(f"{action} {root_of(each)}")
    yield
    for each in bookies:
        each.trigger.unlink()


async def journal_outage(cluster, rng):
    with _outage(cluster, rng, "error", lambda bookie: bookie.journal.data):
        await asyncio.sleep(rng.choice([1, 25]))
    await asyncio.sleep(2)


async def storage_outage(cluster, rng):
    """One ledger disk fails, or all disks."""
    root_of = rng.choice([lambda bookie: bookie.ledger_directories[1], lambda bookie: bookie.conf.parent])
    with _outage(cluster, rng, "error", root_of):
        await asyncio.sleep(rng.choice([15, 40]))


async def pause_ledger_disks(cluster, rng):
    with _outage(cluster, rng, "hang", lambda bookie: bookie.ledgers.data):
        await asyncio.sleep(45)
        await cluster.progress()


async def fill_ledger_disks(cluster, rng):
    with contextlib.ExitStack() as stack:
        for each in rng.sample(cluster.bookies, rng.choice([1, 4])):
            stack.enter_context(each.ledgers.full())
        await asyncio.sleep(15)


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
