"""The public interface to a stream's subscribers, whose positions `catalog.subscribers` stores (spec streams §11).

Retention can protect a subscriber's unread records once the subscriber has opened a reader. Stored positions have no
tags, so this interface adds them from the stream's segments, and checks those of the positions that it is given.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from ..catalog.subscribers import StoredSubscribers
from ..dlsn import DLSN
from ..formats.segment import SegmentMetadata
from ..segments.tags import check_position, issued
from ..segments.windows import omits_newer
from .starts import checked_position


class Subscriptions:
    """The subscribers of one stream, by name."""

    def __init__(
        self, stored: StoredSubscribers, segments: Callable[[DLSN | None], Awaitable[Sequence[SegmentMetadata]]]
    ) -> None:
        self._stored = stored
        self._segments = segments
        """Returns the stream's segments around a position."""

    async def get(self, subscriber: str) -> DLSN | None:
        """Return a subscriber's stored position, or None."""
        position = await self._stored.position(subscriber)
        return None if position is None else issued(await self._segments(position), position)

    async def list(self) -> dict[str, DLSN | None]:
        """Return the stored position of every subscriber."""
        found = await self._stored.positions()
        ascending = sorted((position, name) for name, position in found.items() if position is not None)
        segments: Sequence[SegmentMetadata] | None = None
        for position, name in ascending:
            if segments is None or _ends_before(segments, position):
                segments = await self._segments(position)
            found[name] = issued(segments, position)
        return found

    async def commit(self, subscriber: str, position: DLSN | str, *, expected: DLSN | str | None = None) -> None:
        """Store the position at which a subscriber resumes, creating the subscriber if necessary. Needs no lock.

        Raises `StreamConflictError` if `expected` is given and differs from the stored position, and
        `StalePositionError` if a metadata restore or stream re-creation has made `position` invalid.
        """
        position = checked_position(position)
        if position.tag is not None:
            check_position(await self._segments(position), position)
        expected_position = None if expected is None else checked_position(expected)
        await self._stored.store(subscriber, position, expected=expected_position)

    async def delete(self, subscriber: str) -> None:
        """Delete a subscriber if it exists, so that retention no longer keeps its unread records.

        Raises `NotOwnerError` while it has a reader.
        """
        await self._stored.delete(subscriber)


def _ends_before(segments: Sequence[SegmentMetadata], position: DLSN) -> bool:
    """Return whether these are only a part of a long stream's segments, and the position lies in a later part."""
    return omits_newer(segments) and position.segment > segments[-1].last_number
