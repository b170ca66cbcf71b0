"""Decides whether a batch is the one that its sink has already published under the same number (spec streams §17.6).

The marker's fingerprint is `INPUT rows=DIGEST`. If both batches have a known input, that decides, so a query may
compute random values or times. Otherwise the digest of the rows decides. For a marker without a digest, it is computed
from the published segments. In all cases the streams must be the same ones.
"""

from __future__ import annotations

import hashlib
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass

import google_crc32c
import numpy as np

from ...streams.dlsn import DLSN
from ...streams.errors import TruncatedError
from ...streams.namespace import Namespace
from ...streams.publishing.marker import Marker, State

_STORED = re.compile(r"(?P<input>.*?)(?: rows=(?P<rows>[0-9a-f]{32}))?(?: reset=\w+)?", re.DOTALL)


def row_sum(payloads: Iterable[bytes], txids: Sequence[int | None] | None = None) -> int:
    """Return a sum of record hashes, which does not depend on order or partitioning."""
    hashes = np.fromiter(map(google_crc32c.value, payloads), np.uint64) + np.uint64(1)
    if txids is not None:
        hashes += np.array([txid or 0 for txid in txids], np.int64).view(np.uint64) * np.uint64(0x9E3779B97F4A7C15)
    for _ in range(2):  # CRCs are linear, so changes to two rows could cancel out
        hashes *= np.uint64(0xD6E8FEB86659FD93)
        hashes ^= hashes >> np.uint64(32)
    return int(hashes.sum())


def _digest(sums: Mapping[str, int]) -> str:
    text = "\n".join(f"{name} {total % (1 << 64)}" for name, total in sorted(sums.items()))
    return hashlib.sha256(text.encode()).hexdigest()[:32]


@dataclass(frozen=True, slots=True)
class Identity:
    """What is known about a batch."""

    input: str | None
    sums: Mapping[str, int]
    """The `row_sum` of each stream."""
    explicit: bool = False
    """The input is the user's `fingerprint` option, which is stored as it is."""

    def __str__(self) -> str:
        return (self.input or "") + ("" if self.explicit else f" rows={_digest(self.sums)}")


async def difference(namespace: Namespace, marker: Marker, batch: Identity) -> str | None:
    """Describe how the published batch differs from this one, or return None if it is the same."""
    if marker.state is State.DONE:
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
    if stored["rows"]:
        return None if stored["rows"] == _digest(batch.sums) else "its rows were different"
    try:
        return None if _digest(batch.sums) in await _published_digests(namespace, marker) else "its rows were different"
    except TruncatedError:
        return "its rows were truncated and cannot be compared"


async def _still_exists(namespace: Namespace, marker: Marker, name: str) -> bool:
    last = marker.streams[name][1]
    if await namespace._last_segment(name) < last:
        return False
    segments = await (await namespace._history(name)).segments()
    return marker.parts > 0 or all(each.completed_ms == marker.time for each in segments if each.number == last)


async def _published_digests(namespace: Namespace, marker: Marker) -> tuple[str, str]:
    """Without and with transaction ids: a marker does not record whether the rows had their own."""
    plain: Counter[str] = Counter()
    stamped: Counter[str] = Counter()
    for name, (first, last) in marker.streams.items():
        opening = namespace.open_reader(name, DLSN(first, 0, 0), until=DLSN(last + 1, 0, 0), tail=False)
        async with opening as reader, aclosing(reader.batches()) as batches:
            async for batch in batches:
                plain[name] += row_sum(batch.stored.payloads)
                stamped[name] += row_sum(batch.stored.payloads, batch.stored.txids)
    return _digest(plain), _digest(stamped)
