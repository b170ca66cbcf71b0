"""Backup and restore of a cluster's metadata store."""
