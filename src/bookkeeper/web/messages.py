"""Requests and answers of the HTTP API, as endpoints see them (spec autorecovery-admin §9.1)."""

from __future__ import annotations

import json
import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import parse_qsl

FORM = "application/x-www-form-urlencoded"
JSON = "application/json"

MAX_PARAMETERS = 100
MAX_FORM_BYTES = 16 << 10
"""A form is decoded on the bookie's event loop."""
MAX_ID = 2**63 - 1

_INTEGER = re.compile(r"[+-]?[0-9]{1,19}")
_AUTHORITY = re.compile(r"\Ahttps?://[^/?]*", re.IGNORECASE)


class BadBodyError(ValueError):
    """A request has an invalid body or parameter."""


@dataclass(frozen=True, slots=True)
class Request:
    """One request."""

    method: str
    path: str
    """Decoded, without query; without slashes that are repeated or at its end."""
    parameters: Mapping[str, str] = field(default_factory=dict)
    """Of the query, and of a form in the body; of those given twice the last one."""
    body: bytes = b""
    headers: Mapping[str, str] = field(default_factory=dict)
    """By lower-case name."""
    peer: str = ""
    """The client's address."""
    has_certificate: bool = False
    """Whether the client presented a trusted certificate."""

    def integer(self, name: str, default: int = 0, *, minimum: int = 0) -> int:
        """A decimal parameter that fits a signed 64-bit integer. Raises `BadBodyError`."""
        given = self.parameters.get(name)
        if given is None:
            return default
        if not _INTEGER.fullmatch(given) or not minimum <= int(given) <= MAX_ID:
            raise BadBodyError(f"{name} must be a decimal integer from {minimum} to {MAX_ID}")
        return int(given)

    def flag(self, name: str) -> bool:
        """Whether a parameter is exactly `true`."""
        return self.parameters.get(name) == "true"

    def json_object(self) -> dict[str, Any]:
        """The body. Raises `BadBodyError`."""
        try:
            found = json.loads(self.body)
        except (ValueError, RecursionError):
            raise BadBodyError("Failed to deserialize Object from Json string") from None
        if not isinstance(found, dict):
            raise BadBodyError("Failed to deserialize Object from Json string")
        return found


def request_of(method: str, target: str, content_type: str, body: bytes) -> Request:
    """Parse a request. Raises `BadBodyError`."""
    path, _, query = _AUTHORITY.sub("", target).partition("?")
    parameters = _parameters(query)
    # curl -d labels everything as a form, JSON included.
    if content_type.partition(";")[0].strip().lower() == FORM and not body.lstrip().startswith(b"{"):
        if len(body) > MAX_FORM_BYTES:
            raise BadBodyError(f"the form exceeds {MAX_FORM_BYTES:,} bytes")
        parameters |= _parameters(body.decode("utf-8", "replace"))
    return Request(method, "/" + "/".join(part for part in path.split("/") if part), parameters, body)


def _parameters(encoded: str) -> dict[str, str]:
    try:
        return dict(parse_qsl(encoded, keep_blank_values=True, max_num_fields=MAX_PARAMETERS))
    except ValueError:
        raise BadBodyError(f"the request has more than {MAX_PARAMETERS} parameters") from None


@dataclass(frozen=True, slots=True)
class Reply:
    """One answer."""

    status: int
    body: bytes = b""
    content_type: str | None = None
    allow: str | None = None
    """Methods, for 405."""
    headers: tuple[tuple[str, str], ...] = ()


Handler = Callable[[Request], Awaitable[Reply]]


def text(body: str, status: int = 200) -> Reply:
    """Plain text, without a type, as Java sends it."""
    return Reply(status, body.encode(errors="backslashreplace"))


def as_json(value: object, status: int = 200) -> Reply:
    """JSON for people and programs."""
    return Reply(status, json.dumps(value, indent=2, separators=(",", " : ")).encode(), JSON)


def truth(value: object, default: bool) -> bool:
    """A member that is a boolean or, as the documents of Java's API show it, a string. Raises `BadBodyError`."""
    if value is None:
        return default
    if isinstance(value, bool):
        return value
    if isinstance(value, str) and value.lower() in ("true", "false"):
        return value.lower() == "true"
    raise BadBodyError(f"{value!r} is neither true nor false")
