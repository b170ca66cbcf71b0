"""The cost of mutual TLS: the CPU time per entry of three bookies and their client."""

from __future__ import annotations

from functools import partial

import bookkeeper
from bookkeeper.config import ClientConfiguration
from bookkeeper.runtime.real import run as run_on_loop
from bookkeeper.security.certificates import generate, pem_settings

from .cliffs import WARM_UP_ENTRIES, cost_per_entry, read
from .results import Figures
from .run import Run
from .servers import OURS, Cluster


def clusters(run: Run) -> dict[str, tuple[Cluster, ClientConfiguration]]:
    directory = run.directory()
    generate(directory / "certs", ["node"])
    return {
        name: (
            run.hold(Cluster(OURS, directory / name, 3, "sqlite", **settings)),
            ClientConfiguration.from_mapping(settings),
        )
        for name, settings in {"TLS": pem_settings(directory / "certs", "node"), "plaintext": {}}.items()
    }


def measure(size: int, in_flight: int, entries: int, run: Run) -> None:
    async def append(writer: bookkeeper.LedgerWriter, count: int) -> int:
        for start in range(0, count, in_flight):
            await writer.append_many([bytes(size)] * min(in_flight, count - start))
        return count

    async def write_and_read(cluster: Cluster, config: ClientConfiguration, _: object) -> Figures:
        costs = {}
        async with bookkeeper.connect(cluster.uri, config=config) as client:
            for count in (WARM_UP_ENTRIES, run.scaled(entries)):  # the first pass pays for the handshakes
                async with client.create_ledger(ensemble_size=3, write_quorum=3, ack_quorum=2) as writer:
                    costs["append"] = await cost_per_entry(cluster, append(writer, count))
                if in_flight > 1:
                    costs["read"] = await cost_per_entry(cluster, read(client, writer.id))
        return {f"{name} CPU µs": each["bookies' CPU µs"] + each["client's CPU µs"] for name, each in costs.items()}

    sides = {name: partial(run_on_loop, partial(write_and_read, *side)) for name, side in run.shared(clusters).items()}
    run.compare(f"{size:,} B, {in_flight:,} in flight", sides)


PARTS = {
    "single": partial(measure, 100, 1, 2000),
    "100B": partial(measure, 100, 1000, 100_000),
    "16KB": partial(measure, 16 << 10, 100, 4000),
}
