"""The normal timing and random behaviour of the simulated network, disks and worker threads.

Times are virtual seconds, and chances are probabilities from 0 to 1.
"""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True)
class NetworkOptions:
    """The latency and reliability of links between machines."""

    latency: float = 0.0005
    """Minimum delay of each write."""
    spread: float = 0.001
    """Maximum random delay, in seconds, added to each write. It reorders traffic between connections."""
    tail_chance: float = 0.01
    """Probability that a write is delayed further, as by a lost packet."""
    tail: float = 0.05
    """Maximum extra delay, in seconds, of the occasional slow socket write (see `tail_chance`)."""
    fragment_chance: float = 0.05
    """Probability that a write arrives in two pieces."""
    corrupt_chance: float = 0.0
    """Probability that a write arrives with a flipped bit."""


@dataclass(frozen=True)
class DiskOptions:
    """How much unsynced data survives a power loss."""

    kept_shares: tuple[float, ...] = (0.0, 0.5, 1.0)
    """Candidate probabilities that an unsynced sector survives. A power loss picks one of them for each file."""
    name_chance: float = 0.5
    """Probability that an unsynced creation, rename or removal of a file survives a power loss."""


@dataclass(frozen=True)
class WorkerOptions:
    """The distribution of the virtual time that a call on a worker thread takes."""

    shortest: float = 0.0001
    spread: float = 0.002
    """Maximum random time added to each call."""
    stall_chance: float = 0.01
    """Probability that a worker thread call takes much longer than usual, as on a stalled disk."""
    stall: float = 0.2
    """Maximum extra delay, in seconds, of a worker thread call that is randomly stalled (see `stall_chance`)."""


@dataclass(frozen=True)
class WorldOptions:
    """The default settings for all network links, disks and worker threads of a simulation."""

    network: NetworkOptions = field(default_factory=NetworkOptions)
    disk: DiskOptions = field(default_factory=DiskOptions)
    workers: WorkerOptions = field(default_factory=WorkerOptions)
    buggify: float = 0.0
    """Multiplies the probability that a `Runtime.buggify` call forces a rare code path. 0 disables all such calls."""
