"""Backup and restore primitives in ZooKeeper (`metadata.api.RestoreStore`)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress

from ...api import LedgerLayout
from ...tree import Create, RecordTree, parent_of
from ..identity import ClusterMismatch
from .discovery import READONLY
from .ids import ZooKeeperLedgerIds
from .layout import ZooKeeperLayout
from .session.client import NodeExists, NoNode, ZooKeeper


class ZooKeeperRestores:
    """Exports and imports ledgers, and resets the instance id and the id counter (implements `RestoreStore`)."""

    id_warning: str | None = None

    def __init__(
        self,
        zk: ZooKeeper,
        layout: ZooKeeperLayout,
        ids: ZooKeeperLedgerIds,
        tree: RecordTree,
        wall_ms: Callable[[], int],
    ) -> None:
        self._zk = zk
        self._layout = layout
        self._ids = ids
        self._tree = tree
        self._wall_ms = wall_ms
        self.directory = f"{zk.root}/ID-restore"
        """Java accepts no unknown node below the root, but treats every `ID-` name as part of the id generator."""

    async def next_id(self) -> int:
        return await self._ids.peek()

    async def skip_ids(self, issued: int, held: Sequence[int] = ()) -> None:
        await self._ids.skip(issued, held, self._wall_ms())

    async def export_ledger(self, ledger_id: int) -> tuple[bytes, int] | None:
        try:
            data, stat = await self._zk.get(await self._layout.ledger_path(ledger_id))
        except NoNode:
            return None
        return data, stat.ctime

    async def import_ledger(self, ledger_id: int, data: bytes) -> None:
        await self._zk.create_with_parents(await self._layout.ledger_path(ledger_id), data, exist_ok=True)

    async def set_instance_id(self, expected: str | None, instance_id: str) -> None:
        zk, path = self._zk, f"{self._zk.root}/INSTANCEID"
        with zk.pin.replacing(None), suppress(NodeExists, NoNode):  # the outcome is checked below
            found = (await zk.instance()).id
            if found is None and expected is None:
                if parent_of(zk.root) != "/":
                    await self._tree.make(parent_of(zk.root))
                await zk.transact([Create(zk.root), Create(path, instance_id.encode())])
            elif not found and expected is None:
                await zk.create(path, instance_id.encode())
            elif found == expected:
                await (zk.set(path, instance_id.encode()) if instance_id else zk.delete(path))
        zk.pin.instance_id = instance_id
        if (await zk.instance()).id != instance_id:
            raise ClusterMismatch("another process changed the instance id during the restore")

    async def prepare(self, source: LedgerLayout | None) -> None:
        await self._zk.ensure(f"{self._zk.root}/available/{READONLY}")
        await self._layout.replace(self._layout.for_restore(source))
