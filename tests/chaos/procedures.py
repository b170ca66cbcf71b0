"""The procedures of the operations guide, and mistakes that an operator might make."""

import asyncio
import contextlib

from bookkeeper import BookKeeperError

from .cluster import COLLECTION_SECONDS
from .workload import NAMESPACE, new_ledger

# --- procedures ---


async def rolling_restart(cluster, rng):
    """The writer's ensemble is the whole cluster, so there is no spare. None of its appends may fail."""
    await cluster.run("shell", "autorecovery", "-disable")
    async with cluster.wide_ledgers(1, 3, 2) as (_, [writer]):
        for bookie in rng.sample(cluster.bookies, len(cluster.bookies)):
            await bookie.stop()
            await writer.append(20)
            await bookie.start()
            await cluster.settle()
            await writer.append(20)
    await cluster.run("shell", "autorecovery", "-enable")


async def replace_disks_under_idle_writer(cluster, rng):
    """Both bookies of a ledger are decommissioned in turn and return empty. Then its writer tries to continue."""
    await cluster.repaired()
    async with cluster.connect() as client, new_ledger(client, cluster.history, (2, 2, 2)) as writer:
        await writer.append(1)
        _, members = (await client.get_ledger_metadata(writer.handle.id)).last_ensemble
        for bookie in [each for each in cluster.bookies if each.id in members]:
            await bookie.stop()
            await cluster.run("shell", "decommissionbookie", "-bookieid", bookie.id)
            bookie.wipe()
            await bookie.start()
        await cluster.settle()
        with contextlib.suppress(BookKeeperError):
            await writer.append(100)


async def refill_disk(cluster, rng):
    await cluster.repaired()
    bookie = rng.choice(cluster.bookies)
    await bookie.kill()
    for disk in rng.sample(bookie.disks, rng.randint(1, 2)):
        disk.wipe()
    assert not await bookie.launch(), "a bookie with a cookie started on an empty disk"
    await bookie.start(dataIntegrityChecking="true", dataIntegrityStampMissingCookies="true")
    await cluster.repaired()


async def drain(cluster, rng):
    bookie = rng.choice(cluster.bookies)
    await bookie.restart(forceReadOnlyBookie="true")
    await cluster.run("shell", "recover", bookie.id, "-sk", "-f")
    await bookie.restart()


async def rebalance(cluster, rng):
    """One bookie's closed ledgers move away and back. Both commands are killed at a random time."""
    await cluster.repaired()
    for goal in (("--drain", rng.choice(cluster.bookies).id), ()):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(rng.uniform(15, 30)):
                await cluster.attempt("rebalance", "--apply", *goal)


async def repair_by_hand(cluster, rng):
    await cluster.repaired()
    bookie = rng.choice(cluster.bookies)
    await cluster.run("shell", "autorecovery", "-disable")
    await bookie.stop()
    await cluster.run("shell", "recover", bookie.id, "-d", "-f")
    bookie.wipe()
    await bookie.start()
    await cluster.run("shell", "autorecovery", "-enable")


async def rebuild_indexes(cluster, rng):
    bookie = rng.choice(cluster.bookies)
    await rng.choice([bookie.stop, bookie.kill])()
    commands = ("convert-to-db-storage", "convert-to-interleaved-storage")
    if bookie.engine == "DbLedgerStorage":
        commands = ("rebuild-db-ledger-locations-index", "rebuild-db-ledgers-index")
    for command in (*commands, "localconsistencycheck"):
        await cluster.run("shell", command, "--conf", bookie.conf)
    await bookie.start()


async def back_up_and_restore(cluster, rng):
    backup = cluster.root / f"metadata-{rng.getrandbits(32)}.backup"
    async with cluster.clients_stopped(rng):
        await cluster.stop_bookies()
        await cluster.run("metadata", "backup", backup)
        await asyncio.to_thread(cluster.store.delete_all, "/ledgers", NAMESPACE)
        await cluster.run("metadata", "restore", backup)
        await cluster.start_bookies()
        await cluster.run("metadata", "resume-gc", "--force")


# --- mistakes ---


async def format_without_decommission(cluster, rng):
    await cluster.repaired()
    bookie = rng.choice(cluster.bookies)
    await bookie.stop()
    await cluster.run("shell", "bookieformat", "-n", "-f", "-d", "--conf", bookie.conf)
    await bookie.start()
    await cluster.repaired()


@contextlib.asynccontextmanager
async def _rolled_back(cluster, rng):
    """ZooKeeper is restored to its state before the block, from a copy of its own files."""
    async with cluster.clients_stopped(rng):
        await cluster.repaired()
        await cluster.store.snapshot()
        yield
        await cluster.stop_bookies()
        await cluster.store.roll_back()
        await cluster.start_bookies()
        _, report = await cluster.attempt("doctor", "--json")
        if "metadata-restored" in report:
            await cluster.run("metadata", "resume-gc", "--force")


async def reinitialise_metadata(cluster, rng):
    """The root is deleted under running bookies, and a set-up job creates a new cluster in its place."""
    async with _rolled_back(cluster, rng):
        with contextlib.ExitStack() as stack:
            for bookie in cluster.bookies:  # a bookie that found no root would exit or recreate part of it
                stack.enter_context(bookie.paused())
            await asyncio.to_thread(cluster.store.delete_all, "/ledgers")
            await cluster.run("shell", "initnewcluster")
        await asyncio.sleep(COLLECTION_SECONDS)
        assert any(each.running for each in cluster.bookies), "no bookie stayed up to collect garbage"


async def restore_old_snapshot(cluster, rng):
    """The snapshot lacks the newest ledgers. Their metadata is gone, but their ids must not be issued again."""
    async with _rolled_back(cluster, rng), cluster.connect() as client:
        for _ in range(5):
            async with new_ledger(client, cluster.history, (3, 3, 2)) as writer:
                await writer.append(50)
            cluster.checker.deleted.add(writer.handle.id)


async def wrong_commands(cluster, rng):
    """Destructive commands against a running cluster are refused."""
    bookie = rng.choice(cluster.bookies)
    for words in (
        ("initnewcluster",),
        ("nukeexistingcluster", "--force"),
        ("decommissionbookie", "-bookieid", bookie.id),
        ("bookieformat", "-n", "-f", "-d", "--conf", bookie.conf),
        ("rebuild-db-ledgers-index", "--conf", bookie.conf),
    ):
        code, output = await cluster.attempt("shell", *words)
        assert code != 0, f"{words[0]} was not refused: {output}"
