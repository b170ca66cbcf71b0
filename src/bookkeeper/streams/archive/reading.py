"""Reads and deletes offloaded files from asyncio code. The import of pyarrow, I/O and decoding run on a thread."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Generator, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, TypeVar

from ..dlsn import DLSN
from .errors import ArchiveError

if TYPE_CHECKING:  # these load the whole client, which Spark's planning processes do not need
    from ...runtime.api import Runtime
    from ..catalog.offloads import Offloaded
    from ..formats.stored import StoredRecords

T = TypeVar("T")


async def read_entries(
    runtime: Runtime, copy: Offloaded, start: DLSN, *, keyed: bool
) -> AsyncGenerator[tuple[int, StoredRecords], None]:
    """Yield each entry's id and user records from an offloaded segment's file, from `start` on. Raises `ArchiveError`.

    - `keyed`: whether the stream stores records with keys. Used only for files that do not record their codec.
    """
    chunks = _chunks(copy, start, keyed)
    worker = runtime.workers("stream-archive")
    try:
        while chunk := await worker.submit(lambda: next(chunks, None)):
            for entry in chunk:
                yield entry
    finally:
        worker.post(chunks.close, (), lambda _result, _error: None)  # runs after a read that is still in flight
        await worker.close()


async def find_txid(runtime: Runtime, copy: Offloaded, txid: int) -> DLSN | None:
    """Return the position of the first record with at least this transaction id, if any. Raises `ArchiveError`."""

    def find() -> tuple[int, int] | None:
        from .parquet import first_from

        return first_from(copy.uri, copy.rows, txid, copy.sums)

    found = await _on_worker(runtime, copy, find)
    return None if found is None else max(DLSN(copy.segment.number, *found), copy.segment.first)


async def read_identity(runtime: Runtime, copy: Offloaded) -> str:
    """Check that this process can open an offloaded segment's file, and return its identity. Raises `ArchiveError`."""

    def read() -> str:
        from .parquet import identity_of

        return identity_of(copy)

    return await _on_worker(runtime, copy, read)


async def delete_file(runtime: Runtime, copy: Offloaded, identity: str, *, dry_run: bool = False) -> None:
    """Delete an offloaded segment's file if it exists. Raises `ArchiveError`, also unless it has this identity."""

    def remove() -> None:
        from .parquet import delete

        delete(copy, identity, dry_run=dry_run)

    await _on_worker(runtime, copy, remove)


async def _on_worker(runtime: Runtime, copy: Offloaded, work: Callable[[], T]) -> T:
    worker = runtime.workers("stream-archive")
    try:
        with _needs_arrow(copy):
            return await worker.submit(work)
    finally:
        await worker.close()


def _chunks(copy: Offloaded, start: DLSN, keyed: bool) -> Generator[list[tuple[int, StoredRecords]], None, None]:
    with _needs_arrow(copy):
        from .parquet import entries
    yield from entries(copy, max(start, copy.segment.first), keyed=keyed)


@contextmanager
def _needs_arrow(copy: Offloaded) -> Iterator[None]:
    try:
        yield
    except ImportError as error:
        raise ArchiveError(
            f"segment {copy.segment.number} was offloaded to {copy.uri}, and reading it needs pyarrow ({error}); "
            "install the arrow extra: run pip install '.[arrow]' in a clone of the repository"
        ) from error
