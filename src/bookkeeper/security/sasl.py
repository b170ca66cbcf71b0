"""SASL logins from JAAS modules. As in Java, Krb5LoginModule selects GSSAPI, and any other module DIGEST-MD5."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from ..errors import ConfigurationError, UnauthorizedError
from .digest_md5 import DigestClient, DigestServer
from .jaas import LoginModule

if TYPE_CHECKING:
    from .kerberos import KerberosLogin


class ClientMechanism(Protocol):
    """The client's side of one exchange."""

    complete: bool

    def step(self, token: bytes) -> bytes:
        """The token to send, given the server's, which is empty at first. Raises `UnauthorizedError`."""


class ServerMechanism(Protocol):
    """The server's side of one exchange. Setting `principal` accepts the client."""

    principal: str | None

    def step(self, token: bytes) -> bytes | None:
        """The token to send, if any, given the client's. Raises `UnauthorizedError`."""


def _kerberos(module: LoginModule) -> KerberosLogin | None:
    if not module.kerberos:
        return None
    from .kerberos import KerberosLogin

    return KerberosLogin(module)


class ClientLogin:
    """A client's credentials. The constructor raises `ConfigurationError`."""

    def __init__(self, module: LoginModule) -> None:
        self.module = module
        self.kerberos = _kerberos(module)
        if self.kerberos is None and not {"username", "password"} <= module.options.keys():
            raise ConfigurationError("the client's JAAS section needs username and password, or a Krb5LoginModule")

    def start(self, service: str, host: str, *, digest_host: str) -> ClientMechanism:
        """Begin an exchange. For DIGEST-MD5, servers use the fixed name `digest_host`."""
        if self.kerberos is None:
            return DigestClient(self.module.options["username"], self.module.options["password"], service, digest_host)
        from .kerberos import GssapiClient

        return GssapiClient(self.kerberos, service, host)


class ServerLogin:
    """A server's keytab or users. The constructor raises `ConfigurationError`."""

    def __init__(self, module: LoginModule) -> None:
        self._kerberos = _kerberos(module)
        self._passwords = {key[5:]: value for key, value in module.options.items() if key.startswith("user_")}
        if self._kerberos is not None:
            try:
                self._kerberos.acceptor()
            except UnauthorizedError as error:
                raise ConfigurationError(f"check principal and keyTab in the JAAS file: {error}") from None
        elif not self._passwords:
            raise ConfigurationError('the server\'s JAAS section needs user_NAME="password", or a Krb5LoginModule')

    def start(self, service: str, digest_host: str) -> ServerMechanism:
        if self._kerberos is None:
            return DigestServer(self._passwords, service, digest_host)
        from .kerberos import GssapiServer

        return GssapiServer(self._kerberos)
