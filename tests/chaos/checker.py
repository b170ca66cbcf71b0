"""Reads the cluster back with a new client, and compares it with the history."""

import asyncio
import time

import bookkeeper
from bookkeeper import BookKeeperError

from .history import Violation, check_stream
from .workload import NAMESPACE

UNREADABLE_SECONDS = 90
"""Data that a healthy cluster cannot return for this long counts as lost."""

KEPT_LEDGERS, KEPT_IDLE_STREAMS = 40, 2
"""Deleting the rest makes bookies compact, and keeps the time of a repair independent of the campaign's length."""


async def _patiently(what, read):
    deadline = time.monotonic() + UNREADABLE_SECONDS
    while True:
        try:
            return await read()
        except BookKeeperError as error:
            if time.monotonic() > deadline:
                raise Violation(f"{what} cannot be read: {error!r}") from error
            await asyncio.sleep(1)


class Checker:
    def __init__(self, uri, history):
        self._uri, self._history = uri, history
        self._verified = set()
        self._stream_sizes = {}
        self.deleted = set()

    async def check(self, rng, *, everything=False):
        """Check what is new and a sample of the rest. Delete a random surplus, directly after checking it again."""
        self._history.update()
        ended = {each.id for each in self._history.ledgers.values() if each.ended} - self.deleted
        surplus = rng.sample(sorted(ended), max(0, len(ended) - KEPT_LEDGERS))
        sample = ended if everything else rng.sample(sorted(ended), min(10, len(ended)))
        async with bookkeeper.connect(self._uri) as client:
            for ledger_id in sorted((ended - self._verified).union(surplus, sample)):
                await self.check_ledger(client, ledger_id)
            self._verified = ended
            for ledger_id in surplus:
                await self.delete(client, ledger_id)
            async with bookkeeper.open_namespace(NAMESPACE, client=client) as namespace:
                await self._check_streams(namespace, rng, everything)

    async def _check_streams(self, namespace, rng, everything):
        streams = self._history.streams
        idle = [name for name in list(streams)[:-3] if self._stream_sizes.get(name) == len(streams[name])]
        surplus = rng.sample(idle, max(0, len(idle) - KEPT_IDLE_STREAMS))
        for name, acknowledged in list(streams.items()):
            if everything or name in surplus or self._stream_sizes.get(name) != len(acknowledged):
                await self._check_stream(namespace, name, dict(acknowledged))
        for name in surplus:
            await namespace.delete(name)
            del streams[name]

    async def delete(self, client, ledger_id):
        self.deleted.add(ledger_id)
        await client.delete_ledger(ledger_id)

    async def check_ledger(self, client, ledger_id):
        async def read():
            async with client.recover_ledger(ledger_id) as reader:
                return [entry.data async for entry in reader.entries()]

        self._history.ledgers[ledger_id].check(await _patiently(f"ledger {ledger_id}", read))

    async def _check_stream(self, namespace, name, acknowledged):
        async def read():
            async with namespace.open_writer(name, lock_timeout=30):
                pass  # recovers the last segment, so that every acknowledged record is visible
            async with namespace.open_reader(name, tail=False) as reader:
                return [(str(record.position), record.payload) async for record in reader]

        check_stream(name, acknowledged, await _patiently(f"stream {name}", read))
        self._stream_sizes[name] = len(acknowledged)
