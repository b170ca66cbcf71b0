"""A row of the table of operations, and how its cost is measured."""

import inspect
from collections.abc import Callable
from dataclasses import dataclass, field

from .cluster import Cluster
from .history import STREAMS


@dataclass(frozen=True)
class Grows:
    """Declares that an operation must touch history."""

    why: str
    per_segment: int = 1
    """The most requests that it may make for each segment that it concerns."""
    only: tuple = ()
    """The streams on which its cost grows, if not all."""
    of: str | None = None
    """The stream whose segments count, if not the row's."""
    reads_records: bool = False
    """Whether it may read any amount from bookies."""


@dataclass(frozen=True)
class Row:
    """One way to use an operation. Its cost must not depend on the age of the cluster, unless `grows` says why."""

    operation: str
    run: Callable
    """Called with the cluster, the stream's name and the result of `prepare`. It may return a coroutine."""
    case: str = ""
    prepare: Callable = field(default=lambda cluster, stream: None, kw_only=True)
    """Its cost is not counted."""
    streams: tuple = field(default=STREAMS, kw_only=True)
    """The streams to run it on, each in a cluster of its own. `CLUSTER` if it names none."""
    grows: Grows | None = field(default=None, kw_only=True)

    def growth_on(self, stream):
        return self.grows if self.grows and stream in (self.grows.only or self.streams) else None


CLUSTER = ("",)


def perform(cluster, step, *arguments):
    result = step(cluster, *arguments)
    return cluster.run(result) if inspect.isawaitable(result) else result


def measure(row, stream, state):
    """Return what the row's operation requests, in a new cluster with this state."""
    with Cluster(state) as cluster:
        prepared = perform(cluster, row.prepare, stream)
        with cluster.counting() as cost:
            perform(cluster, row.run, stream, prepared)
        return cost
