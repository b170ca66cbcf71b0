"""Stores ledger metadata, cookies and bookie registrations in ZooKeeper, etcd, SQLite or memory."""

from .drivers import open_driver
from .ledger_metadata import LedgerMetadata
from .update import update_ledger
from .uri import configured_service_uri

__all__ = ["LedgerMetadata", "configured_service_uri", "open_driver", "update_ledger"]
