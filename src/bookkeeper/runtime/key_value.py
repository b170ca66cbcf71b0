"""Chooses the library that opens an index: the one that wrote it, and for a new index RocksDB if it is installed."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Mapping
from typing import Any

from ..errors import ConfigurationError
from .api import Files, KeyValueStore
from .sqlite_store import DATABASE, SqliteStore


def missing_rocksdb() -> str | None:
    """Say why this installation lacks RocksDB and how to get it, or return None if it has it."""
    if importlib.util.find_spec("rocksdict") is not None:
        return None
    return (
        f"RocksDB's package rocksdict is not installed for this Python {sys.version_info.major}."
        f"{sys.version_info.minor}. It has builds for Python 3.11 to 3.14: install bookkeeper with one of those"
    )


def open_store(path: str, options: Mapping[str, Any], files: Files) -> KeyValueStore:
    """Implement `Runtime.open_key_value`. Raises `ConfigurationError` for an index whose library is missing, which
    must not be taken for damage and replaced."""
    names = set(files.listdir(path)) if files.exists(path) else set()
    problem = missing_rocksdb()
    if DATABASE not in names and problem is None:
        from .rocks import RocksStore

        return RocksStore(path, options, files)
    has_rocksdb_files = any(name.startswith("MANIFEST") or name.endswith((".sst", ".log")) for name in names)
    if DATABASE not in names and has_rocksdb_files:
        raise ConfigurationError(f"cannot open the index {path}: {problem}")
    return SqliteStore(path, options, files)
