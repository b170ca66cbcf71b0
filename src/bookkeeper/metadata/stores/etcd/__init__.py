"""The etcd driver: `metadata.records` over Java's etcd key layout (spec metadata §6, §12.5)."""
