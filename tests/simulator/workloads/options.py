"""The options of a simulation run, which fix choices that would otherwise be drawn from its random seed."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True)
class Options:
    """The options of one run. The seed chooses every value that is None. A workload ignores options it does not use."""

    workload: str = "ledgers"
    skip: frozenset[int] = frozenset()
    """The faults to omit, as indexes into the run's plan of faults."""
    fault_count: int | None = None
    """The number of faults to inject. With 0, the stream and Spark sink workloads may still crash their clients, but
    leave bookies and the metadata store intact."""
    calm: bool | None = None
    """Whether to inject only delays and require every operation to succeed. The ledger workload implements this as a
    variant of `hardening`, so it needs that option too."""
    engine: str | None = None
    """The storage engine of all bookies."""
    faults: tuple[str, ...] | None = None
    """The fault kinds to choose from."""
    seconds: float | None = None
    """Virtual seconds during which clients work and faults are injected."""
    settings: Mapping[str, Any] = field(default_factory=dict)
    """Bookie settings that override the random ones."""
    client_settings: Mapping[str, Any] = field(default_factory=dict)
    quorums: tuple[int, int, int] | None = None
    """Ensemble size, write quorum and ack quorum."""
    programs: Mapping[str, int] | None = None
    """How many simulated clients run each kind of activity, by name (such as `readers`). Unlisted kinds do not run."""
    flavours: tuple[str, ...] | None = None
    """The kinds of ledgers that writers create: `plain` (ordinary), `advanced` (the writer chooses the entry ids) or
    `deferred` (bookies acknowledge before they sync)."""
    corrupt_network: bool = False
    """Flip bits in network traffic. The only remaining guarantee is that readers never get wrong payloads."""
    hardening: bool = False
    """Whether to stress bookies with misbehaving clients, low limits on requests in progress, and extra faults
    (`Group.HARDENING`) such as frozen processes."""
    losing: bool = False
    """Whether bookies lose acknowledged entries, one bookie at a time, by losing unsynced writes or a whole disk."""
    healing: bool = False
    """Run autorecovery, and lose a bookie permanently."""
    scrubbing: bool = False
    """Corrupt the entry logs of one bookie, whose scrubber must repair them."""
    replacing: bool = False
    """Whether to wipe bookies' disks or roll them back to a snapshot, one bookie at a time."""
    failing_disks: bool = False
    """Whether to fail ledger and journal disks, on one bookie at a time, while autorecovery and rebalancing run."""
    compacting: bool = False
    """Whether every run of the combined workload has compacted streams or a compacted topic."""
    transacting: bool = False
    restoring: bool = False
    """Whether every run of the combined workload has streams, and loses its metadata store."""
    tiering: bool = False
    """Whether every run of the combined workload has a bucket, with faults of its own."""
    production: bool | None = False
    """Whether the combined workload simulates default settings, well-filled disks and lasting faults over weeks.
    None chooses that for odd seeds."""
    stale_reads: bool = False
    """Whether ledger metadata is read from lagging metadata store replicas. Works with any other option."""
