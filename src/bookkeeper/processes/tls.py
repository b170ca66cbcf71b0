"""Mutual TLS for `localbookie --tls`. The certificates are in DIR/tls, and the cluster keeps them across restarts."""

from __future__ import annotations

from pathlib import Path

from ..errors import ConfigurationError
from ..properties import escape

CLIENT_CONF = "client.conf"


def enabled(directory: Path) -> bool:
    return (directory / "tls" / "bookie.key").exists()


def bookie_settings(directory: Path) -> dict[str, str]:
    """Generate a local cluster's certificates if they are missing, and return its bookies' TLS settings."""
    from ..security.certificates import generate, pem_settings

    certificates = directory.absolute() / "tls"
    try:
        generate(certificates, ["bookie", "client"])
    except OSError as error:
        raise ConfigurationError(f"cannot write certificates to {certificates}: {error.strerror}") from None
    return {**pem_settings(certificates, "bookie"), "tlsRequired": "true"}


def write_client_settings(directory: Path, uri: str) -> str:
    """Write the settings file for clients of the local cluster, and return its TLS lines."""
    from ..security.certificates import pem_settings

    lines = "\n".join(f"{key}={escape(value)}" for key, value in pem_settings(directory / "tls", "client").items())
    (directory / CLIENT_CONF).write_text(f"metadataServiceUri={escape(uri)}\n{lines}\n")
    return lines
