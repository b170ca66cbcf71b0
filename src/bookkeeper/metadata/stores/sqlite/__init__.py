"""The embedded metadata store."""
