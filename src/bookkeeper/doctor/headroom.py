"""Estimates whether re-replication would find room after the loss of a machine. No I/O."""

from __future__ import annotations

from collections import defaultdict
from typing import NamedTuple

from ..client.placement.usage import capacities
from ..metadata.values import MACHINE_ID
from ..types import BookieId, is_loopback
from .snapshot import Snapshot


class Shortage(NamedTuple):
    """The bytes of replicas that a machine holds, and the bytes that the other machines can take."""

    machine: str
    needed: int
    room: int


def worst_shortage(snapshot: Snapshot) -> Shortage | None:
    """Find the machine whose loss would leave the most bytes without room, if there is one.

    A machine is skipped if the rest could not form an ensemble, because nothing is copied then.
    """
    if (room := _room(snapshot)) is None:
        return None
    total_room, ledgers, machines = sum(room.values()), snapshot.ledgers, _machines(snapshot)
    found = [
        Shortage(machine, sum(ledgers.stored[each] for each in lost), total_room - sum(room[each] for each in lost))
        for machine, lost in machines.items()
        if len(machines) > ledgers.newest_width
    ]
    return max((each for each in found if each.needed > each.room), key=lambda s: s.needed - s.room, default=None)


def present_shortage(snapshot: Snapshot) -> Shortage | None:
    """Compare the replicas of the bookies that are down with the room on the others, if those can form an ensemble."""
    ledgers, room = snapshot.ledgers, _room(snapshot)
    down = sorted(ledgers.bookies.difference(snapshot.bookies))
    if room is None or snapshot.count_usable(room, ledgers.newest_width) < ledgers.newest_width:
        return None
    shortage = Shortage(", ".join(down), sum(ledgers.stored[each] for each in down), sum(room.values()))
    return shortage if shortage.needed > shortage.room else None


def _room(snapshot: Snapshot) -> dict[BookieId, int] | None:
    """Return the bytes that repair may add to each running bookie, or None if one has not reported its disks."""
    if not all(probe.total for probe in snapshot.bookies.values()):
        return None
    sizes = capacities({bookie: probe.total for bookie, probe in snapshot.bookies.items()}, snapshot.services)
    return {
        bookie: round(max(snapshot.thresholds.disk_full - probe.used, 0) * sizes[bookie])
        if bookie in snapshot.writable
        else 0
        for bookie, probe in snapshot.bookies.items()
    }


def _machines(snapshot: Snapshot) -> dict[str, list[BookieId]]:
    """Group the running bookies by machine. If they all share one, each counts as a machine."""
    hosts = defaultdict(list)
    for bookie in sorted(snapshot.bookies):
        endpoint = info.bookie_rpc() if (info := snapshot.services.get(bookie)) else None
        host = endpoint.host if endpoint else bookie.rpartition(":")[0] or bookie
        named = info.properties.get(MACHINE_ID) if info else None
        hosts[named or ("localhost" if is_loopback(host) else host)].append(bookie)
    return hosts if len(hosts) > 1 else {bookie: [bookie] for bookie in sorted(snapshot.bookies)}
