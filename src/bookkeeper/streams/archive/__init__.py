"""Reads offloaded segments without Spark (spec streams §18). Importing this package does not import pyarrow.

errors    the error of a missing, damaged or unreadable file
location  storage addresses; needs pyarrow
segments  the segment list including offloaded segments; pure
reading   asyncio access to a file, on a worker thread
parquet   the file format; blocking, needs pyarrow
"""

from .errors import ArchiveError
from .reading import find_txid, read_entries
from .segments import with_copies

__all__ = ["ArchiveError", "find_txid", "read_entries", "with_copies"]
