"""Plans the batches of a topic or stream with the connector's planner, but without a streaming query."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from .... import Namespace, StreamSchema
from ....streams.internal import DLSN, is_topic_name
from ...session import Connected
from ...streaming.changes import report_loss
from ...streaming.lag import records_behind
from ...streaming.offsets import Offset
from ...streaming.partitions import Partition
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
    planned: float
    """When it was planned, in epoch seconds."""
    complete: bool
    """Whether it ends where the source ended when it was planned."""


class Source:
    """The topic or stream that a job reads, under the name of a subscriber."""

    def __init__(self, connected: Connected[Namespace], options: StreamOptions, subscriber: str | None) -> None:
        self._run, self._namespace = connected.run, connected.client
        self._options = replace(options, source_id=subscriber)
        self._planner = StreamPlanner(connected.client, self._options)

    def fix_end(self, end: Mapping[str, DLSN] | None) -> Mapping[str, DLSN] | None:
        """Make batches stop at `end`, or else at the present end of the source. Returns that."""
        self._planner.target = end
        if end is None:
            self._run(self._planner.fix_target())
        return self._planner.target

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
        return Batch(end, partitions, schemas, now, end.positions == self._available().positions)

    def _available(self) -> Offset:
        return self._run(self._planner.available_offset())

    def release(self, reached: Offset) -> None:
        """Let retention and compaction remove the records before an offset."""
        self._run(self._planner.commit(reached))

    def lag(self, reached: Offset) -> int:
        """Count the records after an offset, as of the last poll."""
        offsets: dict[str, Any] = {"endOffset": reached.to_json(), "latestOffset": self._available().to_json()}
        return sum(self._run(records_behind(self._namespace, {"sources": [offsets]})).values())
