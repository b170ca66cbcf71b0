"""Reads an offloaded segment from asyncio code. The import of pyarrow, I/O and decoding run on a worker thread."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Generator, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from ..dlsn import DLSN
from .errors import ArchiveError

if TYPE_CHECKING:  # these load the whole client, which Spark's planning processes do not need
    from ...runtime.api import Runtime
    from ..formats.stored import StoredRecords
    from ..retention.offloaded import Offloaded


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
    worker = runtime.workers("stream-archive")
    try:
        found = await worker.submit(_first_from, copy, txid)
    finally:
        await worker.close()
    return None if found is None else max(DLSN(copy.segment.number, *found), copy.segment.first)


def _chunks(copy: Offloaded, start: DLSN, keyed: bool) -> Generator[list[tuple[int, StoredRecords]], None, None]:
    with _needs_arrow(copy):
        from .parquet import entries
    yield from entries(copy, max(start, copy.segment.first), keyed=keyed)


def _first_from(copy: Offloaded, txid: int) -> tuple[int, int] | None:
    with _needs_arrow(copy):
        from .parquet import first_from
    return first_from(copy.uri, copy.rows, txid, copy.sums)


@contextmanager
def _needs_arrow(copy: Offloaded) -> Iterator[None]:
    try:
        yield
    except ImportError as error:
        raise ArchiveError(
            f"segment {copy.segment.number} was offloaded to {copy.uri}, and reading it needs pyarrow ({error}); "
            "install the arrow extra: run pip install '.[arrow]' in a clone of the repository"
        ) from error
