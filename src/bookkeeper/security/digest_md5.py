"""The SASL mechanism DIGEST-MD5 (RFC 2831) without a security layer (spec wire-protocol §7.3).

Every `step` raises `UnauthorizedError` if the peer's token is not acceptable.
"""

from __future__ import annotations

import contextlib
import hashlib
import hmac
import re
import secrets
from collections.abc import Mapping

from ..errors import UnauthorizedError

MAX_TOKEN_BYTES = 4096
NONCE_COUNT = "00000001"

_DIRECTIVE = re.compile(r'([\w-]++)\s*+=\s*+(?:"((?:[^"\\]|\\.)*+)"|([^\s",]*+))\s*+(?:,[\s,]*+|\Z)', re.DOTALL)
_UNQUOTED = {"charset", "algorithm", "nc", "qop", "response", "rspauth"}


def decode(token: bytes) -> dict[str, str]:
    """The directives of a token. Of several realms, the first counts."""
    if len(token) > MAX_TOKEN_BYTES:
        raise UnauthorizedError("the DIGEST-MD5 token is too large")
    try:
        text = token.decode().lstrip(" \t\r\n,")
    except UnicodeDecodeError:
        raise UnauthorizedError("the token is not DIGEST-MD5: use the same SASL mechanism on both sides") from None
    fields: dict[str, str] = {}
    offset = 0
    while offset < len(text):
        match = _DIRECTIVE.match(text, offset)
        if match is None or ((key := match[1].lower()) in fields and key != "realm"):
            raise UnauthorizedError("malformed DIGEST-MD5 token")
        fields.setdefault(key, match[3] if match[2] is None else re.sub(r"(?s)\\(.)", r"\1", match[2]))
        offset = match.end()
    return fields


def encode(fields: Mapping[str, str]) -> bytes:
    def quoted(value: str) -> str:
        return '"' + re.sub(r'["\\]', r"\\\g<0>", value) + '"'

    return ",".join(f"{key}={value if key in _UNQUOTED else quoted(value)}" for key, value in fields.items()).encode()


def _credential(text: str) -> bytes:
    with contextlib.suppress(UnicodeEncodeError):
        return text.encode("latin-1")  # required where possible
    return text.encode()


def proof(fields: Mapping[str, str], password: str, method: str) -> str:
    """The `response` for the method AUTHENTICATE, and the `rspauth` for the empty one."""
    secret = hashlib.md5(b":".join(map(_credential, (fields["username"], fields["realm"], password)))).digest()
    session = "".join(f":{fields[key]}" for key in ("nonce", "cnonce", "authzid") if key in fields)
    ha1 = hashlib.md5(secret + session.encode()).hexdigest()
    ha2 = hashlib.md5(f"{method}:{fields['digest-uri']}".encode()).hexdigest()
    return hashlib.md5(f"{ha1}:{fields['nonce']}:{NONCE_COUNT}:{fields['cnonce']}:auth:{ha2}".encode()).hexdigest()


class DigestClient:
    """Sends an empty token, responds to the challenge, and verifies that the server knows the password."""

    def __init__(self, user: str, password: str, service: str, host: str) -> None:
        self._password = password
        self._fields = {"charset": "utf-8", "username": user, "authzid": user, "digest-uri": f"{service}/{host}"}
        self.complete = False

    def step(self, token: bytes) -> bytes:
        received, fields = decode(token), self._fields
        if "response" in fields:
            if not hmac.compare_digest(
                received.get("rspauth", "").encode(), proof(fields, self._password, "").encode()
            ):
                raise UnauthorizedError("the server did not prove that it knows the password")
            self.complete = True
            return b""
        if not token:
            return b""
        if "nonce" not in received or "auth" not in re.split(r"[\s,]+", received.get("qop", "auth")):
            raise UnauthorizedError("the DIGEST-MD5 challenge has no nonce, or requires a security layer")
        fields.update(realm=received.get("realm", ""), nonce=received["nonce"], nc=NONCE_COUNT, qop="auth")
        fields["cnonce"] = secrets.token_urlsafe(30)
        fields["response"] = proof(fields, self._password, "AUTHENTICATE")
        return encode(fields)


class DigestServer:
    """Ignores the first token, sends a challenge, and verifies the response."""

    def __init__(self, passwords: Mapping[str, str], service: str, host: str) -> None:
        self._passwords = passwords
        self._expected = {"realm": host, "digest-uri": f"{service}/{host}", "nc": NONCE_COUNT, "qop": "auth"}
        self.principal: str | None = None

    def step(self, token: bytes) -> bytes:
        expected = self._expected
        if "nonce" not in expected:
            expected["nonce"] = nonce = secrets.token_urlsafe(30)
            return encode({"realm": expected["realm"], "nonce": nonce, "charset": "utf-8", "algorithm": "md5-sess"})
        fields = {"qop": "auth", **decode(token)}
        if not (expected.items() <= fields.items() and {"username", "cnonce", "response"} <= fields.keys()):
            raise UnauthorizedError("the DIGEST-MD5 response does not match the challenge")
        user = fields["username"]
        password = self._passwords.get(user, secrets.token_hex())  # an unknown user looks like a wrong password
        if not hmac.compare_digest(fields["response"].encode(), proof(fields, password, "AUTHENTICATE").encode()):
            raise UnauthorizedError(f"wrong password or unknown user {user[:100]!r}")
        if fields.get("authzid", user) != user:
            raise UnauthorizedError(f"{user!r} may not act as another user")
        self.principal = user
        return encode({"rspauth": proof(fields, password, "")})
