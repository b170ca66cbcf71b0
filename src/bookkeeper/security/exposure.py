"""Decides whether a server may listen on an address (spec safety §9).

A server listens beyond loopback only if it authenticates its clients, or if the operator has accepted the risk. That
one setting permits the start and nothing else: protection that is configured still applies.
"""

from __future__ import annotations

from ..errors import ConfigurationError
from ..types import is_loopback

ALLOW_UNAUTHENTICATED = "allowUnauthenticatedAccess"

ALL_INTERFACES = ("", "0.0.0.0", "::")


def refuse_if_open(server: str, host: str, *, is_protected: bool, is_allowed: bool, remedy: str) -> None:
    """Raise `ConfigurationError` if other machines could use a server at `host` without credentials."""
    if is_protected or is_allowed or is_loopback(host):
        return
    where = "all interfaces" if host in ALL_INTERFACES else host
    raise ConfigurationError(
        f"{server} would listen on {where} without authentication, so anyone who reaches it could use it: {remedy}, "
        f"or accept that risk with {ALLOW_UNAUTHENTICATED}=true"
    )
