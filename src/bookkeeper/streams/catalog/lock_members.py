"""The names and order of a lock's members, one per contender (spec streams §6). No I/O.

    member_<client, URL-encoded>_s<session, 10 wide, padded with spaces>_<number>

The lowest number owns the lock. Older clients wrote `member_<number>` and `member_<client>_<number>`; their identity
comes from the node's data and session.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple
from urllib.parse import quote_plus, unquote_plus

PREFIX = "member"

BROKER_ROLE = "/broker"
"""Ends the name under which a broker holds a partition's lock. No other owner can add to a transaction."""

_NUMBER = re.compile(r"-?\d+", re.ASCII)
_SESSION = re.compile(r"s *(-?\d+)", re.ASCII)

LAST = 2**63
"""The sequence number of a name that has none, so that it sorts last."""


class Identity(NamedTuple):
    """The client id and session of a lock's contender."""

    client: str
    session: int


def member_prefix(client: str, session: int) -> str:
    """Return the name of a member without the sequence number, which the store appends."""
    name = quote_plus(client, safe="*-._").replace("~", "%7E")
    return f"{PREFIX}_{name}_s{session:10d}_"


def member_data(client: str, process: int) -> bytes:
    """Return the data of a member: the client id, followed by the process id if possible. `process` is 0 if unknown."""
    # `_` separates the parts of a member's name, so `identity` cannot parse a client id that contains one. Other
    # clients then take all of the data for the client id, and nothing may be added to it.
    is_identified_by_name = "_" not in client
    if process and is_identified_by_name:
        return f"{client} (process {process})".encode()
    return client.encode()


def process_in(data: bytes, client: str) -> int | None:
    """Return the process id in the data of a member of this client, or None. The inverse of `member_data`."""
    after_client = data.removeprefix(client.encode())
    match = re.fullmatch(rb" \(process ([0-9]{1,10})\)", after_client)
    return int(match[1]) if match else None


def has_role(name: str, role: str) -> bool:
    """Return whether a member's name has a client id that ends with `role`."""
    return unquote_plus(name.rpartition("_s")[0]).endswith(role)


def sequence_number(name: str) -> int:
    """Return the sequence number in a member's name, which gives its place in the queue."""
    number = name.rpartition("_")[2]
    return int(number) if _NUMBER.fullmatch(number) else LAST


def in_order(names: Iterable[str]) -> list[str]:
    """Sort the names of a lock's members in queue order, the owner first."""
    return sorted(names, key=lambda name: (sequence_number(name), name))


def identity(name: str) -> Identity | None:
    """Parse client id and session from a member's name; None for an older form, or a client id that contains `_`."""
    parts = name.split("_")
    if len(parts) != 4:
        return None
    _prefix, client, session_part, _number = parts
    session = _SESSION.fullmatch(session_part)
    if session is None:
        return None
    return Identity(unquote_plus(client), int(session[1]))
