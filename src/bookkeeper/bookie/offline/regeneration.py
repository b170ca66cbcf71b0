"""Rebuilds chosen index files of a stopped bookie from its entry logs (spec bookie-storage §12.4)."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import closing

from ...config import ServerConfiguration
from ...errors import BookieError
from ...runtime import Runtime
from ..storage.engines import DB, SORTED, engine_on_disk
from ..storage.entry_log.directories import LogDirectories
from ..storage.index import ledger_data
from ..storage.index.ledger_data import LedgerData
from ..storage.index_files.repair import Progress, repair, scan_log
from ..storage.index_files.table import FileState
from ..storage.interleaved import log_paths, open_file_index
from .conversion import require_index


def count_records(
    runtime: Runtime, config: ServerConfiguration, ledger_ids: Collection[int], progress: Progress
) -> dict[int, int]:
    """How many records the entry logs hold of each ledger, duplicates included. Changes nothing. Blocks."""
    _require_index_files(runtime, config)
    logs = LogDirectories(runtime.files, log_paths(config))
    counts = dict.fromkeys(ledger_ids, 0)
    for log_id in logs.sizes():
        progress(logs.path(log_id))
        for ledger_id, places in scan_log(runtime, logs.path(log_id), log_id, counts)[0].items():
            counts[ledger_id] += len(places) // 2
    return counts


def regenerate(
    runtime: Runtime, config: ServerConfiguration, keys: Mapping[int, bytes], progress: Progress
) -> dict[int, int]:
    """Rebuild the index files of the ledgers in `keys` from the entry logs. Returns their entry counts. Blocks.

    A ledger keeps its master key and fenced state. If those are lost, it gets its key from `keys` and is fenced as
    a precaution.
    """
    _require_index_files(runtime, config)
    require_index(runtime.files, config, SORTED)
    with closing(open_file_index(runtime, config)) as index:
        known, table = index.load(), index.table
        unknown = [ledger_id for ledger_id in keys if ledger_id not in known]
        for ledger_id, records in count_records(runtime, config, unknown, progress).items() if unknown else ():
            if not records:
                raise BookieError(f"ledger {ledger_id} is in neither the index nor the entry logs: check the id")
        for ledger_id, key in keys.items():
            data = known.get(ledger_id, LedgerData(fenced=True))
            if ledger_data.is_placeholder(data.master_key):
                data.master_key = key
            table.ledgers.setdefault(ledger_id, FileState(b"", None))
            table.set_attributes(ledger_id, ledger_data.encode(data))
        table.damaged.update(keys)
        repair(table, progress, past_last=True)
        index.sync()
        for ledger_id in keys:
            index.require_complete(ledger_id)
        return {ledger_id: len(index.entries(ledger_id)) for ledger_id in keys}


def _require_index_files(runtime: Runtime, config: ServerConfiguration) -> None:
    if engine_on_disk(runtime.files, config) == DB:
        raise BookieError(f"this bookie uses {DB}: run `bookkeeper shell rebuild-db-ledger-locations-index` instead")
