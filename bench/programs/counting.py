"""Runs the `bookkeeper` command, and prints the number of its calls of the ZooKeeper session at each SIGUSR1."""

from __future__ import annotations

import runpy
import signal
from collections import Counter
from typing import Any

from bookkeeper.metadata.stores.zookeeper.session.client import ZooKeeper

OPERATIONS = ("get", "get_batched", "exists", "children", "create", "create_sequential", "set", "delete", "transact")
GROUPED = ("get_page", "change_together", "create_sequence")
"""Release 0.3.0 lacks these."""
calls: Counter[str] = Counter()


def count_calls(name: str) -> None:
    method = getattr(ZooKeeper, name)

    def counted(*arguments: Any, **options: Any) -> Any:
        calls[name] += 1
        return method(*arguments, **options)

    setattr(ZooKeeper, name, counted)


if __name__ == "__main__":
    for operation in (*OPERATIONS, *(name for name in GROUPED if hasattr(ZooKeeper, name))):
        count_calls(operation)
    signal.signal(signal.SIGUSR1, lambda *_: print(f"calls={calls.total()}", flush=True))
    runpy.run_module("bookkeeper", run_name="__main__")
