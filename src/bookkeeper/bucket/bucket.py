"""Reads and writes the objects of a cluster's bucket, with a deadline for every request.

`DamagedObject` has consequences, so it is raised only on good evidence: a checksum must fail in two transfers, and an
object counts as missing only in a bucket that has this cluster's `head`. All else is `BucketUnavailable`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import NamedTuple, TypeVar

from ..errors import BucketUnavailable, DamagedObject, NoSuchObject, ObjectChanged
from ..runtime import Runtime
from ..runtime.object_store import ObjectInfo
from . import keys
from .head import HEAD_FORMAT, Head
from .index import INLINE, Block, Index, decode_block, decode_index
from .keys import Upload
from .manifest import CutLedger, Place, Row, decode_ledger, decode_manifest, decode_table

T = TypeVar("T")

REQUEST_SECONDS = 20.0
"""The deadline of a request, to which the time for its bytes at `SLOWEST_RATE` is added."""
SLOWEST_RATE = 100_000
"""In bytes per second."""
INDEX_BYTES = 1 << 20
"""The size that the deadline of an index allows for."""
MANIFEST_BYTES = 16 << 20
"""The same for a manifest whose size is not known."""
THREADS = 2


class StoredHead(NamedTuple):
    head: Head
    version: str


class LedgerObjects(NamedTuple):
    """The objects of one ledger in a listing."""

    ledger_id: int
    sizes: dict[str, int]
    """By key."""

    def uploads(self) -> list[Upload]:
        """Return the uploads of which any object is listed, oldest first."""
        return sorted({upload for upload in map(keys.upload_of, self.sizes) if upload is not None})


class Bucket:
    """The bucket of the cluster with this instance id. All calls raise `BucketUnavailable`."""

    def __init__(self, runtime: Runtime, url: str, instance_id: str) -> None:
        """Prepare the access, without a request. Raises `ConfigurationError`."""
        self.url = url
        self.instance_id = instance_id
        self._store = runtime.open_objects(url)
        self.workers = runtime.workers("bucket", THREADS)
        """The threads that compress and decompress blocks."""

    async def close(self) -> None:
        await self._store.close()
        await self.workers.close()

    # --- any object ---

    async def get(self, key: str, expected_size: int = 0) -> bytes:
        """Read an object. `expected_size` extends the deadline. Raises `NoSuchObject`."""
        return (await self._request(self._store.get(key), expected_size)).data

    async def exists(self, key: str) -> bool:
        """Return whether a small object exists."""
        try:
            await self.get(key)
        except NoSuchObject:
            return False
        return True

    async def create(self, key: str, data: bytes) -> None:
        """Store a new object, and read it back. No other writer may use the key for other content."""
        with suppress(ObjectChanged):  # a repeated request finds the object of its first attempt
            await self._request(self._store.create(key, data), len(data))
        try:
            is_intact = await self.get(key, len(data)) == data
        except NoSuchObject:
            is_intact = False
        if not is_intact:
            raise BucketUnavailable(f"{self.url} does not return {key} as it was written")

    async def delete(self, key: str) -> None:
        await self._request(self._store.delete(key))

    async def objects(self, directory: str) -> AsyncGenerator[ObjectInfo, None]:
        """Yield the objects below a directory, in ascending order of keys."""
        previous = ""
        async with aclosing(self._store.list(directory)) as pages:
            while (page := await self._request(anext(pages, None))) is not None:
                for found in page:
                    if found.key <= previous:
                        raise BucketUnavailable(f"{self.url} does not list its objects in order; use another store")
                    previous = found.key
                    yield found

    async def _request(self, call: Awaitable[T], size: int = 0) -> T:
        seconds = REQUEST_SECONDS + size / SLOWEST_RATE
        try:
            async with asyncio.timeout(seconds):
                return await call
        except TimeoutError:
            raise BucketUnavailable(f"{self.url} did not respond within {seconds:.0f} s") from None
        except BucketUnavailable as error:
            raise BucketUnavailable(f"cannot use {self.url}: {error}") from error

    # --- head ---

    async def find_head(self) -> StoredHead | None:
        """Return `head`, whichever cluster wrote it, or None if there is none."""
        try:
            found = await self._request(self._store.get(keys.HEAD))
        except NoSuchObject:
            return None
        return StoredHead(HEAD_FORMAT.decode(found.data, f"{self.url}/{keys.HEAD}"), found.version)

    async def read_head(self) -> StoredHead:
        """Return `head`, which must exist and have this cluster's instance id."""
        found = await self.find_head()
        if found is None:
            raise BucketUnavailable(
                f"{self.url} lacks the object `{keys.HEAD}`, so it may be the wrong store; check this server's "
                "endpoint, or run `bookkeeper tier claim --force` if the object was deleted"
            )
        if found.head.instance_id != self.instance_id:
            raise BucketUnavailable(f"{self.url} belongs to another cluster ({found.head.instance_id})")
        return found

    async def write_head(self, head: Head, replaced: StoredHead | None) -> None:
        """Write `head` unless it has changed since `replaced` was read. Only another read shows the outcome."""
        data = HEAD_FORMAT.encode(head)
        with suppress(ObjectChanged):
            if replaced is None:
                await self._request(self._store.create(keys.HEAD, data))
            else:
                await self._request(self._store.replace(keys.HEAD, data, replaced.version))

    # --- ledgers ---

    async def ledgers(self) -> AsyncGenerator[LedgerObjects, None]:
        """Yield the objects of each ledger, in ascending order of ids. Keys of other programs are skipped."""
        current: LedgerObjects | None = None
        async with aclosing(self.objects(keys.LEDGERS)) as listing:
            async for found in listing:
                upload = keys.upload_of(found.key)
                if upload is None:
                    continue
                if current is None or current.ledger_id != upload.ledger_id:
                    if current is not None:
                        yield current
                    current = LedgerObjects(upload.ledger_id, {})
                current.sizes[found.key] = found.size
        if current is not None:
            yield current

    async def objects_of(self, ledger_id: int) -> LedgerObjects:
        async with aclosing(self.objects(keys.ledger_directory(ledger_id))) as listing:
            return LedgerObjects(ledger_id, {found.key: found.size async for found in listing})

    async def read_index(self, upload: Upload) -> Index:
        """Read an upload's index. Raises `DamagedObject`."""
        if upload.place is not None:
            return await self._read_cut_index(upload, upload.place)

        async def read() -> Index:
            return decode_index(upload, await self.get(upload.index_key, INDEX_BYTES))

        return await self._read_checked(upload.index_key, read)

    async def read_complete_index(self, upload: Upload) -> Index:
        """Read an upload's index, and check that all its parts exist at their full size. Raises `DamagedObject`."""
        index = await self.read_index(upload)
        if upload.place is not None:  # its blocks are in shared objects, of which it does not know the sizes
            return index
        if index.part_sizes() and not index.is_complete((await self.objects_of(upload.ledger_id)).sizes):
            raise DamagedObject(f"a part that {upload.index_key} lists is missing, or has the wrong size")
        return index

    async def read_blocks(self, index: Index, blocks: Sequence[Block]) -> list[bytes]:
        """Return the framed entries of adjacent blocks of one part, with one request. Raises `DamagedObject`."""
        assert blocks[0].part == blocks[-1].part
        key = index.key_of(blocks[0])
        if blocks[0].part == INLINE:
            return await self.workers.submit(_decode_blocks, key, blocks, index.inline)
        return await self._read_range(key, blocks)

    async def _read_range(self, key: str, blocks: Sequence[Block]) -> list[bytes]:
        start, end = blocks[0].offset, blocks[-1].end

        async def read() -> list[bytes]:
            stored = await self._request(self._store.get_range(key, start, end), end - start)
            return await self.workers.submit(_decode_blocks, key, blocks, stored)

        return await self._read_checked(key, read)

    # --- recovery points ---

    async def read_decoded(self, key: str, expected_size: int, decode: Callable[[bytes], T]) -> T:
        """Read a whole object. Raises `DamagedObject`, as `decode` must for a wrong checksum."""

        async def read() -> T:
            return await self.workers.submit(decode, await self.get(key, expected_size))

        return await self._read_checked(key, read)

    async def read_manifest(self, token: str, expected_size: int = MANIFEST_BYTES) -> dict[Place, CutLedger]:
        """Read all entries of a manifest, in the order of ledger ids. Raises `DamagedObject`."""
        key = keys.point_key(token, keys.MANIFEST)
        return await self.read_decoded(key, expected_size, partial(decode_manifest, key))

    async def read_table(self, ledger_id: int, table: Row | None) -> list[Row]:
        """Read the rows that a ledger's entry in a manifest keeps in another object. Raises `DamagedObject`."""
        if table is None:
            return []
        (data,) = await self._read_range(table.key(ledger_id), [table.block(0)])
        return decode_table(data)

    async def _read_cut_index(self, upload: Upload, place: Place) -> Index:
        key, (offset, size) = upload.index_key, place

        async def read() -> CutLedger:
            return decode_ledger(key, await self._request(self._store.get_range(key, offset, offset + size), size))

        ledger = await self._read_checked(key, read)
        if ledger.metadata.ledger_id != upload.ledger_id:
            raise DamagedObject(f"{key} has another ledger than {upload.ledger_id} at byte {offset}")
        return ledger.index(upload, await self.read_table(upload.ledger_id, ledger.table))

    async def _read_checked(self, key: str, read: Callable[[], Awaitable[T]]) -> T:
        try:
            with suppress(DamagedObject):  # the transfer may have been cut or corrupted
                return await read()
            return await read()
        except NoSuchObject:
            await self.read_head()  # raises for a wrong or empty store, in which every object would be missing
            raise DamagedObject(f"{key} is missing from {self.url}") from None


def _decode_blocks(key: str, blocks: Sequence[Block], stored: bytes) -> list[bytes]:
    """Decode adjacent blocks from the bytes that begin with the first."""
    base = blocks[0].offset
    return [decode_block(key, block, stored[block.offset - base : block.end - base]) for block in blocks]
