"""TLS, SASL and digest credentials for ZooKeeper (spec metadata §4.4).

Java's ZooKeeper client is configured by system properties. Those in BOOKIE_EXTRA_OPTS apply wherever the corresponding
setting is unset, so a bookie keeps its security when it replaces a Java bookie.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ....errors import ConfigurationError
from ....security import jaas
from ....security.sasl import ClientLogin, ClientMechanism
from ....security.secret_files import secret
from ....security.tls import TlsContext, TlsOptions

DIGEST_HOST = "zk-sasl-md5"
"""The name that every ZooKeeper server has in DIGEST-MD5."""

TLS_REFRESH_SECONDS = 0.01
"""Connections are rare, so each one checks for changed certificates."""

PROPERTIES = {
    "zkTls": "zookeeper.client.secure",
    "zkTlsKeyStore": "zookeeper.ssl.keyStore.location",
    "zkTlsKeyStorePasswordPath": "zookeeper.ssl.keyStore.passwordPath",
    "zkTlsTrustStore": "zookeeper.ssl.trustStore.location",
    "zkTlsTrustStorePasswordPath": "zookeeper.ssl.trustStore.passwordPath",
    "zkTlsHostnameVerification": "zookeeper.ssl.hostnameVerification",
    "zkSasl": "zookeeper.sasl.client",
    "zkSaslSection": "zookeeper.sasl.clientconfig",
    "zkSaslServiceName": "zookeeper.sasl.client.username",
}


class Credentials:
    """The TLS, SASL and digest credentials for each ZooKeeper connection. Raises `ConfigurationError`."""

    def __init__(self, conf: Mapping[str, Any], environ: Mapping[str, str]) -> None:
        properties = jaas.system_properties(environ)
        settings = {key: value for key, value in conf.items() if value not in (None, "")}
        if "zkTlsKeyStore" in settings or "zkTlsTrustStore" in settings:
            settings.setdefault("zkTls", True)
        values = {key: properties[name] for key, name in PROPERTIES.items() if properties.get(name)} | settings
        self.tls = TlsContext(_tls_options(values, properties), server=False) if _flag(values, "zkTls", False) else None

        self.auth: list[tuple[str, str]] = []
        """Scheme and credentials of each `auth` request."""
        if auth := _secret(values, "zkAuth", "zkAuthPath"):
            scheme, colon, credentials = auth.partition(":")
            if not (scheme and colon):
                raise ConfigurationError("zkAuth must be `scheme:credentials`, e.g. digest:user:password")
            self.auth.append((scheme, credentials))
        if acl_id := _secret(values, "zkAclId", "zkAclIdPath"):
            self.auth.append(("digest", f"{acl_id}:{acl_id}"))
        self.has_acl_id = bool(acl_id)

        service, _, self._host = properties.get("zookeeper.server.principal", "").partition("@")[0].partition("/")
        self._service = settings.get("zkSaslServiceName") or service or values.get("zkSaslServiceName", "zookeeper")
        self._section = values.get("zkSaslSection", "Client")
        self._jaas_file = jaas.find_file(values.get("saslJaasConfigFile"), environ)
        self._login: ClientLogin | None = None
        if _flag(values, "zkSasl", True):
            self._load_login(required="zkSasl" in settings or "zkSaslSection" in values)

    def _load_login(self, *, required: bool) -> None:
        module = jaas.load_section(self._jaas_file, self._section) if self._jaas_file else None
        if module is None and required:
            raise ConfigurationError(
                f"SASL for ZooKeeper needs the section {self._section} in "
                f"{self._jaas_file or 'a JAAS file: set saslJaasConfigFile'}"
            )
        if module is not None and (self._login is None or self._login.module != module):
            self._login = ClientLogin(module)

    def start_sasl(self, host: str) -> ClientMechanism | None:
        """Start a SASL exchange with the JAAS file's current content, or return None without SASL. Blocks."""
        if self._login is None:
            return None
        self._load_login(required=True)
        service = self._service if self._login.module.kerberos else "zookeeper"
        return self._login.start(service, self._host or host, digest_host=DIGEST_HOST)


def _flag(values: Mapping[str, Any], key: str, default: bool) -> bool:
    text = str(values.get(key, default)).strip().lower()
    if text not in ("true", "false"):
        raise ConfigurationError(f"{key} (-D{PROPERTIES[key]}) must be true or false, not {text!r}")
    return text == "true"


def _secret(values: Mapping[str, Any], key: str, path_key: str) -> str | None:
    found = secret(values.get(key), values.get(path_key))
    if found == "":
        raise ConfigurationError(f"{path_key}: the file {values[path_key]} is empty")
    return found


def _tls_options(values: Mapping[str, Any], properties: Mapping[str, str]) -> TlsOptions:
    return TlsOptions(
        key_store=values.get("zkTlsKeyStore"),
        key_store_password=properties.get("zookeeper.ssl.keyStore.password"),
        key_store_password_path=values.get("zkTlsKeyStorePasswordPath"),
        certificate=values.get("zkTlsCertificatePath"),
        trust_store=values.get("zkTlsTrustStore"),
        trust_store_password=properties.get("zookeeper.ssl.trustStore.password"),
        trust_store_password_path=values.get("zkTlsTrustStorePasswordPath"),
        protocols=properties.get("zookeeper.ssl.enabledProtocols", "").replace(",", " ").split(),
        ciphers=properties.get("zookeeper.ssl.ciphersuites", "").replace(",", " ").split(),
        verify_hostname=_flag(values, "zkTlsHostnameVerification", True),
        refresh_seconds=TLS_REFRESH_SECONDS,
    )
