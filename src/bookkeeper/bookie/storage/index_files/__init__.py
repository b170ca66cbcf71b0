"""The index of InterleavedLedgerStorage and SortedLedgerStorage: one file per ledger (spec bookie-storage §7).

format   names, header and pages, as Java writes them
pages    one open file, and the page cache
catalog  what each file must contain, since the format has no checksum
table    all files: opening, verifying, writing and syncing them
startup  reconciling the files with the catalog
repair   rebuilding files from the entry logs
index    the `StorageIndex` on top of these
"""
