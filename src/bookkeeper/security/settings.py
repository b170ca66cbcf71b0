"""The TLS context and the authentication provider that a bookie's or a client's settings ask for."""

from __future__ import annotations

import importlib
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, cast

from ..config import ClientConfiguration, ServerConfiguration, StoreSettings
from ..errors import ConfigurationError
from ..tls_files import TLS_FACTORY
from .access import issuers_path
from .providers import BookieAuthProvider, ClientAuthProvider, RoleProvider, SaslBookieProvider, SaslClientProvider
from .tls import TlsContext, TlsOptions

BOOKIE_PROVIDERS = {
    "org.apache.bookkeeper.sasl.SASLBookieAuthProviderFactory": SaslBookieProvider,
    "org.apache.bookkeeper.tls.BookieAuthZFactory": RoleProvider,
}
CLIENT_PROVIDERS = {"org.apache.bookkeeper.sasl.SASLClientProviderFactory": SaslClientProvider}

_NEED_TLS = ("tlsKeyStore", "tlsTrustStore", "tlsClientAuthentication", "clientKeyStore", "clientTrustStore")


class BookieSecurity:
    """What a bookie demands of its clients. The constructor reads the files, and raises `ConfigurationError`."""

    def __init__(self, config: ServerConfiguration) -> None:
        self.tls: TlsContext | None = None
        if options := _tls_options(config):
            _require(options.key_store, "tlsProviderFactoryClass", "tlsKeyStore")
            if config.tlsClientAuthentication:
                _require(options.trust_store, "tlsClientAuthentication", "tlsTrustStore")
                options = replace(
                    options, require_client_certificate=True, profile_issuers=issuers_path(config.certsDir)
                )
            else:
                options = replace(options, trust_store=None)
            self.tls = TlsContext(options, server=True)
        self.tls_required = self.tls is not None if config.tlsRequired is None else config.tlsRequired
        if self.tls_required:
            _require(self.tls, "tlsRequired", f"tlsProviderFactoryClass={TLS_FACTORY}")
        self.provider: BookieAuthProvider | None = _provider(
            config, "bookieAuthProviderFactoryClass", BOOKIE_PROVIDERS, BookieAuthProvider
        )
        sasl = type(self.provider) is SaslBookieProvider
        if config.authorizedRoles:
            _require(self.provider and not sasl, "authorizedRoles", "bookieAuthProviderFactoryClass=BookieAuthZFactory")
        requires_certificate = self.tls_required and config.tlsClientAuthentication
        self.authenticates = requires_certificate or self.provider is not None
        """Whether every client must present credentials."""


class ClientSecurity:
    """What a client uses on each connection. The constructor reads the files, and raises `ConfigurationError`."""

    def __init__(self, config: ClientConfiguration) -> None:
        self.tls: TlsContext | None = None
        if options := _tls_options(config):
            key_store = config.clientKeyStore or options.key_store
            if config.tlsClientAuthentication:
                _require(key_store, "tlsClientAuthentication", "tlsKeyStore")
            options = replace(
                options,
                key_store=key_store if config.tlsClientAuthentication else None,
                key_store_password_path=config.clientKeyStorePasswordPath or options.key_store_password_path,
                trust_store=config.clientTrustStore or options.trust_store,
                trust_store_password_path=config.clientTrustStorePasswordPath or options.trust_store_password_path,
                verify_hostname=config.tlsHostnameVerificationEnabled,
            )
            self.tls = TlsContext(options, server=False)
        self.provider: ClientAuthProvider | None = _provider(
            config, "clientAuthProviderFactoryClass", CLIENT_PROVIDERS, ClientAuthProvider
        )


def _require(present: object, setting: str, needed: str) -> None:
    if not present:
        raise ConfigurationError(f"{setting} is set, so you must also set {needed}")


def _names(java_class: str) -> tuple[str, str]:
    return java_class, java_class.rpartition(".")[2]


def _tls_options(config: StoreSettings) -> TlsOptions | None:
    factory = config.tlsProviderFactoryClass
    if not factory:
        for key in _NEED_TLS:
            if getattr(config, key, None):
                raise ConfigurationError(
                    f"{key} is set, but TLS is off: set tlsProviderFactoryClass={TLS_FACTORY}, or remove {key}"
                )
        return None
    if factory not in _names(TLS_FACTORY):
        raise ConfigurationError(f"tlsProviderFactoryClass={factory} is not supported: use {TLS_FACTORY}")
    for key, kind in (("tlsKeyStoreType", config.tlsKeyStoreType), ("tlsTrustStoreType", config.tlsTrustStoreType)):
        if kind.upper() not in ("JKS", "PKCS12", "PEM"):
            raise ConfigurationError(f"{key}={kind} is not supported: use JKS, PKCS12 or PEM")
    return TlsOptions(
        key_store=config.tlsKeyStore,
        key_store_password_path=config.tlsKeyStorePasswordPath,
        certificate=config.tlsCertificatePath,
        trust_store=config.tlsTrustStore,
        trust_store_password_path=config.tlsTrustStorePasswordPath,
        protocols=config.tlsEnabledProtocols or (),
        ciphers=config.tlsEnabledCipherSuites or (),
        refresh_seconds=config.tlsCertFilesRefreshDurationSeconds,
    )


def _provider(config: StoreSettings, key: str, built_in: Mapping[str, type], base: type) -> Any:
    name = getattr(config, key)
    if not name:
        return None
    for java_class, provider in built_in.items():
        if name in _names(java_class):
            return provider(config)
    module, _, attribute = name.partition(":")
    if not module or not attribute:
        raise ConfigurationError(f"{key}={name} is not supported: use {', '.join(built_in)} or module:Class")
    try:
        found = getattr(importlib.import_module(module), attribute)
        if isinstance(found, type) and issubclass(found, base) and hasattr(found, "plugin_name"):
            return cast(Any, found)(config)
    except (ImportError, AttributeError, TypeError) as error:
        raise ConfigurationError(f"{key}={name}: {error}") from error
    raise ConfigurationError(f"{key}={name} must be a subclass of {base.__name__} with a plugin_name")
