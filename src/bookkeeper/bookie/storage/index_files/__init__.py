"""The index of InterleavedLedgerStorage and SortedLedgerStorage: one file per ledger (spec bookie-storage §7).

The files have Java's format, which has no checksums, so a database (`catalog`) records each file's entry count and
checksum. `index.FileIndex` implements `StorageIndex`, and rebuilds damaged files from the entry logs.
"""
