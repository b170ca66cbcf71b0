"""Gauges of the bytes that topics and streams store, which the elected auditor's process measures.

Scrapes trigger the measurement. It reads the metadata of every segment, so it runs in the background and rarely.
"""

from __future__ import annotations

import asyncio
import logging
import math
from itertools import islice

from ...client.client import BookKeeper
from ...errors import BookKeeperError
from ...runtime import Runtime, TaskScope
from .exposition import Exposition

log = logging.getLogger(__name__)

MIN_PAUSE_SECONDS = 60.0
PAUSE_FACTOR = 50
MAX_NAMES = 200
MAX_SUBSCRIBERS = 5
"""Only the largest are exported, which bounds the number of series."""


class SpaceGauges:
    """The bytes of the largest topics and streams, by reason and by subscriber."""

    def __init__(self, runtime: Runtime, tasks: TaskScope) -> None:
        self._runtime = runtime
        self._tasks = tasks
        self._reading: asyncio.Task[None] | None = None
        self._due = -math.inf
        self._gauges: list[tuple[str, int, dict[str, str]]] = []

    def refresh(self, client: BookKeeper) -> None:
        if (self._reading is None or self._reading.done()) and self._runtime.now() >= self._due:
            self._reading = self._tasks.spawn(self._read(client), name="space gauges")

    def clear(self) -> None:
        """Discard the values: this process is not the auditor, or has lost the store."""
        if self._reading is not None:
            self._reading.cancel()
        self._gauges, self._due = [], -math.inf

    async def _read(self, client: BookKeeper) -> None:
        from ...doctor.namespaces.space import cluster_usage  # only the auditor loads all of the streams package

        started, gauges = self._runtime.now(), []
        try:
            for each in (await cluster_usage(client))[:MAX_NAMES]:
                labels = {"namespace": each.namespace, "topic" if each.topic else "stream": each.name}
                for reason, size in each.by_reason.items():
                    gauges.append(("cluster_stream_bytes", size, labels | {"reason": reason}))
                for name, size in islice(each.held_by.items(), MAX_SUBSCRIBERS):
                    gauges.append(("cluster_subscriber_held_bytes", size, labels | {"subscriber": name}))
        except BookKeeperError as error:
            log.info("cannot measure the streams: %s", error)
        now = self._runtime.now()
        self._gauges, self._due = gauges, now + max(MIN_PAUSE_SECONDS, PAUSE_FACTOR * (now - started))

    def export(self, out: Exposition) -> None:
        for name, size, labels in self._gauges:
            out.gauge(name, size, labels)
