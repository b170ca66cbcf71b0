"""Measures a stream's bytes by the reason why they are stored (spec streams §10.9). Reads only.

Sizes are those of one replica. They cost one metadata read for each ledger, and a read from the bookies for an open or
partly truncated segment.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from ..errors import BKError
from ..runtime.concurrency import gather_bounded
from .catalog.compaction_ledgers import unreferenced
from .catalog.subscribers import StoredSubscribers
from .dlsn import DLSN, LOWER_BOUND
from .formats.segment import SegmentMetadata, Truncation
from .retention.choice import RetentionMode, expired
from .retention.policies import StreamPolicy
from .stream import Stream

REASONS = ("live", "held", "truncated", "replaced")

CONCURRENT_LEDGERS = 64
BOOKIE_SECONDS = 3.0


@dataclass(slots=True)
class StreamSpace:
    """A stream's bytes. Each counts for exactly one of the `REASONS`."""

    stream: str
    policy: StreamPolicy
    live: int = 0
    """Readable records that no subscriber holds."""
    held: int = 0
    """Records that retention would delete, or compaction process, if the subscribers had read them."""
    truncated: int = 0
    """Records that no reader sees, but whose ledger exists."""
    replaced: int = 0
    """Ledgers that compaction or merging has replaced, or has not published yet."""
    subscribers: dict[str, int] = field(default_factory=dict)
    """The part of `held` that each subscriber with unread segments would hold alone. It may be 0."""
    open: int = 0
    """The part of `live` in open segments."""
    expired: int = 0
    """The part of `live` that the next purge deletes."""
    uncompacted: int = 0
    """The part of `live` that compaction can process."""
    cut: SegmentMetadata | None = None
    """The partly truncated segment."""
    before_cut: int = 0
    """Its part of `truncated`."""
    median_age: float = 0.0
    """At least half of the readable bytes are in segments that were completed this many seconds ago, or earlier."""
    exact: bool = True
    """False if the bookies did not respond, so that open segments are missing."""

    @property
    def total(self) -> int:
        return self.live + self.held + self.truncated + self.replaced


async def measure(stream: Stream, policy: StreamPolicy) -> StreamSpace:
    """Return a stream's bytes under the policy that applies to it. Raises the errors of the metadata store."""
    space, ledgers, tree = StreamSpace(stream.name, policy), stream.context.ledgers, stream.context.tree
    segments = (await stream.segments.load()).segments

    async def ask_bookies(ledger_id: int, entry_id: int | None = None) -> int:
        with suppress(BKError, TimeoutError):
            async with asyncio.timeout(BOOKIE_SECONDS):
                return await ledgers.size_up_to(ledger_id, entry_id)
        space.exact = False
        return 0

    async def size(segment: SegmentMetadata) -> tuple[int, int]:
        if not segment.completed:
            return segment.ledger_id, await ask_bookies(segment.ledger_id)
        if segment.stored_bytes is None or segment.truncation is Truncation.TRUNCATED:
            return segment.ledger_id, await ledgers.size_of(segment)
        return segment.ledger_id, segment.stored_bytes

    sizes = dict(await gather_bounded(size, segments, CONCURRENT_LEDGERS))
    readable = sizes | {each.ledger_id: 0 for each in segments if each.truncation is Truncation.TRUNCATED}
    if cut := next((each for each in segments if each.truncation is Truncation.PARTLY and each.min_entry > 0), None):
        if cut.survivors is None:
            hidden = await ask_bookies(cut.ledger_id, cut.min_entry - 1)
        else:  # an estimate, because the rewritten ledger has other entries
            first = cut.survivors.first_entry
            hidden = sizes[cut.ledger_id] * (cut.min_entry - first) // max(cut.survivors.entries - first, 1)
        space.cut, space.before_cut = cut, min(max(hidden, 0), sizes[cut.ledger_id])
        readable[cut.ledger_id] -= space.before_cut
    space.truncated = sum(sizes.values()) - sum(readable.values())
    leftovers = await unreferenced(tree, stream.paths) - {each.stored_ledger_id for each in segments}
    space.replaced = sum(await gather_bounded(ledgers.size, sorted(leftovers), CONCURRENT_LEDGERS))
    stored = await StoredSubscribers(tree, stream.paths).positions()
    positions = {name: LOWER_BOUND if at is None else at for name, at in stored.items()}
    _divide(space, segments, sizes, readable, positions, ledgers.wall_ms())
    return space


def _divide(
    space: StreamSpace,
    segments: Sequence[SegmentMetadata],
    sizes: Mapping[int, int],
    readable: Mapping[int, int],
    positions: Mapping[str, DLSN],
    now_ms: int,
) -> None:
    """Divide the `readable` bytes of each ledger into live and held ones."""
    completed, retention = [each for each in segments if each.completed], space.policy.retention
    uncleaned = [each for each in completed if space.policy.compaction is not None and each.cleaned is None]
    space.open = sum(readable[each.ledger_id] for each in segments if not each.completed)
    if retention is not None and retention.keep_bytes is not None:  # a broker counts its open segment
        retention = replace(retention, keep_bytes=max(retention.keep_bytes - space.open, 0))

    def due(unread: DLSN | None) -> tuple[set[int], set[int]]:
        """Return the ledgers that retention deletes, and those that compaction processes, up to a position."""
        gone: set[int] = set()
        if retention is not None and retention.mode is RetentionMode.AUTO:
            gone = {each.ledger_id for each in expired(segments, retention, now_ms, unread, sizes)}
        return gone, {each.ledger_id for each in uncleaned if unread is None or each.end <= unread}

    def total(ledger_ids: set[int]) -> int:
        return sum(readable[each] for each in ledger_ids)

    gone, dirty = all_gone, all_dirty = due(None)
    for name, position in sorted(positions.items(), key=lambda each: each[1], reverse=True):  # the slowest last
        gone, dirty = due(position)
        space.held = total((all_gone - gone) | (all_dirty - dirty - gone))
        if space.held or (completed and position < completed[-1].end):
            space.subscribers[name] = space.held
    space.live = sum(readable.values()) - space.held
    space.expired, space.uncompacted = total(gone), total(dirty - all_gone)
    left = sum(readable.values()) / 2
    for each in completed:
        if (left := left - readable[each.ledger_id]) <= 0:
            space.median_age = max(now_ms - each.completed_ms, 0) / 1000
            break
