"""Compacts an entry log that cannot be scanned because of a bad sector (spec bookie-storage §9).

Records can be found only through the index, and are read one by one. An unreadable one ends the attempt; it is reported
for repair, after which the next compaction gets further.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from ....runtime import Files, Workers
from ..compaction import BATCH_BYTES, LiveEntries
from ..entry_log.format import log_of
from ..entry_log.reader import read_record
from ..packing import RecordColumns, encode_records
from ..partition import Partition

UNKNOWN_VERSION = (-1, -1)
"""An index version that makes `Partition.rewrite` check each location again."""


async def move_by_index(
    files: Files, directory: Partition, worker: Workers, log_id: int, move: Callable[[LiveEntries], Awaitable[object]]
) -> None:
    """Pass the live entries of a closed log to `move`. Raises `CorruptStorageError`, `OSError`."""
    for ledger_id in await directory.reads.ledgers_in([log_id]):
        after: int | None = 0
        while after is not None:
            found, after = await directory.reads.entries_in(ledger_id, after, log_id.__eq__)
            left = list(found)
            while left:
                batch, count = await worker.submit(_read, files, directory, log_id, ledger_id, left)
                if batch:
                    await move(batch)
                del left[:count]


def _read(
    files: Files, directory: Partition, log_id: int, ledger_id: int, entry_ids: Sequence[int]
) -> tuple[LiveEntries, int]:
    """Read about `BATCH_BYTES` of these entries. Also returns how many of `entry_ids` that covers. Blocks."""
    batch, size = LiveEntries(RecordColumns(), [], UNKNOWN_VERSION), 0
    locations = directory.locations.get_many([(ledger_id, entry_id) for entry_id in entry_ids])
    with files.open(directory.log_path(log_id)) as file:
        for count, (entry_id, location) in enumerate(zip(entry_ids, locations, strict=True)):
            if size >= BATCH_BYTES:
                return batch, count
            if location and log_of(location) == log_id:
                entry = read_record(file, location, ledger_id, entry_id)
                batch.records.append(ledger_id, entry_id, location, len(entry))
                batch.data.append(b"".join(encode_records([entry])))
                size += len(entry)
    return batch, len(entry_ids)
