"""One bookie's CPU time for each stage of an entry's life, per GB of payload added.

Every other ledger is deleted first, which leaves all entry logs half live. Java's first life only warms it up, and its
DbLedgerStorage has no scrubber.
"""

from __future__ import annotations

import asyncio
from functools import partial

import bookkeeper
from tests.support.waiting import wait_until

from .. import meter
from ..results import Figures
from ..run import Run
from ..scale import bookies
from ..scale.bookies import collect, delete_ledgers, measure
from ..servers import OURS, Bookie, Cluster, http, java

LEDGERS, RECORD_OVERHEAD, WINDOW = 160, 40, 2000
LOG_SHARE = 0.249
"""A life fills four logs, and leaves almost nothing in the current one, which Java does not compact."""

SETTINGS = bookies.SETTINGS | {
    "majorCompactionMaxTimeMillis": -1,
    "dbStorage_writeCacheMaxSizeMb": 256,
    "flushInterval": 5000,
    "zkTimeout": 4000,  # our bookie waits twice this long before it deletes a ledger
    "localScrubRateLimit": 10**9,
    "localScrubRateByBytes": 0,  # or the figure would include the idle work between reads
}


async def _append(uri: str, entries: int, size: int) -> list[int]:
    async with bookkeeper.connect(uri) as client:
        writers = [await client.create_ledger(ensemble_size=1, write_quorum=1, ack_quorum=1) for _ in range(LEDGERS)]
        turns, payload = writers * entries, bytes(size)
        for start in range(0, len(turns), WINDOW):
            for future in [await writer.append_soon(payload) for writer in turns[start : start + WINDOW]]:
                await future
        await asyncio.gather(*(writer.close() for writer in writers))
        return [writer.id for writer in writers]


def _stored(bookie: Bookie) -> int:
    return sum(path.stat().st_blocks * 512 for path in bookie.logs())


def _scrub(bookie: Bookie, entries: int) -> float:
    """Return the CPU seconds of one scrub, for which the bookie is restarted."""

    def restart(interval: int) -> None:
        bookie.stop()
        bookie.settings["localScrubInterval"] = interval
        bookie.start()

    def cpu_after(scrubs: int) -> float:
        process = bookie.process
        assert process is not None
        wait_until(lambda: process.output().count(f"scrubbed {entries} entries, 0 ") >= scrubs, "a clean scrub", 300)
        return meter.cpu_seconds(bookie.pid)

    restart(1)
    before = cpu_after(1)  # the first shares its time with the rest of the start
    seconds = cpu_after(2) - before
    restart(0)
    return seconds


def _switch_compaction(bookie: Bookie, verb: str) -> None:
    if not bookie.system.java:
        http(bookie.http_port, f"/api/v1/bookie/gc/{verb}_compaction", {f"{verb}Major": True, f"{verb}Minor": True})


def _live(cluster: Cluster, entries: int, size: int) -> Figures:
    (bookie,), count = cluster.bookies, entries * LEDGERS

    def add_and_flush() -> list[int]:
        flushed = cluster.log_bytes() + count * (size + RECORD_OVERHEAD)
        ids = asyncio.run(_append(cluster.uri, entries, size))
        wait_until(lambda: cluster.log_bytes() >= flushed, "the entries are flushed", 300)
        return ids

    cost, ids = measure(bookie, add_and_flush, settle=True)
    seconds = {"add": cost.cpu} | ({} if cluster.system.java else {"scrub": _scrub(bookie, count)})
    collect(bookie, settle=False)
    asyncio.run(delete_ledgers(cluster.uri, ids[::2]))
    _switch_compaction(bookie, "suspend")  # on a well-filled disk, any pass would punch holes
    full, seconds["deletion"] = _stored(bookie), collect(bookie).cpu
    _switch_compaction(bookie, "resume")
    seconds["compaction"] = collect(bookie, compact=True).cpu
    left = _stored(bookie) / full
    asyncio.run(delete_ledgers(cluster.uri, ids[1::2]))
    seconds["deletion"] += collect(bookie).cpu
    seconds["total"] = sum(seconds.values())
    figures = {f"{stage} s": cpu * 1e9 / (count * size) for stage, cpu in seconds.items()}
    return figures | {"left by compaction %": 100 * left, "peak MB": cost.peak_mb}


def whole_life(name: str, size: int, entries: int, run: Run) -> None:
    entries = run.scaled(entries)
    settings = SETTINGS | {"logSizeLimit": int(LOG_SHARE * LEDGERS * entries * (size + RECORD_OVERHEAD))}
    kinds = {"punching": (OURS, {"compactionPunchHoles": "true"}), "copying": (OURS, {})}
    kinds |= {system.name: (system, {}) for system in (*map(java, run.options.peers), *run.checkouts[1:])}
    sides = {}
    for side, (system, own) in kinds.items():
        cluster = run.hold(Cluster(system, run.directory() / "cluster", 1, **settings, **own))
        sides[side] = partial(_live, cluster, entries, size)
        if system.java:
            sides[side]()
    run.compare(f"CPU time per GB of {name} entries", sides)


PARTS = {
    name: partial(whole_life, name, *shape) for name, shape in {"1 KB": (1024, 3000), "100 B": (100, 6000)}.items()
}
