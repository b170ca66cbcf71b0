"""Sends a writer's entries to the slow bookies that it no longer waits for (spec client §6.6).

One rule applies to each such copy. It is sent, in order, once its connection has room, and given up if the entry is
confirmed before that. So the fastest ack quorum of the moment sets the pace, whichever bookies those are.

A send buffer can hold minutes of a slow bookie's work. So a bookie that has a long queue, and that the ack quorum
should not need, gets only the entries that are still unconfirmed after `PATIENCE_SECONDS`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable, Sequence

from ...quorum.window import PendingWindow, mask_of
from ..context import ClientContext
from ..wire.add_channel import AddChannel

PATIENCE_SECONDS = 0.2

BURST_BYTES = 256 << 10
"""A connection shows that it is full only after a flush, so at most this much is sent to it at once."""


class OptionalCopies:
    """Holds the unsent copies of one writer. An entry stays in the window until it is confirmed."""

    def __init__(self, context: ClientContext, window: PendingWindow) -> None:
        self._runtime, self._slow = context.runtime, context.slow_bookies
        self._window = window
        self._channels: Sequence[AddChannel] = ()
        self._unsent: dict[int, deque[int]] = {}  # entry ids by ensemble index
        self._failed = 0  # the mask of the indexes that get no entries
        self._dispensable: dict[int, bool] = {}  # by mask
        self._overdue = -1  # the entries up to this one have waited
        self._is_timing = self._is_due = False

    def follow(self, channels: Sequence[AddChannel], optional: int, failed: int) -> None:
        """Serve the `optional` indexes from now on. One that is neither optional nor failed gets its copies at once."""
        before, self._channels, self._failed, self._dispensable = self._unsent, channels, failed, {}
        self._unsent = {index: before.pop(index, deque()) for index in range(len(channels)) if optional >> index & 1}
        for index, entry_ids in before.items():
            for entry_id in () if failed >> index & 1 else entry_ids:
                if entry_id > self._window.head:
                    channels[index].send(self._window.frame(entry_id))
        self.send()

    def offer(self, entry_id: int, write_mask: int) -> None:
        """Add the copies of a new entry."""
        for index, entry_ids in self._unsent.items():
            if write_mask >> index & 1:
                entry_ids.append(entry_id)
        self.send()

    def restart(self, index: int, entry_ids: Iterable[int]) -> None:
        """Replace the unsent copies of an index."""
        self._unsent[index] = deque(entry_ids)
        self.send()

    def is_dispensable(self, mask: int) -> bool:
        """Return whether every entry can reach its ack quorum without these indexes and the failed ones."""
        if mask not in self._dispensable:
            absent = (index for index in range(len(self._channels)) if (mask | self._failed) >> index & 1)
            self._dispensable[mask] = self._window.can_skip(absent)
        return self._dispensable[mask]

    def send(self) -> None:
        """Send or give up the copies for which that is due."""
        window = self._window
        verdicts = {index: self._slow.get(self._channels[index].bookie) for index in self._unsent}
        behind = mask_of(index for index, verdict in verdicts.items() if verdict and verdict.is_behind)
        patient = behind if behind and self.is_dispensable(behind) else 0
        for index, entry_ids in self._unsent.items():
            channel, verdict, room = self._channels[index], verdicts[index], BURST_BYTES
            while entry_ids:
                if entry_ids[0] <= window.head:
                    if verdict is not None:
                        verdict.dropped += 1
                elif patient >> index & 1 and entry_ids[0] > self._overdue:
                    self._start_timing()
                    break
                elif not channel.writable:
                    break
                elif room <= 0:
                    self._continue_soon()
                    break
                else:
                    channel.send(frame := window.frame(entry_ids[0]))
                    room -= len(frame)
                entry_ids.popleft()

    def close(self) -> None:
        self._unsent = {}

    def _start_timing(self) -> None:
        def expire(last: int) -> None:
            self._overdue, self._is_timing = last, False
            self.send()

        if not self._is_timing:
            self._is_timing = True
            self._runtime.call_later(PATIENCE_SECONDS, expire, self._window.lap)

    def _continue_soon(self) -> None:
        def resume() -> None:
            self._is_due = False
            self.send()

        if not self._is_due:
            self._is_due = True
            asyncio.get_running_loop().call_soon(resume)
