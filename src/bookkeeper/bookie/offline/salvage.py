"""Salvages entries from a failed disk's entry logs, for ledgers that cannot be restored from other bookies.

An entry is copied only if it is missing from a ledger in limbo and has a valid digest. The disk's index is not used.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

from ...config import ServerConfiguration
from ...errors import CorruptMetadata, CorruptStorageError, NoSuchLedger
from ...metadata.api import LedgerStore
from ...runtime import Files, Runtime
from ..file_names import log_name
from ..repair.validation import verifier_for
from ..storage.engines import create_storage
from ..storage.entry_log.directories import list_logs
from ..storage.entry_log.reader import LogScan
from ..storage.verification import Verifier

log = logging.getLogger(__name__)


async def salvage(
    runtime: Runtime, config: ServerConfiguration, store: LedgerStore, paths: Sequence[str], show: Callable[[str], None]
) -> int:
    """Copy a stopped bookie's lost entries back into its storage from the entry logs in `paths`. Returns the count."""
    storage = create_storage(runtime, config)
    await storage.open()
    try:
        verifiers: dict[int, Verifier] = {}
        for ledger_id in filter(storage.is_limbo, storage.ledgers()):
            with suppress(NoSuchLedger, CorruptMetadata):
                verifiers[ledger_id] = verifier_for((await store.read(ledger_id)).value)
        held = {ledger_id: await storage.held_entries(ledger_id) for ledger_id in verifiers}
        for ledger_id, entry_id, entry in _entries(runtime.files, paths if verifiers else (), verifiers, show):
            place = bisect_left(held[ledger_id], entry_id)
            if 0 <= entry_id <= storage.max_entry_id and entry_id not in held[ledger_id][place : place + 1]:
                while not storage.has_capacity(ledger_id, len(entry), 1):
                    await storage.flush()
                storage.add_entry(ledger_id, entry_id, entry)
        await storage.flush()
        # The logs can hold several copies of an entry, so count what is new in the index.
        return sum([len(await storage.held_entries(ledger_id)) - len(before) for ledger_id, before in held.items()])
    finally:
        await storage.close()


def _entries(
    files: Files, paths: Sequence[str], verifiers: dict[int, Verifier], show: Callable[[str], None]
) -> Iterator[tuple[int, int, bytes]]:
    for directory in paths:
        for log_id in list_logs(files, directory):
            show(path := f"{directory}/{log_name(log_id)}")
            try:
                with files.open(path) as file:
                    scan = LogScan(file, log_id)
                    for record in scan.records():
                        if (verify := verifiers.get(record.ledger_id)) is not None:
                            entry = scan.entry(record)
                            if verify(record.entry_id, entry) is None:
                                yield record.ledger_id, record.entry_id, entry
            except (CorruptStorageError, OSError) as error:
                log.warning("skipping the rest of %s: %s", path, error)
