"""Redistributes DbLedgerStorage's ledgers after ledger directories have been added.

Each ledger belongs in directory `ledger id mod number of directories`. It is copied there, flushed and read back before
the original is deleted. Copying only adds data, so repeating it is harmless even if the original is half deleted. A
destination may be full, so the work alternates between moving the ledgers that fit and compacting. If two full
directories wait for each other, ledgers take a detour through the emptiest.
"""

from __future__ import annotations

import heapq
import itertools
import logging
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from ...config import ServerConfiguration
from ...errors import ConfigurationError, CorruptStorageError, NoWritableLedgerDirError
from ...runtime import Runtime
from ..file_names import current
from ..host.directories import Directories
from ..storage.db_storage import DbLedgerStorage
from ..storage.gc.collector import GarbageCollector
from ..storage.gc.policy import Pressure
from ..storage.index.fences import Fence, PackedFences
from ..storage.partition import Partition
from ..storage.reserve import MAX_SHARE
from ..storage.storage import LedgerStorage

log = logging.getLogger(__name__)

READ_ENTRIES, READ_BYTES = 1024, 1 << 20
BATCH_LEDGERS = 1000
"""The number of ledgers that storage expansion copies between directories before each flush."""

BATCH_FENCES = 50_000
"""The number of packed fences that storage expansion examines before each flush. Their blocks have about 250 kB."""

USABLE_SHARE = 0.9
"""The share of a disk's free space that storage expansion may fill with ledgers, leaving room for the index."""


class _Move(NamedTuple):
    ledger_id: int
    source: Partition
    size: int
    via: Partition | None = None
    """A temporary destination, used while the ledger's final directory has no space."""


async def check_space(runtime: Runtime, config: ServerConfiguration, before: Directories) -> None:
    """Raise `ConfigurationError` if a disk would run out of space when the ledgers are redistributed."""
    await DbLedgerStorage(runtime, config).close()  # validates the settings
    storage = DbLedgerStorage(runtime, before.applied_to(config))
    await storage.open()
    try:
        moves = await _misplaced(storage, len(config.ledgerDirectories))
    finally:
        await storage.close()
    paths = [current(root) for root in config.ledgerDirectories]
    usage = {path: runtime.files.disk_usage(path) for path in paths}
    growth: Counter[int] = Counter()
    workspace: Counter[int] = Counter()
    for move in moves:
        source, target = usage[move.source.path].device, usage[paths[move.ledger_id % len(paths)]].device
        growth[source] -= move.size
        growth[target] += move.size
        workspace[target] = max(workspace[target], move.size if source == target else move.size // 8)
    for path, disk in usage.items():
        reserve = min(config.dbStorage_reservedSpaceMb << 20, disk.total // MAX_SHARE)
        needed = int((growth[disk.device] + workspace[disk.device] + reserve) / USABLE_SHARE)
        if disk.device in workspace and needed > disk.usable:
            raise ConfigurationError(
                f"{path} needs {needed >> 20} MB but has {disk.usable >> 20} MB free, because "
                "DbLedgerStorage assigns ledgers by id: use a larger disk or delete ledgers; nothing was moved"
            )


async def move_ledgers(
    runtime: Runtime, config: ServerConfiguration, progress: Callable[[str], None], *, skip_damaged: bool
) -> int:
    """Move each ledger to directory `ledger id mod number of directories`, and return the bytes moved. Raises
    `BookieError`, `OSError`."""
    storage = DbLedgerStorage(runtime, config)
    await storage.open()
    collector = GarbageCollector(runtime, ServerConfiguration(), storage.directories, None)
    collector.set_pressure(Pressure.READ_ONLY)
    try:
        pending = await _misplaced(storage, len(storage.directories))
        count, size, done, compacted = len(pending), sum(move.size for move in pending), 0, False
        detoured: set[int] = set()
        while pending or not compacted:
            fitting, pending = _split_by_space(runtime, storage, pending)
            if compacted and not fitting:
                fitting, pending = _detour(runtime, storage, pending, detoured)
                count += len(fitting)
            for start in range(0, len(fitting), BATCH_LEDGERS):
                batch = fitting[start : start + BATCH_LEDGERS]
                for move in batch:
                    done += 1
                    progress(f"ledger {done:,} of {count:,}")
                    await _copy(storage, move, skip_damaged)
                await _verify_and_delete(storage, batch)
            progress("the remaining entries out of half-empty logs")
            await collector.collect()
            compacted = True
        await _move_fences(storage, progress)  # last, because a full directory has now gained space
        return size
    finally:
        await collector.close()
        await storage.close()


async def _move_fences(storage: LedgerStorage, progress: Callable[[str], None]) -> None:
    """Add each packed fence to its ledger's directory, and remove the original once that is durable.

    A batch is a range of ids across all directories, which bounds the number of blocks that it changes in each.
    """

    def located(number: int, packed: PackedFences) -> Iterator[tuple[Fence, int]]:
        return ((fence, number) for block in packed.batches() for fence in block)

    count = len(storage.directories)
    fences = heapq.merge(*itertools.starmap(located, enumerate(storage.packed_fences())))
    while batch := list(itertools.islice(fences, BATCH_FENCES)):
        progress(f"the fence of ledger {batch[0][0][0]}")
        misplaced = [(fence, number) for fence, number in batch if fence[0] % count != number]
        storage.pack_fences([fence for fence, _ in misplaced])
        await storage.flush()
        for fence, number in misplaced:
            storage.directories[number].index.delete_packed(fence[0])
        await storage.flush()


def _target(storage: LedgerStorage, move: _Move) -> Partition:
    return move.via or storage.directories[move.ledger_id % len(storage.directories)]


async def _misplaced(storage: LedgerStorage, count: int) -> list[_Move]:
    """List the moves needed to redistribute the ledgers over `count` directories."""
    sizes: list[Counter[int]] = [Counter() for _ in range(count)]
    for directory, found in zip(storage.directories, sizes, strict=False):
        for log_id in await directory.closed_logs():
            with suppress(CorruptStorageError):  # reported if an entry in it has to move
                found.update(directory.log_sizes(log_id))
    return [
        _Move(i, source, max(0, sizes[number][i] - sizes[i % count][i]))
        for number, source in enumerate(storage.directories)
        for i in sorted(source.index.ledgers)
        if i % count != number
    ]


def _split_by_space(
    runtime: Runtime, storage: LedgerStorage, moves: Sequence[_Move]
) -> tuple[list[_Move], list[_Move]]:
    """Split the planned moves of ledgers between directories into those whose target disk has enough space now, and
    those that must wait."""
    usage = {each.path: runtime.files.disk_usage(each.path) for each in storage.directories}
    free = {usage[each.path].device: USABLE_SHARE * each.flushable_bytes() for each in storage.directories}
    fitting, rest = [], []
    for move in moves:
        device = usage[_target(storage, move).path].device
        if move.size <= free[device]:
            free[device] -= move.size
            fitting.append(move)
        else:
            rest.append(move)
    return fitting, rest


def _detour(
    runtime: Runtime, storage: LedgerStorage, pending: list[_Move], detoured: set[int]
) -> tuple[list[_Move], list[_Move]]:
    """Break a deadlock between full directories by parking ledgers in the emptiest one, each at most once. Returns (the
    temporary moves, the moves left to do afterwards)."""
    via = max(storage.directories, key=Partition.flushable_bytes)
    wanted = [move._replace(via=via) for move in pending if move.source is not via and move.ledger_id not in detoured]
    fitting, _ = _split_by_space(runtime, storage, wanted)
    if not fitting:
        raise NoWritableLedgerDirError(
            f"{_target(storage, pending[0]).path} has no space for ledger {pending[0].ledger_id} "
            f"({pending[0].size >> 20} MB): free or add some, and run this command again"
        )
    detoured.update(move.ledger_id for move in fitting)
    taken = {move._replace(via=None) for move in fitting}
    rest = [move._replace(source=via) if move in taken else move for move in pending]
    unique = {(move.ledger_id, move.source): move for move in rest if move.source is not _target(storage, move)}
    return fitting, list(unique.values())


async def _entries(move: _Move) -> AsyncIterator[tuple[int, bytes | Exception]]:
    ids, at = await move.source.reads.held_entries(move.ledger_id), 0
    while at < len(ids):
        for entry in await move.source.reads.read_some(move.ledger_id, list(ids[at : at + READ_ENTRIES]), READ_BYTES):
            yield ids[at], entry
            at += 1


async def _copy(storage: LedgerStorage, move: _Move, skip_damaged: bool) -> None:
    ledger_id, target = move.ledger_id, _target(storage, move)
    assert target is not move.source
    data = move.source.index.get(ledger_id).data
    target.index.set_master_key(ledger_id, data.master_key)
    target.index.set_closed_at(ledger_id, data.closed_at)
    if data.fenced:
        target.index.set_fenced(ledger_id)
    if data.limbo:
        target.index.set_limbo(ledger_id, True)
    if data.explicit_lac is not None:
        target.index.set_explicit_lac(ledger_id, data.explicit_lac)
    async for entry_id, entry in _entries(move):
        if isinstance(entry, Exception):
            problem = f"cannot read entry {entry_id} of ledger {ledger_id} in {move.source.path}: {entry}"
            if not skip_damaged:
                raise CorruptStorageError(f"{problem}. With --skip-damaged the bookie fetches it from other replicas")
            log.warning("%s", problem)
            target.index.set_limbo(ledger_id, True)
            await storage.set_needs_integrity_check(True)
        elif not await target.keep_stored(ledger_id, entry_id, entry):
            while not target.has_capacity(len(entry), 1):
                await target.flush()
            target.caches.add_entry(ledger_id, entry_id, entry)


async def _verify_and_delete(storage: LedgerStorage, moves: Sequence[_Move]) -> None:
    await storage.flush()
    for move in moves:
        target = _target(storage, move)
        async for entry_id, entry in _entries(move):
            skipped = isinstance(entry, Exception) and target.index.get(move.ledger_id).data.limbo
            if not skipped and await target.reads.read_entry(move.ledger_id, entry_id) != entry:
                raise CorruptStorageError(
                    f"the copy of entry {entry_id} of ledger {move.ledger_id} differs from the original, which is "
                    "kept: check the disks, and run this command again"
                )
        move.source.delete_ledger(move.ledger_id)
    await storage.flush()
