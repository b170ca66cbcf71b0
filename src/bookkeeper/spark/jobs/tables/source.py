"""Plans the batches of a topic or stream with the connector's planner, but without a streaming query."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from .... import Namespace, StreamSchema
from ....streams.internal import DLSN, is_topic_name
from ...session import Connected
from ...streaming.changes import report_loss
from ...streaming.lag import records_behind
from ...streaming.offsets import Offset
from ...streaming.partitions import Partition
from ...streaming.starting import LATEST, RequestedOffsets
from ...streaming.stream_options import StreamOptions
from ...streaming.stream_planner import StreamPlanner
from .decoding import READ_COLUMNS
from .plan import TablePlan

_DEFAULTS = {
    "startingoffsets": "earliest",
    "failonsourcechange": "true",
    "maxbytespertrigger": "512m",
    "targetpartitionbytes": "16m",
    "minpollinterval": "0.000001",
}


def read_options(plan: TablePlan) -> StreamOptions:
    """Return the options with which the job reads its source. Raises `OptionError`."""
    given = {name if name.startswith("bk.") else name.lower(): value for name, value in plan.options.items()}
    fixed = {"uri": plan.uri, "rowmode": "native", "columns": ",".join(READ_COLUMNS)}
    fixed["subscribe" if is_topic_name(plan.source) else "stream"] = plan.source
    return StreamOptions.parse({**_DEFAULTS, **given, **fixed}, streaming=True)


@dataclass(frozen=True)
class Batch:
    """The records between two offsets."""

    end: Offset
    partitions: list[Partition]
    schemas: Mapping[str, StreamSchema | None]
    complete_as_of: float | None
    """If the batch reaches the end of the source: the time at which that was the end, in epoch seconds."""


class End(NamedTuple):
    """Where a source ended at some time, in epoch seconds."""

    positions: Mapping[str, DLSN]
    time: float


class Source:
    """The topic or stream that a job reads, under the name of a subscriber. With `end`, batches stop there."""

    def __init__(
        self,
        connected: Connected[Namespace],
        options: StreamOptions,
        subscriber: str | None = None,
        end: End | None = None,
    ) -> None:
        self._run, self._namespace = connected.run, connected.client
        self._options = replace(options, source_id=subscriber)
        self._planner = StreamPlanner(connected.client, self._options)
        self._planner.target, self._end = None if end is None else end.positions, end

    def end(self) -> End:
        """Return the present end of the source. Raises if it does not exist."""
        now = time.time()
        return End(self._run(self._planner.positions(RequestedOffsets(LATEST))), now)

    def initial_offset(self) -> Offset:
        return self._run(self._planner.initial_offset())

    def next_batch(self, start: Offset) -> Batch | None:
        """Plan the batch after an offset, or return None if there are no new records. Raises `StreamLossError`."""
        now = time.time()
        end = self._run(self._planner.latest_offset(start, limited=True))
        if end == start:
            return None
        partitions = self._run(self._planner.partitions(start, end))
        for name, first in ({} if start.first else end.initial or {}).items():
            if first > DLSN(1, 0, 0):
                report_loss(self._options, name, "the first records of this new partition were deleted unread")
        # Looked up after the plan, so that the schemas have the version of every planned row.
        schemas = {name: self._run(self._namespace.schema(name)) for name in end.positions}
        last = self._end or End(self._available().positions, now)
        complete = all(end.positions.get(name, at) >= at for name, at in last.positions.items())
        return Batch(end, partitions, schemas, last.time if complete else None)

    def _available(self) -> Offset:
        return self._run(self._planner.available_offset())

    def release(self, reached: Offset) -> None:
        """Let retention and compaction remove the records before an offset."""
        self._run(self._planner.commit(reached))

    def lag(self, reached: Offset) -> int:
        """Count the records after an offset, as of the last poll."""
        offsets: dict[str, Any] = {"endOffset": reached.to_json(), "latestOffset": self._available().to_json()}
        return sum(self._run(records_behind(self._namespace, {"sources": [offsets]})).values())
