"""The records through which clients have the ACLs and users copied beside the rotating backups (spec metadata §12.13).

    <cluster directory>/access-copies           the namespaces that have had a revocation; each write asks for a copy
    <cluster directory>/access-copies/<name>    ephemeral: the versions that one running machine has on its disk

The role `write` can change neither these records nor the copies, whereas it can delete any receipt.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass
from typing import NamedTuple

from ...record_format import RecordFormat, Style
from ..transactions import TreeTransaction, transact
from ..tree import EphemeralNode, Node, RecordTree


class _Request(NamedTuple):
    namespaces: list[str]


@dataclass(frozen=True, slots=True)
class CopyStatus:
    """What one machine has stored durably."""

    host: str
    write_ids: dict[str, int]
    """By the path of each list."""

    def has(self, path: str, write_id: int) -> bool:
        return self.write_ids.get(path, 0) >= write_id


_REQUEST = RecordFormat(_Request, "request for copies of ACLs and users", Style.COMPACT)
_STATUS = RecordFormat(CopyStatus, "status of a copy of ACLs and users", Style.COMPACT)


class AccessCopyRecords:
    """Reads and writes the records of one cluster. All calls raise `MetadataError`."""

    def __init__(self, tree: RecordTree, cluster_directory: str) -> None:
        self._tree = tree
        self.path = f"{cluster_directory}/access-copies"

    async def request(self, namespace: str) -> None:
        """Ask every running machine to copy a namespace's lists now, and to keep that copy current."""

        async def add(tx: TreeTransaction) -> None:
            namespaces = {namespace, *_namespaces(await tx.get(self.path))}
            tx.put(self.path, _REQUEST.encode(_Request(sorted(namespaces))))

        await transact(self._tree, add)

    async def requested(self) -> list[str]:
        return _namespaces(await self._tree.get(self.path, fresh=True))

    async def publish(self, status: CopyStatus) -> EphemeralNode:
        await self._tree.make(self.path)
        return await self._tree.create_ephemeral(self.path, lambda session: f"{session:x}+", _STATUS.encode(status))

    async def watch_statuses(self) -> AsyncGenerator[list[CopyStatus], None]:
        """Yield the statuses of all running machines, now and after each change."""
        async with aclosing(self._tree.watch_children(self.path)) as listings:
            async for _ in listings:
                listing = await self._tree.children(self.path, fresh=True)
                paths = [f"{self.path}/{name}" for name in (listing.names if listing else ())]
                nodes = await self._tree.get_many(paths) if paths else []
                if all(nodes):  # else a machine has just replaced its record, and another listing follows
                    yield [_STATUS.decode(node.data, self.path) for node in nodes if node]


def _namespaces(node: Node | None) -> list[str]:
    request = _REQUEST.decode_or_none(node.data) if node else None
    return request.namespaces if request else []
