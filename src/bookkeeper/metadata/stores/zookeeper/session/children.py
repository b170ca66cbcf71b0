"""Decodes large child listings in bulk, because kazoo's loop over the names is slow."""

from __future__ import annotations

import re
from typing import Any

from kazoo.client import KazooClient
from kazoo.protocol.serialization import GetChildren2, int_struct, stat_struct
from kazoo.protocol.states import ZnodeStat

_SHORT_LENGTH = re.compile("\0\0\0[^\0]")
"""The size prefix of a name below 256 bytes. ZooKeeper allows no NUL in a name."""


class GetChildren(GetChildren2):  # type: ignore[misc]
    """kazoo's request for a znode's children, with a bulk decoder. Long or non-ASCII names use kazoo's decoder."""

    @classmethod
    def deserialize(cls, data: bytes, offset: int) -> Any:
        (count,), end = int_struct.unpack_from(data, offset), len(data) - stat_struct.size
        body = data[offset + int_struct.size : end]
        if body.isascii():
            before, *names = _SHORT_LENGTH.split(body.decode())
            if not before and len(names) == count:
                return names, ZnodeStat._make(stat_struct.unpack_from(data, end))
        return super().deserialize(data, offset)


class Kazoo(KazooClient):  # type: ignore[misc]
    """kazoo's client, changed to decode child listings in bulk."""

    def _call(self, request: Any, async_object: Any) -> Any:
        return super()._call(GetChildren(*request) if type(request) is GetChildren2 else request, async_object)
