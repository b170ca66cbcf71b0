"""Expands `certsDir` and `profileFile` into the TLS settings that they stand for. No I/O.

A certificate directory has the file names of a Kubernetes TLS secret. A profile is a settings file that ends with a key
and its certificates as PEM, so it is its own key store and trust store, and only its path is ever passed on.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import PurePath
from typing import Any, NamedTuple, Self

TLS_FACTORY = "org.apache.bookkeeper.tls.TLSContextFactory"

PROFILE_HEADER = "# BookKeeper profile, format 1"
"""The comment that marks a settings file as a profile."""


class TlsFiles(NamedTuple):
    """The paths of a process's PEM files."""

    ca: str
    certificate: str
    key: str

    @classmethod
    def in_directory(cls, directory: str | PurePath) -> Self:
        return cls(*(str(PurePath(directory, name)) for name in ("ca.crt", "tls.crt", "tls.key")))


def implied_settings(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the defaults that follow from `profileFile` or else `certsDir`, for servers and clients."""
    profile, directory = given.get("profileFile"), given.get("certsDir")
    if profile and isinstance(profile, str):
        ca = certificate = key = profile
    elif directory and isinstance(directory, str):
        ca, certificate, key = TlsFiles.in_directory(directory)
    else:
        return {}
    implied = {
        "tlsProviderFactoryClass": TLS_FACTORY,
        "tlsRequired": True,
        "tlsClientAuthentication": True,
        "tlsKeyStoreType": "PEM",
        "tlsKeyStore": key,
        "tlsCertificatePath": certificate,
        "tlsTrustStoreType": "PEM",
        "tlsTrustStore": ca,
        "tlsCertFilesRefreshDurationSeconds": 1,
        "prometheusStatsHttpAddress": "127.0.0.1",
    }
    https = {"httpServerTrustStorePath": ca, "httpServerCertificatePath": certificate, "httpServerKeyStorePath": key}
    for switch, files in {
        "etcdTls": {"etcdCaFile": ca, "etcdCertFile": certificate, "etcdKeyFile": key},
        "zkTls": {"zkTlsTrustStore": ca, "zkTlsCertificatePath": certificate, "zkTlsKeyStore": key},
        "httpServerTlsEnable": https,
    }.items():
        if str(given.get(switch)).lower() not in ("false", "no", "off", "0", "f", "n"):
            implied |= {switch: True, **files}
    return implied
