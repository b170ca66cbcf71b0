"""Reads offloaded segments without Spark (spec streams §18). Importing this package does not import pyarrow."""

from .errors import ArchiveError
from .reading import find_txid, read_entries

__all__ = ["ArchiveError", "find_txid", "read_entries"]
