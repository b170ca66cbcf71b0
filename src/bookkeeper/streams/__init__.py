"""Streams: unbounded logs of records, as chains of ledgers, in the formats of DistributedLog (spec streams).

A *stream* (a *log* in DistributedLog) has a name in a *namespace*, and consists of *segments*. Each segment is one
ledger and one metadata record. A stream has one writer at a time. Its lock is only advisory: compare-and-set on the
metadata and the fencing of ledgers enforce that.

The metadata has the same paths and contents in every kind of store, so Java can share a namespace in ZooKeeper.
"""
