"""A certificate authority for local clusters, tests and benchmarks. Its key exists only in memory."""

from __future__ import annotations

import ipaddress
import os
import secrets
import tempfile
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from .stores import Identity

LOOPBACK = ("localhost", "127.0.0.1", "::1")
DEFAULT_DAYS = 3650


class Authority:
    """A new self-signed CA. `certificate` is its PEM certificate."""

    def __init__(self, name: str = "BookKeeper local CA") -> None:
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"{name} {secrets.token_hex(4)}")])
        builder = self._builder(self._name, self._key, DEFAULT_DAYS, ca=True)
        self.certificate = builder.sign(self._key, hashes.SHA256()).public_bytes(Encoding.PEM)

    def issue(
        self, name: str, *, hosts: Sequence[str] = LOOPBACK, role: str | None = None, days: float = DEFAULT_DAYS
    ) -> Identity:
        """A key and certificate for use as server and client, which expires `days` from now."""
        key = ec.generate_private_key(ec.SECP256R1())
        units = [x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, f"0:{role}")] if role else []
        builder = self._builder(x509.Name([*units, x509.NameAttribute(NameOID.COMMON_NAME, name)]), key, days, ca=False)
        usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
        builder = builder.add_extension(usage, critical=False)
        if hosts:
            builder = builder.add_extension(x509.SubjectAlternativeName(map(_general_name, hosts)), critical=False)
        return Identity(key, [builder.sign(self._key, hashes.SHA256())])

    def _builder(
        self, subject: x509.Name, key: ec.EllipticCurvePrivateKey, days: float, *, ca: bool
    ) -> x509.CertificateBuilder:
        now = datetime.now(UTC)
        unused = "content_commitment key_encipherment data_encipherment key_agreement encipher_only decipher_only"
        usage = x509.KeyUsage(True, key_cert_sign=ca, crl_sign=ca, **dict.fromkeys(unused.split(), False))
        return (
            x509.CertificateBuilder()
            .issuer_name(self._name)
            .subject_name(subject)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now + timedelta(days=min(days, 0) - 1))
            .not_valid_after(now + timedelta(days=days))
            .add_extension(x509.BasicConstraints(ca=ca, path_length=None), critical=True)
            .add_extension(usage, critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
        )


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def write_private(path: Path, data: bytes) -> str:
    """Atomically write a file that only its owner can read; return its path."""
    with tempfile.NamedTemporaryFile(dir=path.parent, delete=False) as file:
        file.write(data)
    os.replace(file.name, path)
    return str(path)


def pem_settings(directory: Path, name: str) -> dict[str, str]:
    """Mutual TLS with NAME.key, NAME.pem and ca.pem in a directory, for a bookie or client of ours or Java's."""
    return {
        "tlsProviderFactoryClass": "org.apache.bookkeeper.tls.TLSContextFactory",
        "tlsClientAuthentication": "true",
        "tlsKeyStoreType": "PEM",
        "tlsKeyStore": str(directory / f"{name}.key"),
        "tlsCertificatePath": str(directory / f"{name}.pem"),
        "tlsTrustStoreType": "PEM",
        "tlsTrustStore": str(directory / "ca.pem"),
    }


def generate(directory: Path, names: Sequence[str], hosts: Sequence[str] = LOOPBACK) -> None:
    """Write the files of `pem_settings` for each name, unless an earlier call completed."""
    files = ["ca.pem", *(f"{name}.{suffix}" for name in names for suffix in ("key", "pem"))]
    if all((directory / file).exists() for file in files):
        return
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    (directory / "ca.pem").unlink(missing_ok=True)
    authority = Authority()
    for name in names:
        identity = authority.issue(name, hosts=hosts, role=name)
        write_private(directory / f"{name}.key", identity.key)
        write_private(directory / f"{name}.pem", identity.chain)
    write_private(directory / "ca.pem", authority.certificate)
