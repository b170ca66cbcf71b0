"""An ephemeral record by which a server detects a restore of the metadata store (spec safety MF-9).

A snapshot of ZooKeeper or etcd contains sessions and their ephemeral records. After a restore, a running process keeps
renewing its session, so locks that it had released, and the mode that it had left, return and never expire.

The process therefore replaces this record whenever its state has changed. As long as the store has the latest one, it
also has the latest ephemerals. The records are `<cluster directory>/sessions/<owner>+<session>+<count>+<sequence>`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from urllib.parse import quote, unquote

from ...errors import MetadataError, NoSuchRecord
from ..api import MetadataDriver, SessionEvent
from ..tree import EphemeralNode
from .bookie_records import cluster_directory

log = logging.getLogger(__name__)

VERIFY_SECONDS = 10.0
"""The interval at which the record is read back without a reconnect. SQLite has no reconnects."""


async def read_session_records(driver: MetadataDriver, owners: Collection[str]) -> dict[str, bytes]:
    """Read the state that each of these servers last published in its session record. Raises `MetadataError`."""
    directory = f"{await cluster_directory(driver)}/sessions"
    listing = await driver.tree.children(directory)
    names = sorted(listing.names if listing else (), key=lambda name: name.rpartition("+")[2])
    latest = {owner: name for name in names if (owner := unquote(name.partition("+")[0])) in owners}
    nodes = await driver.tree.get_many([f"{directory}/{name}" for name in latest.values()])
    return {owner: node.data for owner, node in zip(latest, nodes, strict=True) if node is not None}


class SessionRecord:
    """Keeps a server's `state()` in an ephemeral record, which it rewrites at most every `interval` seconds."""

    def __init__(self, driver: MetadataDriver, owner: str, state: Callable[[], bytes], interval: float) -> None:
        self._driver = driver
        self._owner = quote(owner, safe="")
        self._state = state
        self._interval = interval
        self._node: EphemeralNode | None = None
        self._published = b""
        self._count = 0
        self._reconnected = False

    async def keep(self) -> None:
        """Keep the record current. Returns once a restore may have rolled back the records of a surviving session."""
        wake = asyncio.Event()

        def on_session(event: SessionEvent) -> None:
            self._reconnected = True
            if event is SessionEvent.CONNECTED:
                wake.set()

        unsubscribe, waited = self._driver.add_session_listener(on_session), 0.0
        try:
            while True:
                try:
                    if await self._step(verify=waited >= VERIFY_SECONDS):
                        return
                except MetadataError as error:
                    log.debug("cannot update the session record, will retry: %s", error)
                waited = self._interval + (waited if waited < VERIFY_SECONDS else 0.0)
                with suppress(TimeoutError):
                    async with asyncio.timeout(self._interval):
                        await wake.wait()
                wake.clear()
        finally:
            unsubscribe()

    async def _step(self, *, verify: bool) -> bool:
        """Publish the state if necessary, and return whether the session's records may have been rolled back."""
        old, state, reconnected = self._node, self._state(), self._reconnected
        self._reconnected = False
        changed = old is None or state != self._published
        try:
            # Changes that were not published before the connection broke cannot be verified.
            suspect = old is not None and (old.lost.is_set() or (reconnected and changed))
            if old is not None and not suspect and (verify or reconnected or changed):
                suspect = await self._driver.tree.get(old.path, fresh=True) is None
            if not (changed or suspect):
                return False
            new = await self._publish(state)
            suspect = suspect and old is not None and new.session == old.session
            if suspect:
                await self._remove_all_but(new)
        except MetadataError:
            self._reconnected |= reconnected
            raise
        self._node, self._published = new, state
        if old is not None:
            with suppress(MetadataError):  # it is then removed later
                await old.release()
        return suspect

    async def _publish(self, state: bytes) -> EphemeralNode:
        directory = f"{await cluster_directory(self._driver)}/sessions"
        await self._driver.tree.make(directory)
        self._count += 1
        return await self._driver.tree.create_ephemeral(
            directory, lambda session: f"{self._owner}+{session:x}+{self._count}+", state
        )

    async def _remove_all_but(self, keep: EphemeralNode) -> None:
        directory, _, name = keep.path.rpartition("/")
        listing = await self._driver.tree.children(directory)
        for other in listing.names if listing else ():
            if other != name and other.split("+")[:2] == name.split("+")[:2]:
                with suppress(NoSuchRecord):
                    await self._driver.tree.delete(f"{directory}/{other}")
