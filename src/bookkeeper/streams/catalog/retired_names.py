"""Remembers *retired* names: those of deleted or renamed streams that had segments (spec streams §5.6, §10.10).

    <namespace>/.retired           empty, or `42 52 01` and a zlib-compressed little-endian bitmap of name hashes
    <namespace>/.retired/<hash>    a hash that the bitmap may lack

A new stream with a retired name tags its positions, so that it can reject those of the earlier stream. Such a position
can return at any time, so a name is never forgotten. A deletion creates the child, which conflicts with no other
deletion. Maintenance sets the child's bit in one round and deletes the child in the next, so a reader or a backup that
reads both records at slightly different moments finds at least one.
"""

from __future__ import annotations

import zlib
from functools import lru_cache

from ...metadata.transactions import TreeTransaction, transact
from ...metadata.tree import Node, RecordTree
from . import layout
from .paths import NAME_HASHES, LogPaths, parse_max_segment
from .records import child_names, delete_paths

_MAGIC = b"BR\x01"
_ALL_BITS = (1 << NAME_HASHES) - 1


@lru_cache(maxsize=8)
def _decode_bitmap(data: bytes) -> int:
    """Decode the bitmap. If it is unreadable, return one in which every name counts as retired.

    That is safe: at worst, a new stream tags its positions although no earlier stream had its name.
    """
    if not data:
        return 0
    if not data.startswith(_MAGIC):
        return _ALL_BITS
    try:
        uncompressed = zlib.decompress(data.removeprefix(_MAGIC))
    except zlib.error:
        return _ALL_BITS
    return int.from_bytes(uncompressed, "little") & _ALL_BITS


def _encode_bitmap(bitmap: int) -> bytes:
    return _MAGIC + zlib.compress(bitmap.to_bytes(NAME_HASHES // 8, "little"))


def _has_bit(bitmap: int, name_hash: int) -> bool:
    return bool(bitmap & (1 << name_hash))


def shows_retired(paths: LogPaths, child: Node | None, bitmap: Node | None) -> bool:
    """Like `is_retired`, from records that the caller has read. None stands for a missing record.

    `child` is the record of the name's hash (`paths.retired`), and `bitmap` is its parent (`paths.retired_names`).
    """
    if child is not None:
        return True
    return bitmap is not None and _has_bit(_decode_bitmap(bitmap.data), paths.name_hash)


async def is_retired(tree: RecordTree, paths: LogPaths) -> bool:
    """Return whether a name may have belonged to an earlier stream that had segments."""
    child, bitmap = await tree.get_fresh((paths.retired, paths.retired_names))
    return shows_retired(paths, child, bitmap)


async def retire_name(tx: TreeTransaction, paths: LogPaths) -> None:
    """Retire the name of a stream that this transaction deletes or renames, if the stream has ever had a segment."""
    await tx.prefetch([paths.segments, paths.retired, paths.retired_names])
    highest_segment = await tx.get(paths.segments)
    had_segments = highest_segment is not None and parse_max_segment(highest_segment.data, paths.segments) > 0
    # A retired name stays retired, so the commit need not depend on these two records.
    child = await tx.peek(paths.retired)
    bitmap = await tx.peek(paths.retired_names)
    was_retired = shows_retired(paths, child, bitmap)
    if had_segments and not was_retired:
        tx.make(paths.retired)


async def fold_retired(tree: RecordTree, namespace: str) -> None:
    """Set the bit of each retired name that has a child record, and delete the children whose bit was set already.

    So a child outlives the setting of its bit by one round of maintenance. A client that reads the bitmap just before
    the bit is set, and the child just afterwards, still finds the name.
    """
    directory = layout.RETIRED_NAMES.below(namespace)
    names = await child_names(tree, directory)
    hashes = [int(name) for name in names if name.isdecimal() and int(name) < NAME_HASHES]
    if not hashes:
        return

    async def set_bits(tx: TreeTransaction) -> int:
        """Set the bits of all `hashes`, and return the bitmap as it was before."""
        node = await tx.get(directory)
        old_bitmap = 0 if node is None else _decode_bitmap(node.data)
        new_bitmap = old_bitmap
        for name_hash in hashes:
            new_bitmap |= 1 << name_hash
        if new_bitmap != old_bitmap:
            tx.put(directory, _encode_bitmap(new_bitmap))
        return old_bitmap

    earlier_bitmap = await transact(tree, set_bits)
    obsolete_paths = [f"{directory}/{name_hash}" for name_hash in hashes if _has_bit(earlier_bitmap, name_hash)]
    await delete_paths(tree, obsolete_paths)
