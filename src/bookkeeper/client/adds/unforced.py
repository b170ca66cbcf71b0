"""Detects that a bookie may have restarted, and so lost a DEFERRED_SYNC writer's unforced entries (spec client §5.9).
It would still acknowledge a force. Only an unbroken connection rules out a restart."""

from __future__ import annotations

from ...types import BookieId
from ..wire.add_channel import AddRoute


class UnforcedAdds:
    """The latest `AddRoute` to each bookie. It outlives the channels, which an idle writer releases."""

    def __init__(self) -> None:
        self.routes: dict[BookieId, AddRoute] = {}

    def track(self, route: AddRoute) -> None:
        """Record a new route. It takes over the witness of a predecessor that has unforced adds."""
        old = self.routes.get(route.connection.bookie)
        if old is not None and old.sent > old.forced:
            route.witness = old.witness
        self.routes[route.connection.bookie] = route

    def in_doubt(self) -> BookieId | None:
        """A bookie that may have restarted since it was sent an unforced add, or None."""
        unforced = ((bookie, route.witness) for bookie, route in self.routes.items() if route.sent > route.forced)
        return next((bookie for bookie, witness in unforced if witness is None or witness.ended), None)
