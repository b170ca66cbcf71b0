"""Checks that a restarted bookie still has everything that it acknowledged (spec safety BI-1 to BI-4, BI-23)."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import groupby

from bookkeeper.bookie.bookie import Bookie
from bookkeeper.bookie.storage.storage import LedgerStorage
from bookkeeper.errors import BookKeeperError, NoEntryError, NoLedgerError
from bookkeeper.protocol.entry import LAC_HEADER
from bookkeeper.types import MAX_LEDGER_ID

from .history import History, Violation
from .wire import BookiePromises

RUN_BYTES = 1 << 20


async def check_bookie(
    name: str, bookie: Bookie, promises: BookiePromises, history: History, damaged: Callable[[], bool]
) -> int:
    """Compare a running bookie's storage with its acknowledgements. Returns the number of entries compared.

    `damaged` returns whether the bookie's disk was corrupted on purpose. The bookie may then fail a read or return a
    corrupt entry, which readers detect, but it must not report the entry as missing.
    """
    storage = bookie.storage
    # Copied first, because the bookie keeps serving requests during the check.
    lacs = list(promises.explicit_lac.items())
    promised = {ledger_id: promises.must_have(ledger_id) for ledger_id in promises.acked}
    _check_fences(name, bookie, promises, history)
    for ledger_id, lac in lacs:
        body = storage.explicit_lac(ledger_id)
        known = -1 if body is None else LAC_HEADER.unpack_from(body)[1]
        if known < lac and not _may_drop(ledger_id, promises, history):
            raise Violation(f"{name} acknowledged the explicit LAC {lac} of ledger {ledger_id}, and has {known}")
    compared = 0
    for ledger_id, acked in promised.items():
        if not _may_drop(ledger_id, promises, history):
            compared += await _check_ledger(name, storage, ledger_id, acked, promises, history, damaged)
    return compared


def _check_fences(name: str, bookie: Bookie, promises: BookiePromises, history: History) -> None:
    """Check that acknowledged fences, and those that were packed at earlier checks, are still in force in any form."""

    def is_forgotten(ledger_id: int) -> bool:
        if bookie.storage.is_fenced(ledger_id):
            return False
        excused = ledger_id in promises.unsaved or bookie.parts.ledgers.remembers_fence(ledger_id)
        return not (excused and history.is_deleted(ledger_id))

    for ledger_id in filter(is_forgotten, promises.fenced):
        raise Violation(f"{name} has forgotten that it fenced ledger {ledger_id}")
    for ledger_id in filter(is_forgotten, promises.packed):
        raise Violation(f"{name} has forgotten the packed fence of ledger {ledger_id}")
    for packed in bookie.storage.packed_fences():
        ledger_ids = packed.between(0, MAX_LEDGER_ID + 1)
        # An eviction packs its fence beforehand, and the ledger's record stays in force until the eviction happens.
        in_force = (
            each for each in ledger_ids if bookie.storage.is_fenced(each) or not bookie.storage.has_record(each)
        )
        promises.packed.update(dict.fromkeys(in_force))


async def _check_ledger(
    name: str,
    storage: LedgerStorage,
    ledger_id: int,
    acked: Sequence[int],
    promises: BookiePromises,
    history: History,
    damaged: Callable[[], bool],
) -> int:
    if storage.is_limbo(ledger_id):  # in limbo, entries may be missing; its fence was checked before (BI-24)
        return 0
    if acked and not storage.master_key(ledger_id):
        raise Violation(f"{name} has forgotten the master key of ledger {ledger_id}")
    try:
        held = dict.fromkeys(await storage.list_entries(ledger_id))
    except NoLedgerError:
        if _may_drop(ledger_id, promises, history) or not acked:
            return 0
        raise
    for entry_id in acked:
        if entry_id not in held and not _may_drop(ledger_id, promises, history):
            raise Violation(f"{name} acknowledged entry {entry_id} of ledger {ledger_id} and does not have it")
    compared = 0
    for first, count in _runs(list(held)):
        compared += await _check_run(name, storage, ledger_id, first, count, promises, history, damaged)
    return compared


async def _check_run(
    name: str,
    storage: LedgerStorage,
    ledger_id: int,
    first: int,
    count: int,
    promises: BookiePromises,
    history: History,
    damaged: Callable[[], bool],
) -> int:
    entry_id, end = first, first + count
    while entry_id < end:
        try:
            run = await storage.read_run(ledger_id, entry_id, end - entry_id, RUN_BYTES)
        except (BookKeeperError, OSError) as error:
            if _may_drop(ledger_id, promises, history):
                break
            if damaged() and not isinstance(error, NoEntryError | NoLedgerError):
                entry_id += 1
                continue
            raise Violation(f"{name} cannot read entry {entry_id} of ledger {ledger_id}: {error!r}") from error
        for entry in _split(run):
            if not promises.may_have(ledger_id, entry_id, entry) and not damaged():
                raise Violation(f"{name} has an entry {entry_id} of ledger {ledger_id} that it was never sent")
            entry_id += 1
    return entry_id - first


def _may_drop(ledger_id: int, promises: BookiePromises, history: History) -> bool:
    """Whether the bookie may have deleted its copy. `named_replicas` checks one that has moved back since."""
    return history.is_deleted(ledger_id) or ledger_id in promises.surplus


def _runs(entry_ids: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Yield the first id and the length of each run of consecutive ids."""
    for _, group in groupby(enumerate(entry_ids), key=lambda pair: pair[1] - pair[0]):
        ids = [entry_id for _, entry_id in group]
        yield ids[0], len(ids)


def _split(run: bytes) -> Iterator[bytes]:
    offset = 0
    while offset < len(run):
        size = int.from_bytes(run[offset : offset + 4], "big")
        yield run[offset + 4 : offset + 4 + size]
        offset += 4 + size
