"""Names, reads and writes a table's files, on a local disk or in an object store."""
