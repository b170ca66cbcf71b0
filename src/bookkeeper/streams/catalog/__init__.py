"""The catalog: the only package that writes the metadata of streams (spec streams §3, §3.1).

`layout` declares every record, and each other module owns the changes of one kind of record. Other packages read the
metadata freely and decide what should change, but make each change through a function of this package.

A change that depends on what it has read is a function of a transaction (`metadata.transactions`), which runs again
after a conflict. Two kinds of change commit directly, because they are never repeated after a conflict:

- A stream's writer compares with the versions that it remembers (`segments`, `allocation`). A conflict then means that
  another writer has taken over.
- The creation or deletion of a record that depends on no read takes one request (`records`).

Errors of the store pass through as `MetadataError`. Timeouts are those of the `RecordTree` that the caller supplies.
"""
