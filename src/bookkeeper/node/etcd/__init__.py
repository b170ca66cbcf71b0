"""The etcd that the nodes of a cluster run themselves (spec cluster)."""
