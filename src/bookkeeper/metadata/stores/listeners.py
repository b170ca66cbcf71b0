"""A registry of callbacks, for the events of a metadata driver."""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, ParamSpec

from ..api import Unsubscribe

P = ParamSpec("P")


class Listeners(Generic[P]):
    """Calls the registered callbacks in the order of their registration."""

    def __init__(self) -> None:
        self._callbacks: dict[object, Callable[P, None]] = {}

    def add(self, callback: Callable[P, None]) -> Unsubscribe:
        key = object()
        self._callbacks[key] = callback
        return lambda: self._callbacks.pop(key, None) and None

    def notify(self, *args: P.args, **kwargs: P.kwargs) -> None:
        for callback in list(self._callbacks.values()):
            callback(*args, **kwargs)
