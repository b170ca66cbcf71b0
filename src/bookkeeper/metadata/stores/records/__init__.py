"""Implements the metadata driver once for all transactional key-value stores: memory, SQLite and etcd.

Such a store only has to provide atomic transactions and sessions (`store.py`).
"""
