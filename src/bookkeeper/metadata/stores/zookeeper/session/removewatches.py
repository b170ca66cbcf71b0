"""Adds the request that removes a watch, which kazoo lacks (ZooKeeper 3.5 and later, operation 18).

It holds the path as a length-prefixed UTF-8 string, and the `WatchKind` in four bytes. Without it, every ledger ever
watched would leave a watch on the server until the session ends.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any

from kazoo.protocol.serialization import int_struct, write_string


class WatchKind(IntEnum):
    """Whether a watch is on a node's children or on its data. `get` and `exists` set data watches."""

    CHILDREN = 1
    DATA = 2


class RemoveWatches:
    """ZooKeeper's request to remove a watch, in kazoo's form.

    Its response also clears kazoo's watchers of the node. That happens on kazoo's thread in the order of responses, so
    a watch that was set later is not lost.
    """

    type = 18

    def __init__(self, path: str, kind: WatchKind, client: Any) -> None:
        self.path = path
        self.kind = kind
        self._client = client

    def serialize(self) -> bytearray:
        data = bytearray(write_string(self.path))
        data.extend(int_struct.pack(self.kind))
        return data

    def deserialize(self, _data: bytes, _offset: int) -> bool:
        client = self._client
        watchers = client._child_watchers if self.kind is WatchKind.CHILDREN else client._data_watchers
        watchers.pop(self.path, None)
        return True
