"""Ties a running job to one table, so that it neither writes another of the same name nor creates it again."""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from ...spark.errors import JobError

log = logging.getLogger(__name__)

_REMEMBERED = (
    "omit", "erase_after", "history", "updates", "partition_by", "portable_names", "headers", "change_columns",
)  # fmt: skip


@dataclass
class Binding:
    """All that a job keeps of a table after an error. Everything else is read again."""

    name: str
    identity: str | None = None
    """Delta's table id or Iceberg's UUID. Only while there is none may the table be created."""
    options: Mapping[str, Any] = field(default_factory=dict)
    """The options that the table has remembered, as of the last load."""
    subscriber: str = ""
    notices: set[str] = field(default_factory=set)
    """The warnings that were logged."""
    cleaned: float = -math.inf
    """When the last cleaning began, on the monotonic clock."""

    def notify(self, message: str) -> None:
        """Log a warning once per run."""
        if message not in self.notices:
            self.notices.add(message)
            log.warning("table %s: %s", self.name, message)

    def check(self, found: str | None) -> None:
        """Accept the first table that is found, and raise `JobError` if it is later missing or another one."""
        if self.identity is None:
            self.identity = found
        if found == self.identity:
            return
        event = "was dropped, renamed or moved" if found is None else "was replaced by another of that name"
        remedy = "To continue the old table, give it its name back, or start the job with its new name"
        if found is None:
            remedy += ". A new start with this name creates a table, and reads the source again"
        if flags := self.flags():
            remedy += f". Only the old table remembers {flags}, so repeat that for another"
        if self.subscriber:
            remedy += f". Its subscriber {self.subscriber} holds back retention until you delete that or it advances"
        raise JobError(f"the table {self.name} {event} while the job was running. {remedy}")

    def flags(self) -> str:
        """Return the remembered options as a command line has them."""
        flags = []
        for name in _REMEMBERED:
            flag, value = f"--{name.replace('_', '-')}", self.options.get(name)
            if isinstance(value, bool):
                flags += [flag] * value
            elif isinstance(value, int | float):
                flags.append(f"{flag} {value:.0f}")
            elif value:
                flags.append(f"{flag} '{value if isinstance(value, str) else ','.join(value)}'")
        return " ".join(flags)
