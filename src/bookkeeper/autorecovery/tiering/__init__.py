"""Uploads closed ledgers to the cluster's bucket, and deletes the objects that nothing needs (spec tiering)."""
