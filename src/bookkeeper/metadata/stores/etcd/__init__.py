"""The etcd driver: the record store (`records`) over Java's etcd key layout (spec metadata §6, §12.5)."""
