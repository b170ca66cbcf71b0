"""Wakes the tasks that wait for changes of records.

Notifications are only hints: a woken task rereads and compares. A subscription is therefore a single flag, and nothing
is lost or queued however slow the task is.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import TracebackType
from typing import Self

from ...api import Unsubscribe
from ..listeners import Listeners
from .store import Change, Changes, Table


class HubClosed(Exception):
    """The driver was closed: tasks that wait for a change can stop."""


class ChangeSubscription:
    """A context manager that waits for changes of given records. The key None stands for a whole table."""

    def __init__(self, hub: ChangeHub, keys: tuple[tuple[Table, str | None], ...]) -> None:
        self._hub = hub
        self.keys = keys
        self.event = asyncio.Event()

    async def changed(self) -> None:
        """Wait for a change since the last call of `clear`. Raises `HubClosed`."""
        await self.event.wait()
        self._hub.check_open()

    def clear(self) -> None:
        """Reset the change flag. Call this *before* reading the records, so that no change is missed."""
        self.event.clear()
        self._hub.check_open()

    def __enter__(self) -> Self:
        self._hub.add(self)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._hub.remove(self)


class ChangeHub:
    """Dispatches change notifications to a driver's subscriptions and listeners."""

    def __init__(self, on_interest: Callable[[Table, str | None, bool], None] = lambda *_: None) -> None:
        self._on_interest = on_interest
        # In order of subscription: waking order must not depend on addresses.
        self._subscriptions: dict[tuple[str, str | None], dict[ChangeSubscription, None]] = {}
        self._listeners: Listeners[Changes] = Listeners()
        self.closed = False

    def subscribe(self, *keys: tuple[Table, str | None]) -> ChangeSubscription:
        return ChangeSubscription(self, keys)

    def listen(self, listener: Callable[[Changes], None]) -> Unsubscribe:
        """Register a listener, which receives all changes before subscribers are woken."""
        return self._listeners.add(listener)

    def publish(self, changes: Changes) -> None:
        self._listeners.notify(changes)
        if changes is None:
            self._wake_all()
            return
        for change in changes:
            self.wake(change)

    def wake(self, change: Change) -> None:
        """Wake the subscribers of a changed record and those of its table."""
        table, key = change
        for wanted in ((table, key), (table, None)):
            for subscription in self._subscriptions.get(wanted, ()):
                subscription.event.set()

    def _wake_all(self) -> None:
        for subscriptions in self._subscriptions.values():
            for subscription in subscriptions:
                subscription.event.set()

    def add(self, subscription: ChangeSubscription) -> None:
        self.check_open()
        for key in subscription.keys:
            if key not in self._subscriptions:
                self._on_interest(*key, True)
            self._subscriptions.setdefault(key, {})[subscription] = None

    def remove(self, subscription: ChangeSubscription) -> None:
        for key in subscription.keys:
            subscriptions = self._subscriptions.get(key, {})
            subscriptions.pop(subscription, None)
            if not subscriptions:
                self._subscriptions.pop(key, None)
                self._on_interest(*key, False)

    def check_open(self) -> None:
        if self.closed:
            raise HubClosed

    def close(self) -> None:
        """Wake all subscribers, which then raise `HubClosed`."""
        self.closed = True
        self._wake_all()

    def __len__(self) -> int:
        """Return the number of active subscriptions."""
        return sum(map(len, self._subscriptions.values()))
