"""A simulated object store with conditional writes and paged listings, and its faults (spec tiering §9)."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeVar

from bookkeeper.errors import BucketUnavailable, NoSuchObject, ObjectChanged
from bookkeeper.runtime.object_store import ObjectInfo, ObjectStore, VersionedObject

if TYPE_CHECKING:
    from .world import World

T = TypeVar("T")

LATENCY = (0.002, 0.03)
LATE_SECONDS = (0.1, 40.0)
"""The range of delays after which a change takes effect although its caller has seen a failure."""


@dataclass
class BucketFaults:
    """The chance of each fault per request, and the lasting faults."""

    failure: float = 0.0
    """The request fails without an effect."""
    lost_response: float = 0.0
    """It takes effect, and then fails."""
    late_effect: float = 0.0
    """It fails, and takes effect later."""
    hang: float = 0.0
    bad_transfer: float = 0.0
    """A body arrives truncated, or with a changed byte."""
    is_down: bool = False
    is_silent: bool = False


class SimulatedBucket:
    """The objects below one URL, which all machines share."""

    def __init__(self, world: World) -> None:
        self.objects: dict[str, VersionedObject] = {}
        self.faults = BucketFaults()
        self.page_objects = 3
        self.downloaded_bytes = 0
        self.listeners: list[Callable[[str, str, bytes | None], None]] = []
        """Each gets the machine, the key and the new content or None, just before a change."""
        self._world = world
        self._rng = world.rng_for("bucket")
        self._versions = 0

    def read(self, key: str) -> VersionedObject:
        if key not in self.objects:
            raise NoSuchObject(f"{key} does not exist")
        return self.objects[key]

    def write(self, machine: str, key: str, data: bytes, expected: str | None) -> None:
        current = self.objects.get(key)
        if (current and current.version) != expected:
            raise ObjectChanged(f"{key} is not in the expected state")
        for listener in self.listeners:
            listener(machine, key, data)
        self._versions += 1
        self.objects[key] = VersionedObject(data, str(self._versions))

    def delete(self, machine: str, key: str) -> None:
        if key in self.objects:
            for listener in self.listeners:
                listener(machine, key, None)
            del self.objects[key]

    def page(self, directory: str, after: str) -> list[ObjectInfo]:
        keys = sorted(key for key in self.objects if key.startswith(f"{directory}/") and key > after)
        return [ObjectInfo(key, len(self.objects[key].data)) for key in keys[: self.page_objects]]

    async def request(self, effect: Callable[[], T]) -> T:
        """Apply one request after its latency, unless a fault strikes."""
        faults, chance = self.faults, self._rng.random
        await asyncio.sleep(self._rng.uniform(*LATENCY))
        if faults.is_silent or chance() < faults.hang:
            await asyncio.Event().wait()
        if faults.is_down or chance() < faults.failure:
            raise BucketUnavailable("the simulated bucket has failed")
        if chance() < faults.late_effect:
            delay = self._rng.uniform(*LATE_SECONDS)
            self._world.loop.call_later(delay, _apply_late, effect, context=contextvars.Context())
            raise BucketUnavailable("the simulated bucket has timed out")
        result = effect()
        await asyncio.sleep(self._rng.uniform(*LATENCY))
        if chance() < faults.lost_response:
            raise BucketUnavailable("the simulated bucket's response is lost")
        return result

    def transfer(self, data: bytes) -> bytes:
        self.downloaded_bytes += len(data)
        if not data or self._rng.random() >= self.faults.bad_transfer:
            return data
        at = self._rng.randrange(len(data))
        return data[:at] if self._rng.random() < 0.5 else data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]


def _apply_late(effect: Callable[[], object]) -> None:
    try:
        effect()
    except (NoSuchObject, ObjectChanged):
        return


class SimulatedObjects(ObjectStore):
    """One machine's access to a `SimulatedBucket`."""

    def __init__(self, bucket: SimulatedBucket, machine: str) -> None:
        self._bucket = bucket
        self._machine = machine

    async def get(self, key: str) -> VersionedObject:
        found = await self._bucket.request(lambda: self._bucket.read(key))
        return found._replace(data=self._bucket.transfer(found.data))

    async def get_range(self, key: str, start: int, end: int) -> bytes:
        found = await self._bucket.request(lambda: self._bucket.read(key))
        return self._bucket.transfer(found.data[start:end])

    async def create(self, key: str, data: bytes) -> None:
        await self._bucket.request(lambda: self._bucket.write(self._machine, key, data, None))

    async def replace(self, key: str, data: bytes, version: str) -> None:
        await self._bucket.request(lambda: self._bucket.write(self._machine, key, data, version))

    async def delete(self, key: str) -> None:
        await self._bucket.request(lambda: self._bucket.delete(self._machine, key))

    async def list(self, directory: str) -> AsyncGenerator[list[ObjectInfo], None]:
        after = ""
        while True:
            page = await self._bucket.request(lambda after=after: self._bucket.page(directory, after))
            if page:
                yield page
            if len(page) < self._bucket.page_objects:
                return
            after = page[-1].key

    async def close(self) -> None:
        pass
