"""Shares the choices about personal data among the tables of a pattern. Any thread may call it."""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

from .state import State


class Inheritance(NamedTuple):
    """The options that a new table takes over."""

    omitted: set[str]
    erase_after: float | None


class Siblings:
    """`peek` returns the state of a topic's table, or None if it has none."""

    def __init__(self, topics: Callable[[], Iterable[str]], peek: Callable[[str], State | None]) -> None:
        self._topics = topics
        self._peek = peek
        self._peeking = threading.Lock()
        self._states: dict[str, State | None] = {}
        self._seen: set[str] = set()

    def update(self, topic: str, state: State | None) -> None:
        self._states[topic] = state
        if state is not None:
            self.add_seen([*(state.checked_fields or ()), *(state.seen_fields or ())])

    def add_seen(self, fields: Collection[str]) -> None:
        self._seen.update(fields)

    def seen(self) -> frozenset[str]:
        """Return the omitted fields that some topic has had."""
        return frozenset(self._seen)

    def inheritance(self) -> Inheritance:
        """Return all fields that a table omits, and the shortest erasure limit. Raises if a table cannot be read."""
        with self._peeking:
            for topic in self._topics():
                if topic not in self._states:
                    self.update(topic, self._peek(topic))
        used = [each.options for each in list(self._states.values()) if each and (each.offset or each.replaying)]
        limits = (each["erase_after"] for each in used if each.get("erase_after") is not None)
        return Inheritance({name for each in used for name in each.get("omit", ())}, min(limits, default=None))
