"""The read set of an etcd transaction, without a server."""

from bookkeeper.metadata.stores.etcd.keys import Keys
from bookkeeper.metadata.stores.etcd.transaction import Scan, Snapshot, SnapshotTransaction, Value
from bookkeeper.metadata.stores.records.store import Table


def test_a_listing_without_leases_keeps_the_lease_of_an_earlier_read():
    layout = Keys("/ledgers")
    key = layout.encode(Table.TREE, "lock")
    listing = Scan(found=[(key, Value(b"", 5, 0))], complete=True)
    snapshot = Snapshot({}, 9, {key: Value(b"", 5, 77)}, scans={(layout.span(Table.TREE), True): listing})
    tx = SnapshotTransaction(layout, snapshot, {})
    tx.get(Table.TREE, "lock")
    assert tx.keys(Table.TREE) == ["lock"]
    assert tx.reads[key].lease == 77
