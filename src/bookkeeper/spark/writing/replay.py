"""Decides whether a batch is a replay of the one that its sink committed under the same number (spec streams §17.6).

Each commit stores a fingerprint, `INPUT rows=DIGEST`, where INPUT is a hash of the source offsets. If both batches have
an INPUT, only that is compared, so a query may compute random values or times. Otherwise the row digests are compared;
a missing digest is computed from the committed segments. Both batches must also target the same streams.

A restarted query may repeat a micro-batch with other random values while its input is unknown, as in `foreachBatch`.
With `strictReplay=false`, the fingerprint ends in ` counts=DIGEST run=DIGEST`, and equal row counts are accepted as a
replay. That is not proof, because a restored checkpoint can give as many rows from other input.
"""

from __future__ import annotations

import hashlib
import logging
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import NamedTuple

import google_crc32c
import numpy as np

from ... import Namespace, TruncatedError
from ...streams.dlsn import DLSN
from ...streams.formats.sink_marker import Marker
from ...streams.formats.sink_marker import State as PublishState
from ...streams.stream import Stream

log = logging.getLogger(__name__)

_STORED = re.compile(
    r"(?P<input>.*?)(?: rows=(?P<rows>[0-9a-f]{32})(?: counts=(?P<counts>\w+) run=(?P<run>\w+))?)?(?: reset=\w+)?",
    re.DOTALL,
)


class MicroBatch(NamedTuple):
    """Identifies the streaming query and micro-batch that a write belongs to, including writes in `foreachBatch`."""

    query: str
    number: str
    run: str
    """Spark's run id, which changes with every start of the query."""


def row_sum(payloads: Iterable[bytes], txids: Sequence[int | None] | None = None) -> int:
    """Return a checksum of records for recognising a replayed batch. It does not depend on order or partitioning."""
    hashes = np.fromiter(map(google_crc32c.value, payloads), np.uint64) + np.uint64(1)
    if txids is not None:
        hashes += np.array([txid or 0 for txid in txids], np.int64).view(np.uint64) * np.uint64(0x9E3779B97F4A7C15)
    for _ in range(2):  # CRCs are linear, so changes to two rows could cancel out
        hashes *= np.uint64(0xD6E8FEB86659FD93)
        hashes ^= hashes >> np.uint64(32)
    return int(hashes.sum())


def _digest(sums: Mapping[str, int]) -> str:
    return _hash("\n".join(f"{name} {total % (1 << 64)}" for name, total in sorted(sums.items())))


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:32]


@dataclass(frozen=True, slots=True)
class Identity:
    """The input fingerprint and row hashes by which a replayed batch is recognised."""

    input: str | None
    sums: Mapping[str, int]
    """The sum of the hashes of the batch's records, by stream."""
    explicit: bool = False
    """The input is the user's `fingerprint` option, which is stored as it is."""
    counts: Mapping[str, int] = field(default_factory=dict)
    """The number of rows of each stream."""
    origin: MicroBatch | None = None

    def __str__(self) -> str:
        if self.explicit:
            return self.input or ""
        counts = f" counts={self.counted()} run={_hash(self.origin.run)}" if self.origin else ""
        return f"{self.input or ''} rows={_digest(self.sums)}{counts}"

    def counted(self) -> str:
        assert self.origin is not None
        return _hash(f"{self.origin.query} {self.origin.number} {_digest(self.counts)}")


async def difference(namespace: Namespace, marker: Marker, batch: Identity) -> str | None:
    """Describe how a sink's last committed batch differs from `batch`, or return None if `batch` is a replay of it."""
    if marker.state is PublishState.DONE:
        if others := sorted(set(batch.sums) - set(marker.streams)):
            return f"it had no rows for stream {others[0]}"
        for name in sorted(batch.sums):
            if not await _still_exists(namespace, marker, name):
                return f"stream {name} was deleted since"
    stored = _STORED.fullmatch(marker.fingerprint or "")
    assert stored is not None
    if stored["input"] and batch.input:
        if batch.input in (stored["input"], marker.fingerprint):
            return None
        if stored["rows"] or batch.explicit or stored["input"] != batch.input.partition("+")[0]:
            return "its input was different"
    origin = batch.origin
    if stored["rows"]:
        digests = [stored["rows"]]
        repeated = origin is not None and stored["counts"] == batch.counted() and stored["run"] != _hash(origin.run)
    else:
        try:
            digests, counts = await _published(namespace, marker)
        except TruncatedError:
            return "its rows were truncated and cannot be compared"
        repeated = origin is not None and marker.query == origin.query and counts == batch.counts
    if _digest(batch.sums) in digests:
        return None
    if not repeated:
        return "its rows were different"
    log.warning(
        "the restarted query repeats epoch %d with as many rows but other values, and its input is unknown: keeping "
        "the published rows. strictReplay=true refuses such a batch",
        marker.epoch,
    )
    return None


async def _still_exists(namespace: Namespace, marker: Marker, name: str) -> bool:
    last = marker.streams[name][1]
    if await namespace.context.logs.max_segment(name) < last:
        return False
    segments = await (await Stream.load(namespace.context, name)).history.near(DLSN(last, 0, 0))
    return marker.parts > 0 or all(
        (each.merged.first_completed_ms if each.merged else each.completed_ms) <= marker.time <= each.completed_ms
        for each in segments
        if each.number <= last <= each.last_number
    )


async def _published(namespace: Namespace, marker: Marker) -> tuple[list[str], Mapping[str, int]]:
    """Read back a sink's last committed batch, to compare it with a possible replay. Return two hashes of its rows,
    without and with their transaction ids, and its row count per stream."""
    counts: Counter[str] = Counter()
    plain: Counter[str] = Counter()
    stamped: Counter[str] = Counter()
    for name, (first, last) in marker.streams.items():
        opening = namespace.open_reader(name, DLSN(first, 0, 0), until=DLSN(last + 1, 0, 0), tail=False)
        async with opening as reader, aclosing(reader.batches()) as batches:
            async for batch in batches:
                counts[name] += len(batch.stored.payloads)
                plain[name] += row_sum(batch.stored.payloads)
                stamped[name] += row_sum(batch.stored.payloads, batch.stored.txids)
    return [_digest(plain), _digest(stamped)], counts
