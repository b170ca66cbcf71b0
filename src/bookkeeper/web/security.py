"""Builds an HTTP server from the `httpServer*` security settings, for the API and the console."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping

from ..config import ServerConfiguration
from ..errors import ConfigurationError
from ..runtime import Runtime
from ..security.access import issuers_path
from ..security.tls import TlsContext, TlsOptions
from ..types import is_loopback
from .auth import Authenticator
from .messages import Handler
from .routes import PROBES, Routes
from .server import AdminServer

log = logging.getLogger(__name__)


def secured_server(
    runtime: Runtime,
    config: ServerConfiguration,
    host: str,
    handlers: Mapping[str, Handler],
    public: Collection[str] = PROBES,
) -> AdminServer:
    """A server that is to listen on `host`. Raises `ConfigurationError`."""
    authenticator = Authenticator(runtime, config)
    tls = None
    if config.httpServerTlsEnable:
        if not config.httpServerKeyStorePath:
            raise ConfigurationError("httpServerTlsEnable=true needs httpServerKeyStorePath")
        if authenticator.needs_certificate and not config.httpServerTrustStorePath:
            raise ConfigurationError(
                "httpServerTlsEnable=true requires client certificates: set httpServerTrustStorePath, or set "
                "httpServerTlsClientAuthentication=false"
            )
        tls = tls_context(config, server=True)
    if not is_loopback(host) and not (authenticator.needs_token or authenticator.needs_certificate):
        log.warning(
            "the HTTP server on %s has no authentication, so anyone who can reach it has access to all ledgers: "
            "set httpServerAdminTokenPath, or listen on 127.0.0.1",
            host,
        )
    elif not is_loopback(host) and tls is None:
        log.warning("the HTTP server on %s receives tokens unencrypted: set httpServerTlsEnable=true", host)
    names = [runtime.hostname(), host, config.advertisedAddress or "localhost"]
    names += config.httpServerAllowedHosts.split(",")
    return AdminServer(runtime, Routes(handlers, names, authenticator, public, loopback=is_loopback(host)), tls)


def tls_context(config: ServerConfiguration, *, server: bool) -> TlsContext:
    """Client certificates are optional in the handshake, so that probes work. Raises `ConfigurationError`."""
    trust_password, trust_password_path = config.httpServerTrustStorePassword, config.httpServerTrustStorePasswordPath
    if not (trust_password or trust_password_path):  # as in Java
        trust_password, trust_password_path = config.httpServerKeyStorePassword, config.httpServerKeyStorePasswordPath
    options = TlsOptions(
        key_store=config.httpServerKeyStorePath,
        key_store_password=config.httpServerKeyStorePassword,
        key_store_password_path=config.httpServerKeyStorePasswordPath,
        certificate=config.httpServerCertificatePath,
        trust_store=config.httpServerTrustStorePath,
        trust_store_password=trust_password,
        trust_store_password_path=trust_password_path,
        protocols=tuple(config.tlsEnabledProtocols or ()),
        ciphers=tuple(config.tlsEnabledCipherSuites or ()),
        request_client_certificate=config.httpServerTlsClientAuthentication,
        refresh_seconds=config.tlsCertFilesRefreshDurationSeconds,
        profile_issuers=issuers_path(config.certsDir) if server else None,
    )
    try:
        return TlsContext(options, server=server)
    except ConfigurationError as error:
        raise ConfigurationError(f"HTTPS (httpServerKeyStorePath, httpServerTrustStorePath): {error}") from None
