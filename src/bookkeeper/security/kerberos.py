"""The SASL mechanism GSSAPI (RFC 4752) without a security layer, through the system's Kerberos library.

Every `step` may block on the KDC or on files, and raises `UnauthorizedError`. Credentials are acquired for each
connection. The library then gets a new ticket from the keytab once half of the old one's lifetime has passed, and
notices a replaced keytab or ticket cache.
"""

from __future__ import annotations

import ipaddress
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from ..errors import ConfigurationError, UnauthorizedError
from .jaas import LoginModule
from .secret_files import read_bytes

try:
    import gssapi
except ImportError as missing:
    raise ConfigurationError(f"Kerberos needs the gssapi package: pip install '.[kerberos]' ({missing})") from None

NO_SECURITY_LAYER = b"\x01\x00\x00\x00"

_CACHE_LOCK = threading.Lock()
"""Getting a ticket from a keytab resets the cache that all of the process's connections share."""


@contextmanager
def _translated() -> Iterator[None]:
    try:
        yield
    except (gssapi.exceptions.GSSError, gssapi.exceptions.GeneralError) as error:
        raise UnauthorizedError(f"Kerberos: {error}") from None


class KerberosLogin:
    """The credentials that a Krb5LoginModule names. The constructor raises `ConfigurationError`."""

    def __init__(self, module: LoginModule) -> None:
        self._module = module
        self._principal = module.options.get("principal", "*")
        self._keytab = module.options.get("keyTab") if module.enabled("useKeyTab") else None
        if not module.enabled("useKeyTab") and not module.enabled("useTicketCache"):
            raise ConfigurationError("the JAAS Krb5LoginModule needs useKeyTab=true or useTicketCache=true")
        if self._keytab:
            self._keytab = self._keytab.removeprefix("FILE:").removeprefix("file:")
            read_bytes(self._keytab, "keytab")

    def _acquire(self, usage: str, store: dict[Any, Any]) -> Any:
        name = None if self._principal == "*" else gssapi.Name(self._principal, gssapi.NameType.kerberos_principal)
        with _translated():
            return gssapi.Credentials(name=name, usage=usage, store=store or None, mechs=[gssapi.MechType.kerberos])

    def acceptor(self) -> Any:
        return self._acquire("accept", {"keytab": self._keytab} if self._keytab else {})

    def initiator(self) -> Any:
        if self._module.enabled("useKeyTab"):
            keytab = self._keytab or "/etc/krb5.keytab"
            return self._acquire("initiate", {"client_keytab": keytab, "ccache": f"MEMORY:{self._principal}:{keytab}"})
        cache = self._module.options.get("ticketCache")
        return self._acquire("initiate", {"ccache": cache} if cache else {})

    def ticket_seconds(self) -> float:
        """The remaining lifetime of the client's ticket."""
        with _translated():
            return float(self.initiator().lifetime or 0)


def _host_name(host: str) -> str:
    """Service principals usually contain host names, so an address is looked up."""
    try:
        ipaddress.ip_address(host)
        return socket.getnameinfo((host, 0), 0)[0]
    except (ValueError, OSError):
        return host


def _step(context: Any, token: bytes | None) -> bytes:
    context.__DEFER_STEP_ERRORS__ = False
    return context.step(token) or b""


class GssapiClient:
    """Authenticates to `service/host`, and requires the server to authenticate too."""

    def __init__(self, login: KerberosLogin, service: str, host: str) -> None:
        self._login, self._service, self._host = login, service, host
        self._context: Any = None
        self.complete = False

    def _initiate(self) -> bytes:
        """Try the host as given in the client's realm, as Java's bookie client does, and then its canonical name."""
        credentials = self._login.initiator()
        realm = str(credentials.name).rpartition("@")[2]
        kinds, flags = gssapi.NameType, gssapi.RequirementFlag

        def attempt(name: str, kind: Any) -> bytes:
            self._context = gssapi.SecurityContext(
                name=gssapi.Name(name, kind),
                creds=credentials,
                usage="initiate",
                mech=gssapi.MechType.kerberos,
                flags=flags.mutual_authentication | flags.out_of_sequence_detection | flags.integrity,
            )
            return _step(self._context, None)

        try:
            return attempt(f"{self._service}/{self._host.lower()}@{realm}", kinds.kerberos_principal)
        except gssapi.exceptions.GSSError:
            return attempt(f"{self._service}@{_host_name(self._host)}", kinds.hostbased_service)

    def step(self, token: bytes) -> bytes:
        with _translated():
            if self._context is None:
                with _CACHE_LOCK:
                    return self._initiate()
            if not self._context.complete:
                return _step(self._context, token)
            offer = self._context.unwrap(token).message
            if len(offer) != 4 or not offer[0] & NO_SECURITY_LAYER[0]:
                raise UnauthorizedError("the server requires a SASL security layer, which is not supported: use TLS")
            self.complete = True
            return bytes(self._context.wrap(NO_SECURITY_LAYER + bytes(self._context.initiator_name), False).message)


class GssapiServer:
    """Accepts the client's ticket, offers no security layer, and verifies the client's choice."""

    def __init__(self, login: KerberosLogin) -> None:
        self._login = login
        self._context: Any = None
        self._offered = False
        self.principal: str | None = None

    def step(self, token: bytes) -> bytes | None:
        with _translated():
            if self._context is None:
                if not token:
                    raise UnauthorizedError("Kerberos is required: use the same SASL mechanism on both sides")
                self._context = gssapi.SecurityContext(creds=self._login.acceptor(), usage="accept")
            if not self._context.complete:
                response = _step(self._context, token)
                if response or not self._context.complete:
                    return response
            if not self._offered:
                self._offered = True
                return bytes(self._context.wrap(NO_SECURITY_LAYER, False).message)
            choice, principal = self._context.unwrap(token).message, str(self._context.initiator_name)
        if len(choice) < 4 or choice[0] != NO_SECURITY_LAYER[0]:
            raise UnauthorizedError("SASL security layers are not supported: use TLS")
        if choice[4:] not in (b"", principal.encode()):
            raise UnauthorizedError(f"{principal!r} may not act as another user")
        self.principal = principal
        return None
