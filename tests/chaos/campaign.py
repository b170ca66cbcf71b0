"""Runs the scenarios in a seeded order, and checks the history after each."""

import asyncio
import contextlib
import random
import time

from . import disks, etcd, faults, procedures
from .cluster import Cluster
from .diagnosis import expect_diagnosis
from .ensemble import Ensemble

STORES = {"zookeeper": Ensemble, "etcd": etcd.EtcdEnsemble}

BACKGROUND = (faults.lagging_follower, faults.leader_loss, faults.reset_connections, faults.pause_store_server)
"""Faults that also run concurrently with a scenario of `COMBINABLE`."""

COMBINABLE = (
    faults.kill_bookies,
    faults.kill_client,
    faults.pause_bookie,
    faults.pause_and_fence_client,
    faults.partition,
    faults.half_open_connections,
    faults.garble_traffic,
    faults.slow_bookie,
    procedures.drain,
    procedures.repair_by_hand,
    procedures.refill_disk,
    procedures.format_without_decommission,
)

FIRST = (
    faults.take_over_during_lag,
    procedures.replace_disks_under_idle_writer,
    procedures.reinitialise_metadata,
    faults.swap_mounts,
    faults.reuse_address,
    faults.roll_back_disks,
    faults.fail_disk,
    procedures.rebalance,
)
"""Run first, so that a short campaign exercises each safeguard of `reverts`, and the procedures that move data."""

EXCLUSIVE = (
    faults.kill_during_replay,
    faults.kill_during_compaction,
    faults.exhaust_descriptors,
    faults.step_clock,
    faults.full_disk,
    faults.power_loss,
    faults.sync_error,
    faults.sync_stall,
    faults.hang_disks,
    faults.refuse_connections,
    faults.store_outage,
    procedures.rolling_restart,
    procedures.rebuild_indexes,
    procedures.back_up_and_restore,
    procedures.restore_old_snapshot,
    procedures.wrong_commands,
)

OUTAGES = (faults.journal_outage, faults.storage_outage, faults.pause_ledger_disks, faults.fill_ledger_disks)
"""These run only with `--transient`."""

TRANSIENT = (
    *OUTAGES,
    *BACKGROUND,
    faults.kill_bookies,
    faults.kill_client,
    faults.pause_bookie,
    faults.partition,
    faults.half_open_connections,
    faults.slow_bookie,
    faults.power_loss,
    faults.store_outage,
)
"""Faults that end by themselves. Their scenarios run no command, and start only the processes that they killed."""

ETCD_ONLY = (etcd.compact_behind_watchers,)

SCENARIOS = {each.__name__: each for each in FIRST + BACKGROUND + COMBINABLE + EXCLUSIVE + OUTAGES + ETCD_ONLY}
UNAVAILABLE = {"ext4": (), "tmpfs": ("power_loss",), "directory": ("power_loss", "full_disk", "fill_ledger_disks")}[
    disks.KIND
]
STEP_SECONDS = 900


def schedule(seed, store="zookeeper", transient=False):
    """Endless steps, each a list of scenarios that run concurrently. Every round has each scenario once."""
    rng = random.Random(seed)
    first, rest = ((), TRANSIENT) if transient else (FIRST, BACKGROUND + COMBINABLE + EXCLUSIVE)
    rest = [each for each in rest if each.__name__ not in UNAVAILABLE]
    while True:
        if store == "etcd":
            yield list(ETCD_ONLY)
        for scenario in rng.sample(first, len(first)) + rng.sample(rest, len(rest)):
            yield [scenario, rng.choice(BACKGROUND)] if scenario in COMBINABLE and rng.random() < 0.6 else [scenario]


@contextlib.asynccontextmanager
async def _diagnosed(cluster):
    """Check that `doctor` fails whenever the running clients have stored no entry for a minute."""
    entries, since = None, None

    def failing_since():
        nonlocal entries, since
        cluster.history.update()
        if entries != cluster.history.total("entries") or not any(each.running for each in cluster.clients):
            entries, since = cluster.history.total("entries"), time.monotonic()
        return since

    task = asyncio.create_task(expect_diagnosis(failing_since, lambda: cluster.attempt("doctor")))
    try:
        yield
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


async def run(root, seed, steps, seconds, store="zookeeper", transient=False):
    """Returns a summary. Raises `Violation` if data is lost, and other errors if the cluster does not recover."""
    cluster, rng, count = Cluster(root, STORES[store]), random.Random(seed), 0
    for bookie in cluster.bookies if transient else ():
        bookie.usual_injection = "outages"
    try:
        await cluster.start(rng)
        started = time.monotonic()
        for count, step in enumerate(steps, 1):
            print(f"{time.strftime('%X')} {count:3} {'+'.join(each.__name__ for each in step)}", flush=True)
            async with asyncio.timeout(STEP_SECONDS), _diagnosed(cluster):
                await asyncio.gather(
                    *(each(cluster, random.Random(f"{seed} {count} {each.__name__}")) for each in step)
                )
                await cluster.settle()
                await cluster.checker.check(rng)
            if time.monotonic() - started >= seconds:
                break
        if transient:
            await cluster.repaired()
            print("doctor finds the cluster healthy")
        await asyncio.gather(*(each.kill() for each in cluster.clients))
        await cluster.checker.check(rng, everything=True)
    finally:
        await cluster.close()
    history = cluster.history
    return (
        f"{count} steps in {(time.monotonic() - started) / 60:.1f} minutes; acknowledged {history.total('entries'):,} "
        f"entries in {len(history.ledgers):,} ledgers and {history.total('records'):,} stream records; lost = 0"
    )
