"""Deletes, renames and truncates streams in tests of the metadata alone, whose ledgers are only ids."""

from types import SimpleNamespace

from bookkeeper.metadata.api import Versioned
from bookkeeper.metadata.transactions import transact
from bookkeeper.streams.catalog.deletion import LockedDeletion
from bookkeeper.streams.catalog.renaming import Renaming
from bookkeeper.streams.catalog.truncation_mark import store_mark
from bookkeeper.streams.ledgers import MARK


class ClosedLedgers:
    """Has a closed, empty ledger of a stream under every id."""

    mark = "test"

    def __init__(self):
        self.deleted = []

    async def versioned_metadata(self, ledger_id):
        return Versioned(SimpleNamespace(custom_metadata={MARK: b"test"}, closed=True, last_entry_id=-1), 0)

    async def delete_released(self, ledger_id, creator_id, version):
        self.deleted.append(ledger_id)
        return True


async def delete_stream(logs, name, lock):
    """Return the ids of the deleted ledgers."""
    ledgers = ClosedLedgers()
    await LockedDeletion(logs._tree, logs.paths(name), ledgers, lock.member).run()
    return sorted(ledgers.deleted)


async def rename_stream(logs, old, new, lock):
    await Renaming(logs._tree, logs.paths(old), logs.paths(new), lock.member).run()


async def write_mark(tree, mark):
    async def store(tx):
        store_mark(tx, mark)

    await transact(tree, store)
