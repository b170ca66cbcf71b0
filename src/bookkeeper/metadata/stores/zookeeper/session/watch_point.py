"""Shares one ZooKeeper watch on a node among any number of subscribers."""

from __future__ import annotations

from collections.abc import Callable

from .removewatches import WatchKind

Changed = Callable[[], None]
"""Called on the loop, once, when a watched node may have changed."""


class WatchPoint:
    """A one-shot watch on a node, which notifies all its subscribers and removes itself from `table` when it fires."""

    __slots__ = ("_post", "_table", "key", "subscribers")

    def __init__(
        self,
        key: tuple[WatchKind, str],
        table: dict[tuple[WatchKind, str], WatchPoint],
        post: Callable[..., None],
    ) -> None:
        self.key = key
        self.subscribers: dict[Changed, None] = {}
        self._table = table
        self._post = post

    def on_event(self, _event: object) -> None:
        """Forward a watch event from kazoo's thread to the event loop."""
        self._post(self.fire)

    def fire(self) -> None:
        if self._table.get(self.key) is self:
            del self._table[self.key]
        subscribers, self.subscribers = self.subscribers, {}
        for changed in subscribers:
            changed()
