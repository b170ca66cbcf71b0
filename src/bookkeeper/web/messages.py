"""The parsed requests and the responses that HTTP handlers work with (spec autorecovery-admin §9.1)."""

from __future__ import annotations

import json
import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import parse_qsl

from ..security.access import Holder

FORM = "application/x-www-form-urlencoded"
JSON = "application/json"

MAX_PARAMETERS = 100
MAX_FORM_BYTES = 16 << 10
"""The size limit of a form, which is small because it is decoded on the bookie's event loop."""
MAX_ID = 2**63 - 1

_INTEGER = re.compile(r"[+-]?[0-9]{1,19}")
_AUTHORITY = re.compile(r"\Ahttps?://[^/?]*", re.IGNORECASE)


class BadBodyError(ValueError):
    """A request has an invalid body or parameter."""


@dataclass(frozen=True, slots=True)
class Request:
    """A parsed HTTP request."""

    method: str
    path: str
    """The decoded path, without the query and without repeated or trailing slashes."""
    parameters: Mapping[str, str] = field(default_factory=dict)
    """The parameters of the query and of a form in the body. The last value of a repeated one counts."""
    body: bytes = b""
    headers: Mapping[str, str] = field(default_factory=dict)
    """The headers, by lower-case name."""
    peer: str = ""
    """The client's address."""
    has_certificate: bool = False
    """Whether the client presented a trusted certificate."""
    holder: Holder | None = None
    """Set if that certificate belongs to a revocable profile."""

    def integer(self, name: str, default: int = 0, *, minimum: int = 0) -> int:
        """Parse a parameter as a signed 64-bit integer. Raises `BadBodyError`."""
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
        """Parse the body as a JSON object. Raises `BadBodyError`."""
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
    """An HTTP response."""

    status: int
    body: bytes = b""
    content_type: str | None = None
    allow: str | None = None
    """The value of the `Allow` header of a 405 response."""
    headers: tuple[tuple[str, str], ...] = ()


Handler = Callable[[Request], Awaitable[Reply]]


def text(body: str, status: int = 200) -> Reply:
    """Return a plain text response without a content type, as Java sends it."""
    return Reply(status, body.encode(errors="backslashreplace"))


def only(method: str, handler: Handler, refusal: str = "") -> Handler:
    """Restrict a handler to one method. As in Java, others get 404, with a text that differs between endpoints."""
    refused = text(refusal or f"Not found method. Should be {method} method", 404)

    async def restricted(request: Request) -> Reply:
        return await handler(request) if request.method == method else refused

    return restricted


def as_json(value: object, status: int = 200) -> Reply:
    """Return a JSON response."""
    return Reply(status, json.dumps(value, indent=2, separators=(",", " : ")).encode(), JSON)


def truth(value: object, default: bool) -> bool:
    """Parse a JSON boolean, which Java's API also accepts as a string. Raises `BadBodyError`."""
    if value is None:
        return default
    if isinstance(value, bool):
        return value
    if isinstance(value, str) and value.lower() in ("true", "false"):
        return value.lower() == "true"
    raise BadBodyError(f"{value!r} is neither true nor false")
