"""Creates CAs and certificates, and the TLS files of local clusters, tests and benchmarks."""

from __future__ import annotations

import ipaddress
import secrets
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes, PrivateKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from .secret_files import write_secret
from .stores import Identity

LOOPBACK = ("localhost", "127.0.0.1", "::1")
DEFAULT_DAYS = 3650


class Authority:
    """A new self-signed CA whose key exists only in memory. `certificate` is its PEM certificate."""

    def __init__(self, name: str = "BookKeeper local CA") -> None:
        self._identity = new_ca(name, DEFAULT_DAYS)
        self.certificate = self._identity.chain

    def issue(
        self, name: str, *, hosts: Sequence[str] = LOOPBACK, role: str | None = None, days: float = DEFAULT_DAYS
    ) -> Identity:
        """A key and certificate for use as server and client, which expires `days` from now."""
        return issue(self._identity, name, hosts=hosts, role=role, days=days)


def new_ca(name: str, days: float) -> Identity:
    """Create a self-signed CA. A random suffix makes its name unique."""
    return self_signed_ca(f"{name} {secrets.token_hex(4)}", ec.generate_private_key(ec.SECP256R1()), days)


def self_signed_ca(name: str, key: ec.EllipticCurvePrivateKey, days: float) -> Identity:
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    return Identity(key, [_sign(_builder(subject, key.public_key(), days, ca=True), subject, key)])


def certify_ca(ca: Identity, other: x509.Certificate, days: float) -> x509.Certificate:
    """Cross-sign the name and key of another CA."""
    return _sign(_builder(other.subject, other.public_key(), days, ca=True), ca.certificates[0].subject, ca.private_key)


def issue(
    ca: Identity,
    name: str,
    *,
    hosts: Sequence[str],
    role: str | None,
    days: float,
    server: bool = True,
    attributes: Sequence[x509.NameAttribute[str]] = (),
) -> Identity:
    """Create a key and a certificate for a client, which with `server` can also serve."""
    key = ec.generate_private_key(ec.SECP256R1())
    units = [x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, f"0:{role}")] if role else []
    subject = x509.Name([*units, *attributes, x509.NameAttribute(NameOID.COMMON_NAME, name)])
    usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH] * server + [ExtendedKeyUsageOID.CLIENT_AUTH])
    builder = _builder(subject, key.public_key(), days, ca=False).add_extension(usage, critical=False)
    if hosts:
        builder = builder.add_extension(x509.SubjectAlternativeName(map(_general_name, hosts)), critical=False)
    return Identity(key, [_sign(builder, ca.certificates[0].subject, ca.private_key)])


def _builder(subject: x509.Name, key: CertificatePublicKeyTypes, days: float, *, ca: bool) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    unused = "content_commitment key_encipherment data_encipherment key_agreement encipher_only decipher_only"
    usage = x509.KeyUsage(True, key_cert_sign=ca, crl_sign=ca, **dict.fromkeys(unused.split(), False))
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now + timedelta(days=min(days, 0) - 1))
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.BasicConstraints(ca=ca, path_length=None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _sign(builder: x509.CertificateBuilder, issuer: x509.Name, key: PrivateKeyTypes) -> x509.Certificate:
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    identifier = x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key())
    return builder.issuer_name(issuer).add_extension(identifier, critical=False).sign(key, hashes.SHA256())


def names_host(certificate: x509.Certificate, host: str) -> bool:
    """Return whether a host name or IP address is among the certificate's subject alternative names."""
    lists = (each.value for each in certificate.extensions if isinstance(each.value, x509.SubjectAlternativeName))
    return any(_general_name(host.strip("[]")) in list(names) for names in lists)


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def write_private(path: Path, data: bytes) -> str:
    """Atomically write a file that only its owner can read; return its path."""
    write_secret(path, data)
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
