"""Reports changes of a query's sources other than appends: data loss, changed columns, overwrites and partitions."""

from __future__ import annotations

import logging

from ... import StreamSchema
from ...streams.reading.seek import RangePlanner
from ...streams.rows.evolution import changes
from ...streams.rows.types import struct_of
from ...topics.catalog import Topics
from ..errors import SourceChangedError, StreamLossError
from .offsets import Offset
from .stream_options import StreamOptions

log = logging.getLogger(__name__)


def report_loss(options: StreamOptions, source: str, why: str) -> None:
    """Raise `StreamLossError` for data that should have been read, or log it with `failOnDataLoss=false`."""
    if options.reads.fail_on_data_loss:
        raise StreamLossError(source, why)
    log.warning("%s: %s; skipping the missing data", source, why)


class SourceChanges:
    """Reports changes of a read's streams: raises, or only logs with `failOnSourceChange=false`."""

    def __init__(self, options: StreamOptions) -> None:
        self._options = options
        self._reported: set[tuple[str, str]] = set()

    def check_columns(self, stream: str, schema: StreamSchema) -> None:
        typed = self._options.typed
        assert typed is not None
        wanted = dict(typed.row.fields)
        current = struct_of(each for each in schema.row.fields if each[0] in wanted or not typed.selected)
        if found := ", ".join(changes(typed.loaded or typed.row, current)):
            self._report(
                stream, f"its schema changed: {found}. Load the stream again and restart the query to read that"
            )

    def check_untyped(self, stream: str, schema: StreamSchema | None) -> None:
        """Warn or raise if a stream has typed rows, although the query was loaded before it had a schema."""
        if schema is not None:
            self._report(
                stream,
                "it has got a schema since the query was loaded. Load the stream again and restart the query to read "
                "its columns, or set rowMode=native or kafka to read the encoded rows",
            )

    async def check_partitions(self, topics: Topics) -> None:
        """Warn or raise if a stream that the read names has become a topic with partitions that the read omits."""
        named = set(self._options.logs)
        if all("/" in name for name in named):
            return
        stored = await topics.stored()
        grown = [name for name in self._options.logs if name in stored and stored[name].grown]
        for topic in await topics.find(grown) if grown else ():
            if not named.issuperset(topic.streams):
                self._report(
                    topic.name,
                    f"it is partition 0 of a topic with {topic.partitions} partitions, and the others are not read. "
                    f"Use subscribe={topic.name}, with rowMode=native for untyped records; a checkpoint stays valid. "
                    "To read only this partition, set failOnSourceChange=false",
                )

    async def check_overwrite(self, reached: Offset, name: str, stream: RangePlanner) -> None:
        """Warn or raise if an overwrite has replaced a stream's records since the query reached its current offset."""
        at, first = reached.positions.get(name), stream.layout.earliest
        if (
            at is None
            or reached.first
            or ((initial := (reached.initial or {}).get(name)) == at and initial.tag == at.tag)
        ):
            return
        truncated = first.segment > 1 and at <= first  # an overwrite truncates everything before it
        if truncated and (mark := await stream.history.mark()) and at <= (mark.superseded, 0, 0):
            self._report(
                name,
                "it was overwritten, so its new records replace earlier ones. Rebuild the output with a new "
                "checkpoint, or run one batch with failOnSourceChange=false to read them as additional records",
            )

    def _report(self, stream: str, change: str) -> None:
        if self._options.fail_on_source_change:
            raise SourceChangedError(f"stream {stream}: {change}")
        if (stream, change) not in self._reported:
            self._reported.add((stream, change))
            log.warning("stream %s: %s", stream, change)
