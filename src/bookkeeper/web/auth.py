"""Authentication and roles of HTTP requests (spec safety §9, SEC-40).

Every configured mechanism must pass. A client certificate admits a caller, and a bearer token gives it a role. Without
token files, every admitted caller is an administrator, as in Java. A native profile's role limits it further.
"""

from __future__ import annotations

import hashlib
import hmac
import logging
import re
from dataclasses import replace

from ..config import ServerConfiguration
from ..errors import ConfigurationError
from ..runtime import Runtime
from ..security.access import ACCESS, NOT_READY, Admission, Role
from .messages import Reply, Request, text

log = logging.getLogger(__name__)

RELOAD_SECONDS = 1.0
MAX_FILE_BYTES = 64 << 10

_TOKEN = re.compile(rb"[!-~]{16,}")
_REMEDY = "generate one with `openssl rand -hex 32`"


class TokenFile:
    """A file with one token per line. Changes apply without a restart. Raises `ConfigurationError`."""

    def __init__(self, runtime: Runtime, key: str, path: str) -> None:
        self._runtime = runtime
        self._path = path
        self._name = f"{key}={path}"
        self._tokens = self._read()
        self._read_at = runtime.now()

    def tokens(self) -> list[str]:
        """The current tokens. An invalid file has none, so that emptying or deleting it revokes them."""
        if self._runtime.now() - self._read_at >= RELOAD_SECONDS:
            self._read_at = self._runtime.now()
            try:
                self._tokens = self._read()
            except ConfigurationError as error:
                if self._tokens:
                    log.warning("%s; its tokens are refused until this is fixed", error)
                self._tokens = []
        return self._tokens

    def accepts(self, token: str) -> bool:
        given = _digest(token)
        return any(hmac.compare_digest(given, _digest(known)) for known in self.tokens())

    def _read(self) -> list[str]:
        try:
            with self._runtime.files.open(self._path) as file:
                data = file.pread(MAX_FILE_BYTES + 1, 0)
        except OSError as error:
            raise ConfigurationError(f"{self._name}: cannot read the file: {error.strerror or error}") from None
        if len(data) > MAX_FILE_BYTES:
            raise ConfigurationError(f"{self._name}: the file exceeds {MAX_FILE_BYTES:,} bytes")
        tokens = []
        for number, line in enumerate(map(bytes.strip, data.removeprefix(b"\xef\xbb\xbf").splitlines()), 1):
            if not line or line.startswith(b"#"):
                continue
            if not _TOKEN.fullmatch(line):
                raise ConfigurationError(
                    f"{self._name}, line {number}: a token has at least 16 ASCII characters and no spaces; {_REMEDY}"
                )
            tokens.append(line.decode("ascii"))
        if not tokens:
            raise ConfigurationError(f"{self._name}: the file contains no token; {_REMEDY}")
        return tokens


class Authenticator:
    """Applies the `httpServer*` security settings to requests. Raises `ConfigurationError`."""

    def __init__(self, runtime: Runtime, config: ServerConfiguration) -> None:
        admin, read_only = config.httpServerAdminTokenPath, config.httpServerReadOnlyTokenPath
        self._admin = TokenFile(runtime, "httpServerAdminTokenPath", admin) if admin else None
        self._read_only = TokenFile(runtime, "httpServerReadOnlyTokenPath", read_only) if read_only else None
        self.needs_certificate = config.httpServerTlsEnable and config.httpServerTlsClientAuthentication
        self.needs_token = bool(admin or read_only)
        self._admission = Admission(runtime, config.certsDir)

    def read_only_token(self) -> str | None:
        """The token that this process presents to other servers of the cluster."""
        return next(iter(self._read_only.tokens()), None) if self._read_only else None

    def admin_token(self) -> str | None:
        """The token that a command presents to change a bookie."""
        return next(iter(self._admin.tokens()), None) if self._admin else None

    def refusal(self, request: Request, *, needs_admin: bool) -> Reply | None:
        """The response to a request that is not allowed, else None."""
        if self.needs_certificate and not request.has_certificate:
            return text("a client certificate is required\n", 403)
        if refusal := profile_refusal(self._admission, request):
            return refusal
        if not self.needs_token:
            return None
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        if scheme.lower() != "bearer":
            return _challenge("a token is required: send the header `Authorization: Bearer TOKEN`\n")
        if self._admin and self._admin.accepts(token.strip()):
            return None
        if self._read_only and self._read_only.accepts(token.strip()):
            return text("this token is read-only; the request needs an admin token\n", 403) if needs_admin else None
        return _challenge("the token is not valid\n")


def profile_refusal(admission: Admission, request: Request) -> Reply | None:
    """Return the response to a request that its profile does not allow, else None."""
    if (holder := request.holder) is None:
        return None
    if reason := admission.refusal(holder):
        return text(f"{reason}\n", 503 if reason == NOT_READY else 403)
    if holder.role == Role.FULL or (holder.role in ACCESS and (request.method, request.path) == ("GET", "/metrics")):
        return None
    return text(holder.cannot(f"{request.method} {request.path}\n"), 403)


def _challenge(message: str) -> Reply:
    return replace(text(message, 401), headers=(("www-authenticate", 'Bearer realm="bookkeeper"'),))


def _digest(token: str) -> bytes:
    return hashlib.sha256(token.encode()).digest()
