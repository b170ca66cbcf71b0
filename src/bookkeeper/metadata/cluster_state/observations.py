"""The records in which machines say which others they find slow, and which one is demoted (spec cluster §12).

    <cluster directory>/observations/seen-<session>-<number>    {"v": 1, "observer": "m1", "slow": ["m3"]}

They are ephemeral, so an observation ends with its process. Releases up to 0.6.0 ignore them.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from typing import NamedTuple

from ...errors import MetadataError
from ...record_format import RecordFormat
from ..api import MetadataDriver
from ..tree import EphemeralNode
from .bookie_records import cluster_directory

_SEQUENCE_DIGITS = 10


class Observation(NamedTuple):
    """What one process has seen. Machines are named by their `machineId`."""

    observer: str
    slow: list[str]
    demoted: str | None = None
    """The machine that autorecovery has demoted, on the word of all observers."""


_FORMAT = RecordFormat(Observation, "observation of slow machines", optional=["demoted"])


def demoted_in(observations: Sequence[Observation]) -> str | None:
    """Return the demoted machine. The oldest record decides, so there is at most one."""
    return next((each.demoted for each in observations if each.demoted), None)


class Observations:
    """Reads all observations, and keeps at most one of its own. All calls but `withdraw` raise `MetadataError`."""

    def __init__(self, driver: MetadataDriver) -> None:
        self._driver, self._tree = driver, driver.tree
        self._path = ""
        self._own: tuple[Observation, EphemeralNode] | None = None

    async def _directory(self) -> str:
        self._path = self._path or f"{await cluster_directory(self._driver)}/observations"
        return self._path

    async def read(self) -> list[Observation]:
        """Return the observations, oldest first."""
        for _ in range(3):  # a record that has just gone may have a successor
            listing = await self._tree.children(directory := await self._directory())
            names = sorted(listing.names if listing else (), key=lambda name: name[-_SEQUENCE_DIGITS:])
            nodes = await self._tree.get_many([f"{directory}/{name}" for name in names]) if names else []
            if None not in nodes:
                break
        return [each for node in nodes if node and (each := _FORMAT.decode_or_none(node.data))]

    async def watch(self) -> AsyncGenerator[list[Observation], None]:
        """Yield the observations now and after each change."""
        async with aclosing(self._tree.watch_children(await self._directory())) as changes:
            async for listing in changes:
                yield await self.read() if listing and listing.names else []

    async def publish(self, observation: Observation) -> None:
        """Replace the own observation, without a moment in which there is none. An empty one is not stored."""
        old = self._own
        if old is not None and old[0] == observation and not old[1].lost.is_set():
            return
        new = None
        if observation.slow or observation.demoted:
            await self._tree.make(directory := await self._directory())
            data = _FORMAT.encode(observation)
            new = observation, await self._tree.create_ephemeral(directory, lambda each: f"seen-{each:x}-", data)
        self._own = new
        if old is not None:
            with suppress(MetadataError):  # it is then deleted later, or with its session
                await old[1].release()

    async def withdraw(self) -> None:
        await self.publish(Observation("", []))
