"""The layout of namespaces, streams and locks in the metadata store (spec streams §2, §3, §6, §7).

Errors of the store pass through as `MetadataError`. Timeouts are those of the `RecordTree` that the caller supplies.
"""
