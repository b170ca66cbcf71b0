"""Shell commands that rebuild the DbLedgerStorage indexes of a stopped bookie."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from heapq import merge
from itertools import filterfalse
from typing import Annotated

from ....bookie.file_names import LEDGERS
from ....bookie.host import fence_marker
from ....bookie.host.directories import Directories
from ....bookie.host.mounts import check_mounts
from ....bookie.offline.consistency import index_roots, opened, options_of, require_databases
from ....bookie.repair import ledger_index
from ....bookie.repair.assignment import has_bookie
from ....bookie.repair.ledger_index import Found
from ....bookie.repair.protection import PACK_AT_ONCE
from ....bookie.storage.index import ledgers as ledgers_db
from ....bookie.storage.index.fences import Fence, PackedFences, distribute
from ....bookie.storage.index.ledger_data import NEEDS_INTEGRITY_CHECK, LedgerData
from ....bookie.storage.index.rebuild import rebuild_locations
from ....config import ServerConfiguration
from ....metadata.cluster_state.bookie_records import BookieRecords
from ....protocol.digest import master_key
from ....runtime import Runtime
from ....types import MAX_LEDGER_ID, LedgerState
from ...options import JavaForceOption, JsonOption, java_option
from ...output import confirm_on_terminal, counted, entries_text, print_json
from ...settings import ConfOption
from ..bookie_files import bookie_settings
from .bookie import OfflineBookie, announce_files, execute_exclusively, on_a_worker, open_bookie


def rebuild_db_ledger_locations_index(conf: ConfOption = None, as_json: JsonOption = False) -> None:
    """Rebuild a stopped bookie's location index from its entry logs.

    A bookie does this at startup if the index is damaged. The old index is kept as `locations.damaged`. Entries added
    since the last flush are replayed from the journal at the next start.
    """
    config = bookie_settings(conf)
    announce_files(config, "the location index")

    def rebuild(runtime: Runtime, on_progress: Callable[[str], None]) -> dict[str, int]:
        options = options_of(runtime, config)
        counts = {}
        for ledger_path, index_path in index_roots(config):
            store = opened(runtime, index_path, LEDGERS, options.ledgers)
            try:
                known = ledgers_db.load(store)
                counts[index_path] = rebuild_locations(
                    runtime, index_path, ledger_path, options.locations, known, on_progress
                )
            finally:
                store.close()
        return counts

    async def work(runtime: Runtime) -> dict[str, int]:
        require_databases(runtime, config)
        async with open_bookie(runtime, config) as bookie:
            await bookie.check_stopped()
        check_mounts(runtime, config)
        return await on_a_worker(runtime, "reading", partial(rebuild, runtime))

    for_each = execute_exclusively(config, work)
    if as_json:
        print_json(for_each)
        return
    for path, count in for_each.items():
        print(f"{path}: the location index was rebuilt with {entries_text(count)}")


def rebuild_db_ledgers_index(
    conf: ConfOption = None,
    force: JavaForceOption = False,
    verbose: Annotated[bool, java_option("--verbose", "-v", help="Print each ledger's id.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Rebuild a stopped bookie's ledgers index from its entry logs, its journals and the metadata store.

    Use this when a damaged index prevents startup. The fenced flags are lost, so every ledger is fenced and its writer
    fails. Explicit LACs survive only if a journal has them. The old index is kept as `ledgers.damaged`.
    """
    config = bookie_settings(conf)
    announce_files(config, "the ledgers index")
    confirm_on_terminal("All ledgers of the bookie will be fenced, and their writers will fail. Are you sure?", force)

    async def work(runtime: Runtime) -> dict[str, Sequence[int]]:
        require_databases(runtime, config)
        async with open_bookie(runtime, config) as bookie:
            await bookie.check_stopped()
            check_mounts(runtime, config)
            named, packed = await _read_fences(bookie)
            refilling = await BookieRecords(bookie.driver).refilling()
            limbo = config.dataIntegrityChecking or bookie.identity.bookie_id in refilling
        return await on_a_worker(runtime, "reading", partial(_rebuild, runtime, config, named, packed, limbo))

    found = execute_exclusively(config, work)
    if as_json:
        print_json({path: len(ids) for path, ids in found.items()})
        return
    for path, ids in found.items():
        for ledger_id in ids if verbose else ():
            print(f"ledger {ledger_id}")
        print(f"{path}: the ledgers index was rebuilt with {counted(len(ids), 'ledger')}, all of them fenced")


async def _read_fences(bookie: OfflineBookie) -> tuple[Found, list[PackedFences]]:
    """Return the records that the metadata calls for, and the packed fences of each index directory."""
    named: Found = {}
    foreign: list[Fence] = []
    packed, key_of = [PackedFences() for _ in index_roots(bookie.config)], lru_cache(maxsize=1000)(master_key)
    async for ledger_id, record in bookie.all_ledgers():
        if has_bookie(record, bookie.identity.bookie_id) or record.state is LedgerState.IN_RECOVERY:
            named[ledger_id] = LedgerData(True, key_of(record.password or b""), closed_at=record.last_entry_id)
        elif record.closed:
            foreign.append((ledger_id, record.last_entry_id, key_of(record.password or b"")))
            if len(foreign) == PACK_AT_ONCE:
                distribute(foreign, packed)
                foreign.clear()
    distribute(foreign, packed)
    if 0 < bookie.config.packedFencesThreshold <= sum(map(len, packed)):
        return named, packed
    for each in packed:
        for batch in each.batches():
            named |= {ledger_id: LedgerData(True, key, closed_at=end) for ledger_id, end, key in batch}
        each.clear()
    return named, packed


def _rebuild(
    runtime: Runtime,
    config: ServerConfiguration,
    named: Found,
    packed: Sequence[PackedFences],
    limbo: bool,
    on_progress: Callable[[str], None],
) -> dict[str, Sequence[int]]:
    """Write a new ledgers index in each index directory, and return the ledger ids in each. Does blocking I/O."""
    roots = index_roots(config)
    journaled = ledger_index.scan_journals(runtime, Directories.of(config).journal, on_progress)
    for ledger_id in journaled.keys() & named.keys():
        journaled[ledger_id].closed_at = named[ledger_id].closed_at
    if any(packed):
        fence_marker.update(runtime.files, Directories.of(config).journal, packed=True)
    made: dict[str, Sequence[int]] = {}
    for number, (ledger_path, index_path) in enumerate(roots):
        found: Found = {}
        for known in (named, journaled):
            for ledger_id, data in known.items():
                if ledger_id % len(roots) == number and (data.master_key or ledger_id not in found):
                    found[ledger_id] = data
        ledger_index.scan_logs(runtime, ledger_path, found, on_progress)
        ledger_index.write_index(
            runtime,
            index_path,
            options_of(runtime, config).ledgers,
            found,
            limbo=limbo,
            flags=NEEDS_INTEGRITY_CHECK if limbo and number == 0 else 0,
            packed=packed[number],
        )
        only_packed = filterfalse(found.__contains__, packed[number].between(0, MAX_LEDGER_ID + 1))
        made[index_path] = array("q", merge(sorted(found), only_packed))
    return made
