"""Turns a stopped bookie's packed fences into ordinary records, for Java or an earlier release.

The records are durable before the packed fences are removed, and those are gone before the marker is. So the work can
be interrupted and repeated, and until it ends the other implementations refuse to start.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice

from ...config import ServerConfiguration
from ...errors import BookieError
from ...runtime import Runtime
from ...types import MAX_LEDGER_ID
from ..host import dirty, fence_marker
from ..host.directories import Directories
from ..repair.lost_files import damaged_indexes, emptied_directories
from ..storage.engines import create_storage

BATCH = 10_000
"""The number of records per flush."""


async def unpack_fences(
    runtime: Runtime, config: ServerConfiguration, progress: Callable[[str], None], *, index_files: bool = True
) -> int:
    """Unpack all fences, and return their number. `config` names the directories in use.

    With the Sorted and Interleaved engines, `index_files` gives each ledger the file in which Java looks for its fence.
    Raises `BookieError`, or `OSError` if a disk is full.
    """
    directories = Directories.of(config)
    if (
        emptied_directories(runtime.files, config, directories)
        or damaged_indexes(runtime, config, directories)
        or dirty.FILES in dirty.may_be_lost(runtime.files, directories.ledger)
    ):
        raise BookieError("this bookie's files are missing or damaged: start and stop it once, then run this again")
    storage, done = create_storage(runtime, config), 0
    await storage.open()
    try:
        total = sum(map(len, storage.packed_fences()))
        for directory in storage.directories:
            ledger_ids = directory.index.packed.between(0, MAX_LEDGER_ID + 1)
            while batch := list(islice(ledger_ids, BATCH)):
                for ledger_id in batch:
                    if not index_files and ledger_id not in directory.index.ledgers:
                        directory.locations.expect_only_fence(ledger_id)
                    directory.index.unpack(ledger_id)
                await directory.flush()
                done += len(batch)
                progress(f"fence {done:,} of {total:,}")
            directory.index.packed.clear()
            await directory.flush()
    finally:
        await storage.close()
    fence_marker.update(runtime.files, directories.journal, packed=False)
    return done
