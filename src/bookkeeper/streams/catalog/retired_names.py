"""Remembers which names belonged to deleted or renamed streams (spec streams §5.6, §10.10).

    <namespace>/.retired           empty, or `42 52 01` and a zlib-compressed little-endian bitmap of hashes
    <namespace>/.retired/<hash>    a hash that the bitmap may lack

A stale position or producer can return at any time, so a name is never forgotten. A deletion creates the child, which
needs no compare-and-set. Maintenance sets its bit in one round and deletes it in the next, so a reader or a backup that
reads both records at slightly different moments finds at least one.
"""

from __future__ import annotations

import zlib
from contextlib import suppress
from functools import lru_cache

from ...errors import RecordRefused
from ...metadata.tree import Delete, Node, RecordTree
from .paths import RETIRED, RETIRED_NAMES, LogPaths
from .stale_records import delete_each

_HEAD = b"BR\x01"
_ALL = (1 << RETIRED_NAMES) - 1


@lru_cache(maxsize=8)
def _bits(data: bytes) -> int:
    """Decode the bitmap. An unreadable one retires every name, which only tags positions that do not need it."""
    if data.startswith(_HEAD):
        with suppress(zlib.error):
            return int.from_bytes(zlib.decompress(data.removeprefix(_HEAD)), "little") & _ALL
    return _ALL if data else 0


def shows_retired(paths: LogPaths, child: Node | None, bitmap: Node | None) -> bool:
    """Like `is_retired`, given the records at `paths.retired` and `paths.retired_names`."""
    return child is not None or (bitmap is not None and bool(_bits(bitmap.data) >> paths.name_hash & 1))


async def is_retired(tree: RecordTree, paths: LogPaths) -> bool:
    """Return whether a name may have belonged to an earlier stream that had segments."""
    return shows_retired(paths, *await tree.get_fresh((paths.retired, paths.retired_names)))


async def fold_retired(tree: RecordTree, namespace: str) -> None:
    """Move the hashes one step towards the bitmap, which releases up to 0.5.0 do not read."""
    listing = await tree.children(path := f"{namespace}/{RETIRED}")
    if listing is None or not listing.names or (node := await tree.get(path, fresh=True)) is None:
        return
    hashes = {int(name) for name in listing.names if name.isdecimal() and int(name) < RETIRED_NAMES}
    old = _bits(node.data)
    await delete_each(tree, [Delete(f"{path}/{each}") for each in sorted(hashes) if old >> each & 1])
    if (new := old | sum(1 << each for each in hashes)) != old:
        with suppress(RecordRefused):
            await tree.write(path, _HEAD + zlib.compress(new.to_bytes(RETIRED_NAMES // 8, "little")), node.version)
