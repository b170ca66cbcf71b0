"""Chooses which segments to flag as truncated and which to delete for retention (spec streams §10.1, §15.4). No I/O.

Segments are deleted whole and oldest first, and never while in progress. The metadata of the newest completed segment
is always kept, because it determines the next segment's number and first sequence id.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import accumulate, pairwise, takewhile
from typing import cast

from ...errors import ConfigurationError
from ..dlsn import DLSN
from ..formats.segment import SegmentMetadata, Truncation

MIN_KEPT = 1
"""Completed segments that every stream keeps."""


class RetentionMode(StrEnum):
    """Which segments retention deletes."""

    NONE = "none"
    """Nothing is deleted."""
    EXPLICIT = "explicit"
    """Only segments that the application truncated."""
    AUTO = "auto"
    """Segments beyond `max_age` or `max_bytes`."""


class OffloadedFiles(StrEnum):
    """What becomes of a stream's offloaded files."""

    KEEP = "keep"
    """Offloaded records never expire, and their files outlive a truncation and the stream's deletion."""
    DELETE = "delete"
    """Retention covers the offloaded records, and their files are deleted once they expire or are truncated."""


def checked_choice(choice: OffloadedFiles | str | None) -> OffloadedFiles | None:
    """Convert an argument `offloaded_files`. Raises `ConfigurationError`."""
    if choice not in (None, *OffloadedFiles):
        raise ConfigurationError(f"offloaded_files={choice!r} is invalid: expected 'keep' or 'delete'")
    return None if choice is None else OffloadedFiles(choice)


_NO_MODE = cast(RetentionMode, RetentionMode.NONE.value)
"""Equals `NONE`, but shows that the caller named no mode."""


@dataclass(frozen=True, slots=True)
class RetentionPolicy:
    """Which segments `purge` deletes. Raises `ConfigurationError` for invalid values."""

    mode: RetentionMode = _NO_MODE
    """Whether segments expire automatically, only after truncation, or never. Required with a limit."""
    max_age: float | None = None
    """Seconds after its completion at which a segment expires; None disables the limit."""
    max_bytes: int | None = None
    """The total size of completed segments beyond which the oldest expire; None disables the limit.

    Exceeding either limit suffices. Without limits, every truncated segment is deleted.
    """
    min_segments: int = 0
    """Completed segments to keep regardless of age and size. With 0, only `max_age` removes the newest one."""
    protect_subscriptions: bool = True
    """Keep the records that a subscriber has not acknowledged, regardless of the limits."""
    keep_bytes: int | None = None
    """Kafka's rule for sizes: a segment expires if the completed segments after it hold at least this much.

    It replaces `max_bytes`, which must still be set, because releases up to 0.2.0 apply that instead.
    """

    def __post_init__(self) -> None:
        if self.max_age is not None and self.max_age < 0:
            raise ConfigurationError(f"max_age {self.max_age} is invalid: expected 0 or more seconds")
        if self.max_bytes is not None and self.max_bytes < 0:
            raise ConfigurationError(f"max_bytes {self.max_bytes} is invalid: expected 0 or more")
        if self.mode is RetentionMode.AUTO and not self.has_limit:
            raise ConfigurationError("automatic retention needs max_age or max_bytes")
        if self.keep_bytes is not None and (self.max_bytes is None or not 0 <= self.keep_bytes <= self.max_bytes):
            raise ConfigurationError(f"keep_bytes {self.keep_bytes} is invalid: expected 0 to max_bytes")
        if self.min_segments < 0:
            raise ConfigurationError(f"min_segments {self.min_segments} is invalid: expected 0 or more")
        if self.mode is _NO_MODE:
            if self.has_limit:
                raise ConfigurationError(
                    "a retention limit needs a mode: pass mode=RetentionMode.AUTO to delete the records beyond it, "
                    "or mode=RetentionMode.NONE to keep them"
                )
            object.__setattr__(self, "mode", RetentionMode.NONE)

    @property
    def has_limit(self) -> bool:
        """Whether the policy has a maximum age or size. It has no effect in the mode `NONE`."""
        return self.max_age is not None or self.max_bytes is not None

    @property
    def age_limit(self) -> float | None:
        """The age at which any segment expires, even the newest; None if the policy may keep some regardless of age."""
        return self.max_age if self.mode is RetentionMode.AUTO and not self.min_segments else None


def attainable(segments: Sequence[SegmentMetadata], before: DLSN) -> DLSN:
    """Return how far a stream can be truncated: to `before`, but not past the end of its completed segments."""
    completed = _completed(segments)
    end = completed[-1].following if completed else DLSN(0, 0, 0)
    return min(before, end)


def _completed(segments: Sequence[SegmentMetadata]) -> list[SegmentMetadata]:
    """Return the segments before the first one in progress."""
    return list(takewhile(lambda segment: segment.completed, segments))


def expired(
    segments: Sequence[SegmentMetadata],
    policy: RetentionPolicy,
    now_ms: int,
    unread: DLSN | None = None,
    sizes: Mapping[int, int] | None = None,
) -> list[SegmentMetadata]:
    """Return the segments that have expired under a retention policy, oldest first.

    - `unread`: the first position that a subscriber has yet to read.
    - `sizes`: the size in bytes of each ledger, by id. Needed only if the policy limits the stream's size.
    """
    completed = _completed(segments)
    oldest_kept = now_ms - (policy.max_age or 0) * 1000
    bytes_left = list(accumulate((sizes or {}).get(segment.ledger_id, 0) for segment in reversed(completed)))[::-1]
    gone = []
    # A merged segment expires only when its newest member would.
    numbers_left = accumulate(each.last_number - each.number + 1 for each in reversed(completed[1:]))
    unprotected = sum(left >= max(policy.min_segments, MIN_KEPT) for left in numbers_left)
    for segment, (size, rest) in zip(completed[:unprotected], pairwise(bytes_left), strict=False):
        aged = policy.max_age is not None and segment.completed_ms < oldest_kept
        too_much = policy.max_bytes is not None and (rest if segment.merged else size) > policy.max_bytes
        too_much = too_much if policy.keep_bytes is None else rest >= policy.keep_bytes
        protected = unread is not None and policy.protect_subscriptions and segment.last_number >= unread.segment
        if protected or (policy.has_limit and not aged and not too_much):
            break
        gone.append(segment)
    if policy.mode is RetentionMode.AUTO and not policy.min_segments and len(gone) == len(completed) - 1:
        newest = completed[-1]
        protected = unread is not None and policy.protect_subscriptions and unread < newest.end
        aged = policy.max_age is not None and newest.completed_ms < oldest_kept
        if (aged or policy.keep_bytes == 0) and not protected:
            gone.append(newest)
    return gone


def cut(policy: RetentionPolicy, gone: Sequence[SegmentMetadata]) -> DLSN | None:
    """Return the position to truncate to, just past the expired segments. Return None if no segment has expired or the
    retention mode is not `AUTO`."""
    if policy.mode is not RetentionMode.AUTO or not gone:
        return None
    return gone[-1].following


def deletable(segments: Sequence[SegmentMetadata]) -> list[SegmentMetadata]:
    """Return the fully truncated segments that may be deleted, oldest first."""
    completed = _completed(segments)
    return list(
        takewhile(
            lambda segment: segment.truncation is Truncation.TRUNCATED, completed[: max(len(completed) - MIN_KEPT, 0)]
        )
    )
