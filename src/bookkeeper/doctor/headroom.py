"""Estimates whether re-replication would find room after the loss of a machine. No I/O."""

from __future__ import annotations

from collections import defaultdict
from typing import NamedTuple

from ..client.placement.usage import capacities
from ..types import BookieId, is_loopback
from .picture import Picture


class Shortage(NamedTuple):
    """The bytes of replicas that a machine holds, and the bytes that the other machines can take."""

    machine: str
    needed: int
    room: int


def worst_shortage(picture: Picture) -> Shortage | None:
    """Find the machine whose loss would leave the most bytes without room, if there is one.

    A machine is skipped if the rest could not form an ensemble, because nothing is copied then.
    """
    if (room := _room(picture)) is None:
        return None
    total_room, ledgers = sum(room.values()), picture.ledgers
    found = [
        Shortage(machine, sum(ledgers.stored[each] for each in lost), total_room - sum(room[each] for each in lost))
        for machine, lost in _machines(picture).items()
        if len(picture.bookies) - len(lost) >= ledgers.newest_width
    ]
    return max((each for each in found if each.needed > each.room), key=lambda s: s.needed - s.room, default=None)


def present_shortage(picture: Picture) -> Shortage | None:
    """Compare the replicas of the bookies that are down with the room on the others, if those can form an ensemble."""
    ledgers, room = picture.ledgers, _room(picture)
    down = sorted(ledgers.bookies.difference(picture.bookies))
    if room is None or len(room) < ledgers.newest_width:
        return None
    shortage = Shortage(", ".join(down), sum(ledgers.stored[each] for each in down), sum(room.values()))
    return shortage if shortage.needed > shortage.room else None


def _room(picture: Picture) -> dict[BookieId, int] | None:
    """The bytes that repair may add to each running bookie; None if one has not reported its disks."""
    if not all(seen.total for seen in picture.bookies.values()):
        return None
    sizes = capacities({bookie: seen.total for bookie, seen in picture.bookies.items()}, picture.services)
    return {
        bookie: round(max(picture.worth.full - seen.used, 0) * sizes[bookie]) if bookie in picture.writable else 0
        for bookie, seen in picture.bookies.items()
    }


def _machines(picture: Picture) -> dict[str, list[BookieId]]:
    """Group the running bookies by host. If they all share one, each counts as a machine."""
    hosts = defaultdict(list)
    for bookie in sorted(picture.bookies):
        endpoint = info.bookie_rpc() if (info := picture.services.get(bookie)) else None
        host = endpoint.host if endpoint else bookie.rpartition(":")[0] or bookie
        hosts["localhost" if is_loopback(host) else host].append(bookie)
    return hosts if len(hosts) > 1 else {bookie: [bookie] for bookie in sorted(picture.bookies)}
