"""The operations on the streams of a namespace (spec streams §15.3). Topics are built on these.

Applications call them all as methods of one object. Each module defines those of one job in a class of its own.
"""

from __future__ import annotations

from ..dlsn import DLSN
from .base import Columns
from .maintenance import Maintenance
from .management import StreamInfo
from .publishing import Publishing
from .queries import Queries

__all__ = ["Columns", "Position", "StreamInfo", "Streams"]

Position = DLSN
"""The position of a record. Store `str(position)` and restore it with `Position.parse`."""


class Streams(Queries, Maintenance, Publishing):
    """The streams of a namespace. Applications get a `Namespace`, which adds topics."""
