"""Streams: unbounded logs of records, as chains of ledgers, in the formats of DistributedLog (spec streams).

A *stream* (a *log* in DistributedLog) has a name in a *namespace*, and consists of *segments*. Each segment is one
ledger and one metadata record. A stream has one writer at a time. Its lock is only advisory: compare-and-set on the
metadata and the fencing of ledgers enforce that.

The metadata has the same paths and contents in every kind of store, so Java can share a namespace in ZooKeeper.

The names needed to write and read are exported here. `bookkeeper` has them too, with all policies, results and errors.
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .. import Namespace, open_namespace
    from .operations import Position
    from .reading.reader import StreamReader
    from .reading.records import Record
    from .reading.starts import EARLIEST, LATEST
    from .writing.writer import StreamWriter

__all__ = ["EARLIEST", "LATEST", "Namespace", "Position", "Record", "StreamReader", "StreamWriter", "open_namespace"]


def _load(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module("bookkeeper"), name)


if not TYPE_CHECKING:  # a type checker that sees this accepts any name
    __getattr__ = _load
