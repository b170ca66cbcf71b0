"""The blocking methods of ledgers that are derived from asyncio ones. The public classes inherit them.

Type checkers and the API reference read `ledger_calls.pyi`, which `make docs` generates from this file.
"""

from .. import BookKeeper as AsyncBookKeeper
from .. import LedgerWriter as AsyncLedgerWriter
from ..client.readable import ReadableLedger as AsyncReadableLedger
from .operations import Wrapper, blocking, iterating


class BookKeeperCalls(Wrapper):
    create_ledger = blocking(AsyncBookKeeper.create_ledger, via="_open_writer")
    create_ledger_adv = blocking(AsyncBookKeeper.create_ledger_adv, via="_open_adv_writer")
    reserve_ledger = blocking(AsyncBookKeeper.reserve_ledger)
    claim_ledger = blocking(AsyncBookKeeper.claim_ledger, via="_open_writer")
    recover_ledger = blocking(AsyncBookKeeper.recover_ledger, via="_open_reader")
    delete_ledger = blocking(AsyncBookKeeper.delete_ledger)
    list_ledgers = iterating(AsyncBookKeeper.list_ledgers)
    get_ledger_metadata = blocking(AsyncBookKeeper.get_ledger_metadata)
    get_versioned_metadata = blocking(AsyncBookKeeper.get_versioned_metadata)
    is_closed = blocking(AsyncBookKeeper.is_closed)
    writable_bookies = blocking(AsyncBookKeeper.writable_bookies)
    readonly_bookies = blocking(AsyncBookKeeper.readonly_bookies)
    all_bookies = blocking(AsyncBookKeeper.all_bookies)
    bookie_space = blocking(AsyncBookKeeper.bookie_space)
    check_bookie = blocking(AsyncBookKeeper.check_bookie)
    bookie_info = blocking(AsyncBookKeeper.bookie_info)
    list_entries_of = blocking(AsyncBookKeeper.list_entries_of)
    metadata_service_available = blocking(AsyncBookKeeper.metadata_service_available)


class ReadableCalls(Wrapper):
    read = blocking(AsyncReadableLedger.read)
    read_entry = blocking(AsyncReadableLedger.read_entry)
    read_entries = blocking(AsyncReadableLedger.read_entries)
    read_last_entry = blocking(AsyncReadableLedger.read_last_entry)
    read_unconfirmed = blocking(AsyncReadableLedger.read_unconfirmed)
    batch_read = blocking(AsyncReadableLedger.batch_read)
    batch_read_unconfirmed = blocking(AsyncReadableLedger.batch_read_unconfirmed)
    entries = iterating(AsyncReadableLedger.entries)
    read_arrow = iterating(AsyncReadableLedger.read_arrow)
    tail = iterating(AsyncReadableLedger.tail)
    read_last_add_confirmed = blocking(AsyncReadableLedger.read_last_add_confirmed)
    try_read_last_add_confirmed = blocking(AsyncReadableLedger.try_read_last_add_confirmed)
    read_explicit_last_add_confirmed = blocking(AsyncReadableLedger.read_explicit_last_add_confirmed)
    refresh_metadata = blocking(AsyncReadableLedger.refresh_metadata)


class WriterCalls(Wrapper):
    force = blocking(AsyncLedgerWriter.force)
