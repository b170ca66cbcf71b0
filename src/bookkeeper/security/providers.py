"""Authentication providers for connections to bookies: the base classes, SASL and certificate roles.

A provider is created once per bookie or client, and its constructor may raise `ConfigurationError`. `start` and the
mechanism's `step` run on worker threads, so they may block. They reject a peer by raising `UnauthorizedError`, whose
message a bookie logs and sends to the client. This custom provider accepts certificates by name:

    class ByName(BookieAuthProvider):
        plugin_name = "by-name"

        def start(self, peer):
            for _, name in (peer.certificate or {}).get("subjectAltName", ()):
                if name.endswith(".example.com"):
                    return name
            raise UnauthorizedError("a certificate of example.com is required")

To exchange tokens, give both providers the same `plugin_name`, and return a `ServerMechanism` and a `ClientMechanism`
from their `start`. The client's `step` is first called with `b""`.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import threading
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from ..config import ClientConfiguration, ServerConfiguration
from ..errors import ConfigurationError, UnauthorizedError
from ..runtime import Runtime
from . import jaas
from .sasl import ClientLogin, ClientMechanism, ServerLogin, ServerMechanism
from .tls import file_version

log = logging.getLogger(__name__)

SERVICE = "bookkeeper"
"""The default Kerberos service, and DIGEST-MD5's protocol, server name and realm."""
RENEWAL_RETRY_SECONDS = 60.0

T = TypeVar("T")


@dataclass(frozen=True)
class Peer:
    """The other end of a connection."""

    host: str
    encrypted: bool
    certificate: Mapping[str, Any] | None
    """Its verified certificate, in the form of `ssl.SSLSocket.getpeercert`."""


class BookieAuthProvider(ABC):
    """Base class for `bookieAuthProviderFactoryClass`."""

    plugin_name: str
    """Must equal that of the client's provider."""

    def __init__(self, config: ServerConfiguration) -> None:
        self.config = config

    @abstractmethod
    def start(self, peer: Peer) -> ServerMechanism | str:
        """Return a mechanism to exchange tokens, or a principal to accept the client without any."""


class ClientAuthProvider(ABC):
    """Base class for `clientAuthProviderFactoryClass`."""

    plugin_name: str

    def __init__(self, config: ClientConfiguration) -> None:
        self.config = config

    @abstractmethod
    def start(self, peer: Peer) -> ClientMechanism:
        """Return the mechanism for a new connection."""


def role_of(certificate: Mapping[str, Any]) -> str | None:
    """The first role in the subject's first OU, as in `0:role1,role2;1:cluster` (spec wire-protocol §7.6)."""
    units = (value for name in certificate["subject"] for key, value in name if key == "organizationalUnitName")
    matches = (re.fullmatch(r"([0-9]+):(.*)", part) for part in next(units, "").split(";"))
    fields = {match[1]: match[2] for match in matches if match}
    return fields.get("0", "").split(",")[0].strip() or None


class RoleProvider(BookieAuthProvider):
    """Java's BookieAuthZFactory."""

    plugin_name = "BookieAuthZFactory"

    def __init__(self, config: ServerConfiguration) -> None:
        super().__init__(config)
        for key in ("tlsProviderFactoryClass", "tlsClientAuthentication", "authorizedRoles"):
            if not getattr(config, key):
                raise ConfigurationError(f"BookieAuthZFactory checks roles in client certificates: set {key}")

    def start(self, peer: Peer) -> str:
        if not peer.certificate:
            raise UnauthorizedError("TLS with a client certificate is required")
        role = role_of(peer.certificate)
        if role is None:
            raise UnauthorizedError("the client certificate has no role: its subject needs OU=0:ROLE")
        if role not in (self.config.authorizedRoles or ()):
            raise UnauthorizedError(f"the client certificate's role {role!r} is not in authorizedRoles")
        return role


class _JaasLogin(Generic[T]):
    """The login from the first of some sections that exists. It is read again when the file changes."""

    def __init__(self, setting: str | None, sections: Sequence[str], build: Callable[[jaas.LoginModule], T]) -> None:
        path = jaas.find_file(setting, os.environ)
        if path is None:
            raise ConfigurationError(
                f"SASL needs a JAAS file: set saslJaasConfigFile, or -D{jaas.FILE_PROPERTY} in BOOKIE_EXTRA_OPTS"
            )
        self._path, self._sections, self._build = path, sections, build
        self._lock = threading.Lock()
        self._version = self._reported = file_version(path)
        self._login = self._load()

    def _load(self) -> T:
        for section in self._sections:
            if module := jaas.load_section(self._path, section):
                return self._build(module)
        raise ConfigurationError(f"the JAAS file {self._path} has no section {' or '.join(self._sections)}")

    def current(self) -> T:
        with self._lock:
            if (version := file_version(self._path)) != self._version:
                try:
                    self._login, self._version = self._load(), version
                except ConfigurationError as error:  # may be transient, so the next connection tries again
                    if version != self._reported:
                        log.warning("keeping the previous SASL credentials: %s", error)
                self._reported = version
            return self._login


@dataclass
class _AllowedIds:
    mechanism: ServerMechanism
    allowed: re.Pattern[str]
    principal: str | None = None

    def step(self, token: bytes) -> bytes | None:
        response = self.mechanism.step(token)
        principal = self.mechanism.principal
        if principal is not None and not self.allowed.fullmatch(principal):
            raise UnauthorizedError(f"{principal!r} does not match the bookie's saslJaasClientAllowedIds")
        self.principal = principal
        return response


class SaslBookieProvider(BookieAuthProvider):
    """Java's SASLBookieAuthProviderFactory."""

    plugin_name = "sasl"

    def __init__(self, config: ServerConfiguration) -> None:
        super().__init__(config)
        try:
            self._allowed = re.compile(config.saslJaasClientAllowedIds, re.ASCII)
        except (re.error, ValueError) as error:
            raise ConfigurationError(f"saslJaasClientAllowedIds is not a regular expression: {error}") from None
        self._login = _JaasLogin(config.saslJaasConfigFile, [config.saslJaasBookieSectionName], ServerLogin)

    def start(self, peer: Peer) -> ServerMechanism:  # noqa: ARG002
        return _AllowedIds(self._login.current().start(SERVICE, SERVICE), self._allowed)


class SaslClientProvider(ClientAuthProvider):
    """Java's SASLClientProviderFactory."""

    plugin_name = "sasl"

    def __init__(self, config: ClientConfiguration) -> None:
        super().__init__(config)
        system = [config.saslJaasAuditorSectionName] if config.clientRole == "system" else []
        self._login = _JaasLogin(config.saslJaasConfigFile, [*system, config.saslJaasClientSectionName], ClientLogin)
        self._service = config.saslServiceName or jaas.settings_in(os.environ).get("saslServiceName", SERVICE)

    def start(self, peer: Peer) -> ClientMechanism:
        login = self._login.current()
        return login.start(self._service if login.kerberos else SERVICE, peer.host, digest_host=SERVICE)

    async def renew_tickets(self, runtime: Runtime, run: Callable[[Callable[[], float]], Awaitable[float]]) -> None:
        """Renew a ticket cache at half of its remaining lifetime. Logins from keytabs renew themselves."""
        while (login := self._login.current()).kerberos and not login.module.enabled("useKeyTab"):
            cache = login.module.options.get("ticketCache")
            try:
                await asyncio.sleep(max(1.0, await run(login.kerberos.ticket_seconds) / 2))
                await runtime.run_program(["kinit", "-R", *(["-c", cache] if cache else [])], timeout=60)
            except (UnauthorizedError, OSError) as error:
                log.warning("cannot renew the Kerberos ticket: %s; run kinit, or use a keytab", error)
                await asyncio.sleep(RENEWAL_RETRY_SECONDS)
