"""Turns the log records and events of a run into counts and a readable trace.

Log records are counted by format string, so the summary of many runs shows which rare code paths they reached.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection

from .loop import MACHINE
from .world import World

Show = Callable[[str], None]
"""A function that prints one line of the trace."""

ROOT = logging.getLogger("bookkeeper")


class LogListener(logging.Handler):
    """A context manager that counts this package's log records in the simulation's counters (`World.seen`)."""

    def __init__(
        self,
        world: World,
        on_record: Callable[[logging.LogRecord], None],
        show: Callable[[str, str], None] | None = None,
    ) -> None:
        """Pass each log record to `on_record`, and call `show`, if given, with the machine's name and the message."""
        super().__init__(logging.INFO)
        self._world = world
        self._on_record = on_record
        self._show = show
        self._before = (ROOT.level, ROOT.propagate)

    def emit(self, record: logging.LogRecord) -> None:
        self._world.sometimes(f"log: {record.msg}")
        self._on_record(record)
        if self._show is not None:
            machine = MACHINE.get()
            self._show(machine.name if machine else "-", f"{record.levelname.lower()}: {record.getMessage()}")

    def __enter__(self) -> LogListener:
        ROOT.addHandler(self)
        ROOT.setLevel(logging.INFO)
        ROOT.propagate = False
        return self

    def __exit__(self, *exc: object) -> None:
        ROOT.removeHandler(self)
        level, ROOT.propagate = self._before
        ROOT.setLevel(level)


class TracePrinter:
    """A `World.observer` that prints each event with its virtual time and machine."""

    def __init__(self, world: World, show: Show, machines: Collection[str] = ()) -> None:
        """Print the events of `machines` with `show`, or the events of all machines if `machines` is empty."""
        self._world = world
        self._show = show
        self._machines = machines

    def __call__(self, where: str, what: str) -> None:
        if not self._machines or where.partition("#")[0] in self._machines:
            self._show(f"{self._world.loop.time():10.4f}  {where:<10} {what}")
