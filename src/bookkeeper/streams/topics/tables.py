"""Small name-to-integer maps in the metadata store, such as the topics' replication factors (spec broker §2.4). They
are kept outside the topic list, whose format must stay readable by release 0.2.0."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress

from ...errors import NoSuchRecord, RecordChanged, StreamConflictError, StreamMetadataError
from ...metadata.tree import Check, Node, RecordTree, Write

MAX_ATTEMPTS = 100

Rows = Mapping[str, int]


class Table:
    """An ordered map of names to integers, such as brokers' node ids, stored in one metadata node. Its methods raise
    `StreamMetadataError` and `MetadataError`."""

    def __init__(self, tree: RecordTree, path: str) -> None:
        self.path = path
        self._tree = tree

    async def read(self) -> Rows:
        return self.decode(await self._tree.get(self.path, fresh=True))

    def decode(self, node: Node | None) -> Rows:
        try:
            rows = json.loads(node.data)["rows"] if node is not None and node.data else {}
            return {name: int(value) for name, value in rows.items()}
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise StreamMetadataError(f"cannot read the record {self.path}: {error!r}") from None

    async def update(self, change: Callable[[Rows], Awaitable[Rows]], guard: Sequence[Check] = ()) -> Rows:
        """Replace the rows with `change(rows)` by compare-and-set, and return them. Raises `StreamConflictError`.

        - `guard`: extra checks for the same metadata transaction. `change` may update this list on each retry.
        """
        for _ in range(MAX_ATTEMPTS):
            old = self.decode(node := await self._tree.get(self.path, fresh=True))
            if (new := await change(old)) == old:
                return old
            if node is None:
                await self._tree.make(self.path)
                continue
            with suppress(RecordChanged, NoSuchRecord):
                data = json.dumps({"v": 1, "rows": new}).encode()
                await self._tree.commit([*guard, Write(self.path, data, node.version)])
                return new
        raise StreamConflictError(f"the record {self.path} has too many concurrent changes; try again")
