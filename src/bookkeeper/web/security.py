"""Builds every HTTP server from the `httpServer*` security settings: the API, the console and the metrics."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping

from ..config import ServerConfiguration
from ..errors import ConfigurationError
from ..runtime import Runtime
from ..security.access import issuers_path
from ..security.exposure import refuse_if_open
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
    *,
    name: str = "the HTTP API",
    host_setting: str = "httpServerHost",
) -> AdminServer:
    """A server that is to listen on `host`, which comes from `host_setting`. Raises `ConfigurationError`."""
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
    elif config.httpServerKeyStorePath and "httpServerTlsEnable" not in config.model_fields_set:
        raise ConfigurationError(
            "httpServerKeyStorePath is set, but HTTPS is off: set httpServerTlsEnable to true, or else to false"
        )
    refuse_if_open(
        name,
        host,
        is_protected=authenticator.needs_token or authenticator.needs_certificate,
        is_allowed=config.allowUnauthenticatedAccess,
        remedy=f"set httpServerReadOnlyTokenPath or httpServerAdminTokenPath, limit {host_setting} to 127.0.0.1",
    )
    if authenticator.needs_token and tls is None and not is_loopback(host):
        log.warning("%s on %s receives tokens unencrypted: set httpServerTlsEnable=true", name, host)
    names = [runtime.hostname(), host, config.advertisedAddress or "localhost"]
    names += config.httpServerAllowedHosts.split(",")
    return AdminServer(runtime, Routes(handlers, names, authenticator, public, loopback=is_loopback(host)), tls)


def metrics_server(
    runtime: Runtime,
    config: ServerConfiguration,
    host: str,
    handlers: Mapping[str, Handler],
    public: Collection[str] = PROBES,
    *,
    host_setting: str,
) -> AdminServer:
    """Like `secured_server`, for one that serves only metrics and probes. On loopback, it needs no credentials."""
    if is_loopback(host):
        return AdminServer(runtime, Routes(handlers))
    return secured_server(runtime, config, host, handlers, public, name="the metrics server", host_setting=host_setting)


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
