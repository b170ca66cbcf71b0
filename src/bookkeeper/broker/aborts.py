"""Hides aborted transactions in the partitions and groups that this broker leads (spec broker §10.3)."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from functools import partial

from ..errors import BookKeeperError
from ..runtime import TaskScope
from ..runtime.concurrency import gather_bounded
from ..streams.formats.transactions import GROUP, Participant, TransactionKey
from ..topics.groups import partition_of_group
from ..topics.topic import OFFSETS_TOPIC
from ..topics.transactions.aborts import NOTHING, Aborts, Span, stream_of
from .groups.coordinator import Coordinators
from .partitions.registry import Partitions
from .partitions.shared import Shared
from .repeating import repeat

CONCURRENT_PARTICIPANTS = 16

RECHECK_SECONDS = 0.5
"""An unfinished abort is examined again after this time, since its participants may have moved here."""


class AbortWorker:
    """Runs one task for each abort in progress."""

    def __init__(self, shared: Shared, partitions: Partitions, coordinators: Coordinators) -> None:
        self._shared, self._cluster = shared, shared.cluster
        self._partitions, self._coordinators = partitions, coordinators
        self._aborts = Aborts(shared.namespace)
        self._running: dict[TransactionKey, asyncio.Task[None]] = {}
        self._tasks = TaskScope(shared.runtime, "aborts")

    def start(self) -> None:
        self._tasks.spawn(repeat("watching for aborted transactions", self._follow, 0.01), name="watch")

    async def close(self) -> None:
        await self._tasks.close()

    async def _follow(self) -> None:
        async with aclosing(self._aborts.keys()) as changes:
            async for keys in changes:
                for key in sorted(self._running.keys() - keys):
                    self._running.pop(key).cancel()
                for key in sorted(keys - self._running.keys()):
                    what = f"aborting a transaction of producer {key.producer_id}"
                    work = repeat(what, partial(self._hide_all, key), RECHECK_SECONDS)
                    self._running[key] = self._tasks.spawn(work, name="abort")

    async def _hide_all(self, key: TransactionKey) -> None:
        if (abort := await self._aborts.get(key)) is None:
            return
        self._shared.notices.revoke(abort.transaction)
        done, errors = [], []

        async def hide(participant: Participant) -> None:
            try:
                if (span := await self._hide(key, participant)) is not None:
                    done.append((participant, span))
            except BookKeeperError as error:
                errors.append(error)

        await gather_bounded(hide, abort.waiting, CONCURRENT_PARTICIPANTS)
        if done:
            await self._aborts.report(abort, done)
        if errors:
            raise errors[0]

    async def _hide(self, key: TransactionKey, participant: Participant) -> Span | None:
        """Return None if another broker is responsible."""
        cluster, (name, topic_id, index) = self._cluster, participant
        if index == GROUP:
            logs = cluster.topics.get(OFFSETS_TOPIC)
            if logs is None or not cluster.leads(logs, partition_of_group(name, len(logs.leaders))):
                return None
            await (await self._coordinators.of(name)).drop_pending(name, key)
            return NOTHING
        if (topic := cluster.topics.get(name)) is not None and topic.id == topic_id:
            if not cluster.leads(topic, index):
                return None
            if not topic.adopted or await self._exists(participant):
                return await self._partitions.get(name, index).hide(key)
        return None if await self._exists(participant) else NOTHING

    async def _exists(self, partition: Participant) -> bool:
        return await stream_of(self._shared.namespace, self._cluster.catalog, partition) is not None
