"""The implementations of `metadata.api`: ZooKeeper in Java's layout, and etcd, SQLite and memory as record stores."""
