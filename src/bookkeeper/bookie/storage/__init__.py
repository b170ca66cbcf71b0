"""Ledger storage: write caches, entry logs and indexes.

`storage.LedgerStorage` is the interface for the rest of the bookie. The three engines share the caches, the flush and
the entry logs, and differ in their index: RocksDB for DbLedgerStorage (`index`), or one file per ledger for
SortedLedgerStorage and InterleavedLedgerStorage (`index_files`).
"""
