"""Keeps one etcd watch for each range that a subscriber waits for.

Subscribers reread after every notification, so no history is needed. A watch starts at the current revision and
notifies once it is established. That covers whatever was missed through a reconnect, a compaction or a restore.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from itertools import count
from typing import Any

from grpclib.client import Stream

from ....errors import MetadataError, ServiceUnavailable
from ....runtime import Runtime, TaskScope
from ....runtime.waiting.backoff import Backoff, Pauses
from ..records.store import Changes, Table
from .connection import Connection
from .keys import Keys
from .messages import WATCH

log = logging.getLogger(__name__)

Interest = tuple[Table, str | None]

BACKOFF = Backoff(first=0.05, longest=1.0)
_ALWAYS: tuple[Interest, ...] = ((Table.AVAILABLE, None), (Table.READ_ONLY, None))
"""Discovery caches what bookies have published."""


class Watches:
    """Multiplexes all of a driver's etcd watches on one gRPC stream."""

    def __init__(
        self, connection: Connection, layout: Keys, runtime: Runtime, publish: Callable[[Changes], None]
    ) -> None:
        self._connection = connection
        self._layout = layout
        self._runtime = runtime
        self._publish = publish
        self._wanted = set(_ALWAYS)
        self._dirty: set[Interest] = set()
        self._wake = asyncio.Event()

    def update(self, interest: Interest, wanted: bool) -> None:
        if interest not in _ALWAYS:
            (self._wanted.add if wanted else self._wanted.discard)(interest)
            self._dirty.add(interest)
            self._wake.set()

    async def run(self) -> None:
        """Keep the watch stream open until cancelled, and restart it with backoff after a failure."""
        pauses = Pauses(BACKOFF)
        while True:
            started = self._runtime.now()
            self._dirty = set(self._wanted)
            try:
                await self._connection.stream(WATCH, self._receive)
            except MetadataError as error:
                log.debug("restarting the etcd watches: %s", error)
            if self._runtime.now() - started > BACKOFF.longest:
                pauses.reset()
            await asyncio.sleep(pauses.next())

    async def _receive(self, stream: Stream[Any, Any]) -> None:
        active: dict[int, Interest] = {}
        # A failed send means that the stream is broken, which the receiver reports.
        sender = TaskScope(self._runtime, "etcd-watch", on_error=lambda _name, _error: None)
        sender.spawn(self._send(stream, active), name="send")
        try:
            while (response := await stream.recv_message()) is not None:
                if response.canceled and (response.created or response.watch_id in active):
                    if response.created:  # usually because the stream's token has expired
                        self._connection.forget_token()
                    self._publish(None)
                    raise ServiceUnavailable(f"etcd cancelled a watch: {response.cancel_reason or 'compacted'}")
                if interest := active.get(response.watch_id):
                    self._publish(self._changes(interest, response))
        finally:
            await sender.close()
        raise ConnectionError("the watch stream has ended")

    def _changes(self, interest: Interest, response: Any) -> Changes:
        table, key = interest
        if interest not in _ALWAYS:
            return [(table, key or "")]
        if response.created:
            return None
        return [(table, self._layout.decode(table, event.kv.key)) for event in response.events]

    async def _send(self, stream: Stream[Any, Any], active: dict[int, Interest]) -> None:
        ids: dict[Interest, list[int]] = {}
        numbers = count(1)
        while True:
            while not self._dirty:
                self._wake.clear()
                await self._wake.wait()
            interest = self._dirty.pop()
            if interest not in self._wanted:
                for watch_id in ids.pop(interest, ()):
                    del active[watch_id]
                    await stream.send_message(WATCH.request(cancel={"id": watch_id}))
            elif interest not in ids:
                for start, end in self._layout.watched(*interest):
                    watch_id = next(numbers)
                    active[watch_id] = interest
                    ids.setdefault(interest, []).append(watch_id)
                    create = {"key": start, "range_end": end, "watch_id": watch_id}
                    await stream.send_message(WATCH.request(create=create))
