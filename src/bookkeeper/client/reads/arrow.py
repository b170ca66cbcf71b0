"""Reads entries as Arrow record batches, which share memory with the arrays that the entries were decoded into. Needs
pyarrow."""

from __future__ import annotations

import numpy as np
import pyarrow as pa

from .batch import read_packed
from .columns import PackedRun, decoder
from .fetch import LedgerReads

TYPES: dict[str, pa.DataType] = {
    "ledger_id": pa.int64(),
    "entry_id": pa.int64(),
    "payload": pa.binary(),
    "length": pa.int64(),
    "last_confirmed": pa.int64(),
}
"""The name and type of each column in an Arrow record batch of entries, in order."""

SCHEMA = pa.schema([pa.field(name, kind) for name, kind in TYPES.items()])


def column(name: str, run: PackedRun) -> pa.Array:
    """Build the Arrow column `name` (a key of `TYPES`). Only `ledger_id` and `entry_id` allocate memory."""
    match name:
        case "ledger_id":
            return pa.array(np.full(run.rows, run.ledger_id, np.int64))
        case "entry_id":
            return pa.array(np.arange(run.first, run.last + 1, dtype=np.int64))
        case "payload":
            buffers = [None, pa.py_buffer(run.offsets), pa.py_buffer(run.payload)]
            return pa.Array.from_buffers(TYPES[name], run.rows, buffers)
        case "length":
            return pa.array(run.length)
        case "last_confirmed":
            return pa.array(run.last_confirmed)
    raise AssertionError(name)


async def read_record_batch(reads: LedgerReads, first: int, max_count: int, max_size: int) -> list[pa.RecordBatch]:
    """Read up to `max_count` entries and about `max_size` bytes from `first` on, as one Arrow record batch. The batch
    is wrapped in a list, as `ReadAhead` expects. Raises `BKError` if `first` is unreadable."""
    run = await read_packed(reads, first, max_count, max_size, decoder(reads.ledger_id, reads.digest, max_count))
    reads.record_sizes(run.rows, run.payload_bytes / run.rows, run.last, int(run.length[-1]))
    return [pa.RecordBatch.from_arrays([column(name, run) for name in TYPES], schema=SCHEMA)]


def last_entry_id(batch: pa.RecordBatch) -> int:
    last: int = batch.column("entry_id")[-1].as_py()
    return last


def payload_bytes(batch: pa.RecordBatch) -> int:
    size: int = batch.column("payload").buffers()[2].size
    return size
