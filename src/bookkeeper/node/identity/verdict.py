"""Decides from the evidence whether a node may start (spec cluster §9). No I/O."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto


class Reach(Enum):
    """Where a node's address leads from its own machine."""

    SELF = auto()
    OTHER = auto()
    NOBODY = auto()
    """The address is wrong, or belongs to a NAT that does not forward connections from the inside."""


class History(Enum):
    """How a directory relates to the machine that it is on."""

    EMPTY = auto()
    UNCHANGED = auto()
    CHANGED = auto()
    UNRECORDED = auto()
    """It has data of a release that recorded no surroundings."""


class Peers(Enum):
    UNKNOWN = auto()
    """etcd has not responded, but may only be electing a leader."""
    ABSENT = auto()
    SILENT = auto()
    """etcd responds, but no node can be asked for a call back at present."""
    CALLING = auto()


class Doubt(Enum):
    """A reason to wait, as a template for the log."""

    TWIN = (
        "another node runs as {host}. If it was killed just now, this one starts within a minute. If this machine is "
        "a copy, empty {directory}, and give it its own join file from `bookkeeper cluster invite`"
    )
    SUSPECT = "the other nodes have not confirmed this one as {host}: start them, or if it is no copy, restart it"
    ELSEWHERE = (
        "{address} leads to another machine: correct DNS or --join. If this machine is a copy of {host}, empty "
        "{directory}, and give it its own join file from `bookkeeper cluster invite`"
    )
    UNREACHED = (
        "{address} does not lead to this machine: correct DNS or --join, or if its address has changed, run "
        "`bookkeeper cluster move {host}=NEW`. Behind NAT, forward port {port}, and start the other nodes"
    )
    UNCALLED = (
        "no other node has reached this one at {address}:{port} yet. If this lasts, check their DNS and the firewall, "
        "and that this machine is no copy of {host}"
    )
    SEARCHING = "asking the other machines whether {host} runs elsewhere"


@dataclass(frozen=True)
class Evidence:
    reach: Reach
    history: History
    peers: Peers
    is_called: bool = False
    has_twin: bool = False
    """Whether etcd has a report under this machine's name from another directory or kernel."""
    is_suspect: bool = False
    """Whether it has long waited for a twin or for a call. A loss of the quorum must not admit it then."""


def doubt(seen: Evidence) -> Doubt | None:
    """Return why the node must wait, or None if it may start."""
    if seen.has_twin:
        return Doubt.TWIN
    if seen.is_called:
        return None
    if seen.reach is Reach.OTHER:
        return Doubt.ELSEWHERE
    if seen.is_suspect and seen.peers is not Peers.CALLING:
        return Doubt.SUSPECT
    return _doubt_if_reached(seen) if seen.reach is Reach.SELF else _doubt_if_unreached(seen)


def _doubt_if_reached(seen: Evidence) -> Doubt | None:
    """Prefer the peers' word after a change, because a copy's own hosts file can map the name to the copy."""
    if seen.history in (History.EMPTY, History.UNCHANGED) and not seen.is_suspect:
        return None
    return {Peers.CALLING: Doubt.UNCALLED, Peers.UNKNOWN: Doubt.SEARCHING}.get(seen.peers)


def _doubt_if_unreached(seen: Evidence) -> Doubt | None:
    """Accept a machine that may be behind NAT, if nobody can check it and nothing is known to have changed."""
    if seen.peers is Peers.UNKNOWN:
        return Doubt.SEARCHING
    is_new = seen.history is History.EMPTY
    is_unproven = seen.peers is Peers.CALLING or seen.history is History.CHANGED or is_new
    return Doubt.UNREACHED if is_unproven else None
