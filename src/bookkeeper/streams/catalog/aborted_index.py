"""Stores a stream's index of the records that belong to aborted Kafka transactions (spec broker §10.3).

    <stream>/aborted             the index's head
    <stream>/aborted/<number>    a page: `4b 41 01` and a zlib-compressed little-endian bitmap with one bit per record

The index addresses a record by its *stamp*, which combines its offset with its segment's record epoch, and so is never
used twice. Bits are only ever set and the head only ever rises, so any process may store them, in any order and more
than once. `transactions.index` reads and interprets the index.
"""

from __future__ import annotations

import zlib
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import NamedTuple

from ...errors import StreamMetadataError
from ...metadata.transactions import TreeTransaction, transact
from ...metadata.tree import Node, RecordTree
from ...record_format import RecordFormat, Style
from .paths import LogPaths
from .records import child_names, delete_paths
from .truncation_mark import load_mark, require_incarnation

PAGE_MAGIC = b"KA\x01"


class IndexHead(NamedTuple):
    decided: int = 0
    """Every record below this stamp is committed or in the index."""
    pruned: int = 0
    """The pages below this stamp may have been deleted, after their records."""


_HEAD = RecordFormat(IndexHead, "index of aborted records", Style.CHECKSUMMED, StreamMetadataError)


def encode_page(bits: int) -> bytes:
    size = (bits.bit_length() + 7) // 8
    return PAGE_MAGIC + zlib.compress(bits.to_bytes(size, "little"))


def decode_page(data: bytes, place: str) -> int:
    """Return a page's bitmap. `place` says where the page is from, for the `StreamMetadataError` if it is damaged."""
    if data.startswith(PAGE_MAGIC):
        with suppress(zlib.error):
            return int.from_bytes(zlib.decompress(data.removeprefix(PAGE_MAGIC)), "little")
    raise StreamMetadataError(f"a page of aborted records in {place} is damaged, or needs a newer release")


class StoredAbortedIndex:
    """The records of one stream's index. `check_identity` raises if the stream's name now belongs to another."""

    def __init__(self, tree: RecordTree, paths: LogPaths, check_identity: Callable[[], Awaitable[None]]) -> None:
        self._tree = tree
        self._paths = paths
        self._check_identity = check_identity
        self._mark_path: str | None = None
        """The path of the stream's truncation mark, which exists only as long as this stream does. See `_find_mark`."""

    def page_path(self, number: int) -> str:
        return f"{self._paths.aborted}/{number}"

    def bits_of(self, page: Node | None) -> int:
        """Decode a page. A missing one has no aborted record."""
        return 0 if page is None else decode_page(page.data, self._paths.aborted)

    async def page_numbers(self) -> list[int]:
        names = await child_names(self._tree, self._paths.aborted, fresh=True)
        return sorted(int(name) for name in names)

    async def head(self) -> IndexHead:
        return self._decode_head(await self._tree.get(self._paths.aborted, fresh=True))

    def _decode_head(self, node: Node | None) -> IndexHead:
        return IndexHead() if node is None else _HEAD.decode(node.data, self._paths.aborted)

    async def raise_head(self, *, decided: int = 0, pruned: int = 0) -> None:
        """Advance the head's two stamps to at least these values, creating the head if the index has none.

        A stamp never decreases, so an omitted one stays as it is.
        """

        def raised(node: Node | None) -> bytes:
            head = self._decode_head(node)
            return _HEAD.encode(IndexHead(max(head.decided, decided), max(head.pruned, pruned)))

        await self._update(self._paths.aborted, raised)

    async def set_bits(self, number: int, bits: int) -> None:
        """Add bits to a page. The head must exist."""
        await self._update(self.page_path(number), lambda page: encode_page(self.bits_of(page) | bits))

    async def delete_pages(self, numbers: Iterable[int]) -> None:
        await delete_paths(self._tree, [self.page_path(number) for number in numbers])

    async def _update(self, path: str, change: Callable[[Node | None], bytes]) -> None:
        """Replace a record's data with the result of `change`, which gets the record, or None if it is missing.

        Raises `StreamNotFoundError` instead of writing if the stream is gone. A new stream of the same name has the
        same paths in its index, and must not get this one's data. The truncation mark tells the two apart, because its
        path has the stream's incarnation, and it is deleted with the stream.
        """

        async def update(tx: TreeTransaction) -> None:
            if self._mark_path is not None:
                # Load all that this transaction reads in one round trip. That includes the index's head, because it is
                # the parent of the pages, and the commit must know whether it exists.
                await tx.prefetch([path, self._paths.aborted, self._mark_path])
            node = await tx.get(path)
            data = change(node)
            is_unchanged = node is not None and node.data == data
            if is_unchanged:
                return
            mark_path = await self._find_mark()
            await require_incarnation(tx, self._paths, mark_path)  # the commit succeeds only while the mark exists
            tx.put(path, data)

        await transact(self._tree, update)

    async def _find_mark(self) -> str:
        """Return the path of the truncation mark of the stream that this index was opened for, and remember it."""
        if self._mark_path is None:
            mark = await load_mark(self._tree, self._paths)
            await self._check_identity()  # the mark was found by the stream's name, which another may have taken
            self._mark_path = mark.path
        return self._mark_path
