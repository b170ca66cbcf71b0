"""Searches for performance cliffs by changing one thing at a time from the defaults. Needs Linux.

    python -m bench.cliffs [--entries 60000] [--only TLS 5/3/2]

Each cell has the CPU time per entry of the bookies plus that of the client, and the bytes that the bookies read per
entry from files and sockets. Each operation after the appends has its own ledger, and runs on restarted bookies.
Recovery reads and writes back a whole ledger. Repair copies one bookie's share to a spare, and counts the
copied entries. The Spark read is a task's work up to its Arrow batches, without a JVM.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple

import bookkeeper
from bookkeeper import DigestType, compiled
from bookkeeper.autorecovery.checker import digest_of
from bookkeeper.autorecovery.copying.copy import Copier
from bookkeeper.autorecovery.copying.pace import Pace
from bookkeeper.autorecovery.fragments import fragments_of
from bookkeeper.autorecovery.stats import WorkerStats
from bookkeeper.bookie.storage.engines import DB, INTERLEAVED, SORTED, java_class
from bookkeeper.client.client import BookKeeper
from bookkeeper.client.reads.replicas import Replicas
from bookkeeper.config import ClientConfiguration
from bookkeeper.metadata import open_driver
from bookkeeper.metadata.api import MetadataDriver
from bookkeeper.protocol.digest import master_key
from bookkeeper.runtime import Runtime
from bookkeeper.runtime.ports import free_port
from bookkeeper.runtime.real import run
from bookkeeper.security.certificates import generate, pem_settings
from bookkeeper.spark.options import ReadOptions
from bookkeeper.spark.planning import plan_read
from bookkeeper.spark.reading import RangeReader, ReadStats
from bookkeeper.spark.rows import EntryBatches
from bookkeeper.types import BookieId

from .scale.meter import cpu_seconds, proc_value

CLIFF = 3.0
"""A cell is reported if it differs from the default's by more than this factor."""

BYTES_PER_ENTRY = 300
"""Ledgers with larger entries have fewer of them."""

RECOVERED_SHARE = 20
WARM_UP_ENTRIES = 50


class Servers(NamedTuple):
    engine: str = DB
    tls: bool = False
    down: bool = False
    """One bookie of each ensemble stays down after the appends."""
    count: int = 3
    """Without the spare, which starts after the appends."""


DEFAULT_SERVERS = Servers()


@dataclass(frozen=True)
class Case:
    name: str
    quorums: tuple[int, int, int] = (3, 2, 2)
    digest: DigestType = DigestType.CRC32C
    protocol: str = "auto"
    size: int = 100
    servers: Servers = DEFAULT_SERVERS

    def options(self) -> dict[str, Any]:
        ensemble, write, ack = self.quorums
        return {"ensemble_size": ensemble, "write_quorum": write, "ack_quorum": ack, "digest": self.digest}


DEFAULT = Case("default")
CASES = (
    DEFAULT,
    Case("2/2/2", quorums=(2, 2, 2)),
    Case("3/3/2", quorums=(3, 3, 2)),
    Case("CRC32", digest=DigestType.CRC32),
    Case("MAC", digest=DigestType.MAC),
    Case("v3", protocol="v3"),
    Case("1KB", size=1 << 10),
    Case("64KB", size=64 << 10),
    Case("5/3/2", quorums=(5, 3, 2), servers=Servers(count=5)),
    Case("Sorted", servers=Servers(engine=SORTED)),
    Case("Interleaved", servers=Servers(engine=INTERLEAVED)),
    Case("TLS", servers=Servers(tls=True)),
    Case("down", servers=Servers(down=True)),
)


class Cost(NamedTuple):
    """CPU time in microseconds, and bytes."""

    bookies: float
    client: float
    read: float

    def __str__(self) -> str:
        return f"{self.bookies:,.1f} + {self.client:,.1f} µs, {self.read:,.0f} B"


Results = dict[Case, dict[str, Cost]]


class Cluster:
    """Bookie processes with default settings, on an SQLite store."""

    def __init__(self, runtime: Runtime, directory: Path, servers: Servers) -> None:
        self.uri = f"sqlite://{directory}/metadata.db"
        self._runtime, self._directory, self._servers = runtime, directory, servers
        self._processes: dict[BookieId, asyncio.subprocess.Process] = {}
        if servers.tls:
            generate(directory / "tls", ["bookie", "client"])

    def _tls(self, name: str) -> Mapping[str, str]:
        return pem_settings(self._directory / "tls", name) if self._servers.tls else {}

    def connect(self, case: Case) -> BookKeeper:
        config = ClientConfiguration.from_mapping({"protocol": case.protocol, **self._tls("client")})
        return bookkeeper.connect(self.uri, config=config, runtime=self._runtime)

    @contextlib.asynccontextmanager
    async def running(self, numbers: range) -> AsyncIterator[None]:
        driver = open_driver(self.uri, self._runtime)
        await driver.open(create=True)
        try:
            if not await driver.admin.exists():
                await driver.admin.init_new_cluster()
            for port, number in enumerate(numbers, free_port(len(numbers))):
                await self._spawn(BookieId(f"b{number}"), port)
            await self._wait_registered(driver)
            yield
        finally:
            for process in self._processes.values():
                with contextlib.suppress(ProcessLookupError):
                    process.terminate()
            while self._processes:
                await self._processes.popitem()[1].wait()
            await driver.close()

    async def _spawn(self, name: BookieId, port: int) -> None:
        settings = {
            "metadataServiceUri": self.uri,
            "bookieId": name,
            "bookiePort": port,
            "advertisedAddress": "127.0.0.1",
            "listeningInterface": "lo",
            "allowLoopback": "true",
            "journalDirectories": self._directory / name / "journal",
            "ledgerDirectories": self._directory / name / "ledgers",
            "ledgerStorageClass": java_class(self._servers.engine),
            **self._tls("bookie"),
        }
        conf = self._directory / f"{name}.conf"
        conf.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        with conf.with_suffix(".log").open("ab") as log:
            self._processes[name] = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "bookkeeper", "bookie", "--conf", str(conf), stdout=log, stderr=log
            )

    async def _wait_registered(self, driver: MetadataDriver) -> None:
        async with asyncio.timeout(300):
            for name, process in self._processes.items():
                while not await driver.registration.is_registered(name):
                    if process.returncode is not None:
                        raise RuntimeError(f"{name} exited: {(self._directory / f'{name}.log').read_text()[-2000:]}")
                    await asyncio.sleep(0.2)

    def _totals(self) -> Cost:
        pids = [process.pid for process in self._processes.values()]
        read = sum(proc_value(pid, "io", "rchar") for pid in pids)
        return Cost(sum(map(cpu_seconds, pids)) * 1e6, cpu_seconds(os.getpid()) * 1e6, read)

    async def measure(self, operation: Awaitable[int]) -> Cost:
        """Return the cost per entry of an operation that returns its number of entries."""
        before = self._totals()
        entries = await operation
        return Cost(*((end - start) / entries for start, end in zip(before, self._totals(), strict=True)))


# --- operations ---


async def append(client: BookKeeper, case: Case, count: int, ledgers: list[int]) -> int:
    """Write one closed ledger for each operation but recovery, and add their ids to `ledgers`."""
    for _ in range(len(OPERATIONS) - 1):
        async with client.create_ledger(**case.options()) as writer:
            for start in range(0, count, 1000):
                await writer.append_many([bytes(case.size)] * min(1000, count - start))
        ledgers.append(writer.id)
    return count * len(ledgers)


async def abandon(client: BookKeeper, case: Case, count: int) -> int:
    """Leave a ledger open in which no entry carries a LAC, because entry 0 is written last."""
    writer = await client.create_ledger_adv(**case.options())
    await asyncio.gather(*(writer.write(entry_id, bytes(case.size)) for entry_id in (*range(1, count), 0)))
    return writer.id


async def read(client: BookKeeper, ledger_id: int) -> int:
    async with client.open_ledger(ledger_id) as reader:
        return sum([1 async for _ in reader])


async def recover(client: BookKeeper, ledger_id: int) -> int:
    async with client.recover_ledger(ledger_id) as reader:
        return reader.last_add_confirmed + 1


async def repair(client: BookKeeper, ledger_id: int) -> int:
    context, metadata = client.context, await client.get_ledger_metadata(ledger_id)
    (fragment,) = fragments_of(metadata, metadata.last_entry_id)
    lost, spare = min(fragment.ensemble), max(context.placement.writable)
    replicas = Replicas(context, metadata, digest_of(metadata))
    copier = Copier(context, replicas, master_key(b""), Pace(context.runtime, -1), 10, WorkerStats())
    await copier.copy(fragment, {fragment.ensemble.index(lost): spare}, [lost])
    return copier.progress.entries


async def spark_read(client: BookKeeper, ledger_id: int) -> int:
    options = ReadOptions.parse({"uri": "memory://unused", "ledgers": str(ledger_id)})
    ranges = [each for partition in (await plan_read(client, options)).partitions for each in partition]
    pieces = [piece async for piece in RangeReader(client, ranges, options, ReadStats()).pieces()]
    return sum(batch.num_rows for batch in EntryBatches(options).batches(pieces))


OPERATIONS = {"Cold read": read, "Spark read": spark_read, "Repair": repair, "Recovery": recover}


async def measure(cluster: Cluster, cases: Sequence[Case], entries: int) -> Results:
    """Measure cases that have the same servers. A first pass on short ledgers pays for imports and connections."""
    servers = cases[0].servers
    results: Results = {case: {} for case in cases}
    passes: dict[Case, list[list[int]]] = {case: [[], []] for case in cases}
    async with cluster.running(range(servers.count)):
        for case in cases:
            full = max(WARM_UP_ENTRIES, min(entries, entries * BYTES_PER_ENTRY // case.size))
            async with cluster.connect(case) as client:
                for count, ledgers in zip((WARM_UP_ENTRIES, full), passes[case], strict=True):
                    results[case]["Append"] = await cluster.measure(append(client, case, count, ledgers))
                    ledgers.append(await abandon(client, case, max(WARM_UP_ENTRIES, count // RECOVERED_SHARE)))
    async with cluster.running(range(int(servers.down), servers.count + 1)):
        for case in cases:
            async with cluster.connect(case) as client:
                for ledgers in passes[case]:
                    for (name, operation), ledger_id in zip(OPERATIONS.items(), ledgers, strict=True):
                        results[case][name] = await cluster.measure(operation(client, ledger_id))
            print(f"| {case.name} | {' | '.join(map(str, results[case].values()))} |", flush=True)
    return results


def cliffs(results: Results) -> Iterator[str]:
    """Describe each cell that is far from the default's. Larger entries may cost more in proportion to their size."""
    for case, costs in results.items():
        for operation, cost in costs.items():
            usual = results[DEFAULT][operation]
            cpu = (cost.bookies + cost.client) / (usual.bookies + usual.client)
            for what, ratio in (("CPU time", cpu), ("bytes read", max(cost.read, 1) / max(usual.read, 1))):
                if not 1 / CLIFF <= ratio <= CLIFF * case.size / DEFAULT.size:
                    yield f"{case.name}, {operation}: {ratio:.2f} times the default's {what}"


async def main(runtime: Runtime) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--entries", type=int, default=60_000, help="per ledger of small entries")
    parser.add_argument("--only", nargs="+", choices=[case.name for case in CASES], help="besides the default")
    arguments = parser.parse_args()
    chosen = [case for case in CASES if case is DEFAULT or not arguments.only or case.name in arguments.only]
    print(f"Per entry: CPU time of bookies + client, bytes read by bookies. Build: {compiled.describe()}.\n")
    print(f"| Case | Append | {' | '.join(OPERATIONS)} |\n|---|{'--:|' * (1 + len(OPERATIONS))}")
    results: Results = {}
    for servers, cases in groupby(chosen, lambda case: case.servers):
        with tempfile.TemporaryDirectory(prefix="cliffs-") as directory:
            results |= await measure(Cluster(runtime, Path(directory), servers), list(cases), arguments.entries)
    print("\nCliffs:", *(list(cliffs(results)) or ["none"]), sep="\n  ")


if __name__ == "__main__":
    run(main)
