"""Key stores and trust stores in PEM, PKCS12 and JKS format.

The format is detected from the content. Java does the same for JKS and PKCS12, so the configured type is often wrong.
"""

from __future__ import annotations

import os
import secrets
import ssl
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from typing import IO

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, PrivateFormat, pkcs12

from ..errors import ConfigurationError
from . import jks
from .secret_files import read_bytes

PEM_CERTIFICATE = b"-----BEGIN CERTIFICATE-----"


@dataclass(frozen=True)
class Identity:
    """A private key and its certificates, leaf first."""

    private_key: PrivateKeyTypes = field(repr=False)
    certificates: list[x509.Certificate]

    @property
    def key(self) -> bytes:
        """The key as unencrypted PEM."""
        return self.private_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, serialization.NoEncryption())

    @property
    def chain(self) -> bytes:
        """The certificates as PEM."""
        return as_pem(self.certificates)

    @property
    def expires(self) -> datetime:
        return self.certificates[0].not_valid_after_utc

    @property
    def chain_expires(self) -> datetime:
        return min(certificate.not_valid_after_utc for certificate in self.certificates)

    def issuer_expires(self, trusted: bytes) -> datetime | None:
        """Until when a trust store, given as PEM, has the CA of this chain. None if it has none."""
        issuers = {certificate.issuer for certificate in self.certificates}
        anchors = [each for each in _pem_certificates(trusted) if each.subject in issuers]
        return max((anchor.not_valid_after_utc for anchor in anchors), default=None)

    def install(self, context: ssl.SSLContext) -> None:
        """Load into a context. `ssl` reads keys only from files, so the key is encrypted with a one-time password."""
        password = secrets.token_hex(32).encode()
        encryption = serialization.BestAvailableEncryption(password)
        with _scratch_file() as (file, path):
            file.write(self.private_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, encryption) + self.chain)
            file.flush()
            context.load_cert_chain(path, password=password)


@contextmanager
def _scratch_file() -> Iterator[tuple[IO[bytes], str]]:
    """In memory where possible, because a container may have no writable temporary directory."""
    if hasattr(os, "memfd_create") and os.path.isdir("/proc/self/fd"):
        with open(os.memfd_create("tls"), "wb") as memory:
            yield memory, f"/proc/self/fd/{memory.fileno()}"
    else:
        with tempfile.NamedTemporaryFile(dir="/dev/shm" if os.access("/dev/shm", os.W_OK) else None) as file:
            yield file, file.name


def as_pem(certificates: Iterable[x509.Certificate]) -> bytes:
    return b"".join(certificate.public_bytes(Encoding.PEM) for certificate in certificates)


@contextmanager
def _parsing(path: str, what: str) -> Iterator[bytes]:
    try:
        yield read_bytes(path, what)
    except (ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion) as error:
        raise ConfigurationError(f"cannot load the {what} {path}: {error}") from None


def _pem_certificates(data: bytes) -> list[x509.Certificate]:
    return x509.load_pem_x509_certificates(data) if PEM_CERTIFICATE in data else []


def _pem_key(data: bytes, password: str | None) -> PrivateKeyTypes:
    if not password or b"ENCRYPTED" not in data:
        return serialization.load_pem_private_key(data, None)
    try:
        return serialization.load_pem_private_key(data, password.encode())
    except ValueError as error:
        # One wrong password in 256 decrypts to valid padding, and the library then blames the file's format.
        raise ValueError(
            f"the password is wrong, or the encrypted key is damaged or of an unsupported kind ({error})"
        ) from None


def _pkcs12(data: bytes, password: str | None) -> tuple[PrivateKeyTypes | None, list[x509.Certificate]]:
    if not data.startswith(b"\x30"):
        raise ValueError("it is not in PEM, PKCS12 or JKS format")
    try:
        key, leaf, others = pkcs12.load_key_and_certificates(data, password.encode() if password else None)
    except ValueError:
        raise ValueError("the password is wrong or missing, or the file is not a valid PKCS12 store") from None
    return key, [leaf, *others] if leaf else others


def _chain_of(certificates: list[x509.Certificate]) -> list[x509.Certificate]:
    """The first certificate and its issuers, in order. A PKCS12 store also holds unrelated, trusted ones."""
    chain = certificates[:1]
    while chain and chain[-1].issuer != chain[-1].subject:
        named = [each for each in certificates if each.subject == chain[-1].issuer and each not in chain]
        if not named:
            break
        chain.append(max(named, key=lambda each: (is_signed_by(chain[-1], each), each.not_valid_after_utc)))
    return chain


def is_signed_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def _key_entry(data: bytes, password: str | None) -> tuple[PrivateKeyTypes | None, list[x509.Certificate]]:
    if data.startswith(jks.MAGIC):
        for entry in jks.entries(data, password):
            if entry.protected_key is not None:
                key = serialization.load_der_private_key(jks.recover_key(entry.protected_key, password or ""), None)
                return key, [x509.load_der_x509_certificate(der) for der in entry.chain]
        return None, []
    if b"-----BEGIN " not in data:
        stored_key, certificates = _pkcs12(data, password)
        return stored_key, _chain_of(certificates)
    if b"PRIVATE KEY-----" not in data:
        return None, []
    return _pem_key(data, password), _pem_certificates(data)


def load_identity(path: str, password: str | None, certificate_path: str | None = None) -> Identity:
    """The first key of a store. `certificate_path` has the chain of a PEM key. Raises `ConfigurationError`."""
    with _parsing(path, "key store") as data:
        key, chain = _key_entry(data, password)
        if key is None:
            raise ValueError("it contains no private key")
        if certificate_path and (b"-----BEGIN " in data or not chain):
            with _parsing(certificate_path, "certificate file") as text:
                if not (separate := _pem_certificates(text)):
                    raise ValueError("it contains no PEM certificate")
            if not chain or separate[0].public_key() == key.public_key():  # else it belongs to the other key store
                chain = separate
        if not chain:
            raise ValueError("it contains no certificate: append the chain, or set the certificate path")
        if chain[0].public_key() != key.public_key():
            raise ValueError(f"the key does not match the first certificate of {certificate_path or path}")
    return Identity(key, chain)


def load_trusted(path: str, password: str | None) -> bytes:
    """The certificates of a trust store, as PEM. Raises `ConfigurationError`.

    A JKS key entry contributes only its leaf. PKCS12 entries cannot be told apart here, so all certificates count.
    """
    with _parsing(path, "trust store") as data:
        if data.startswith(jks.MAGIC):
            leaves = [der for entry in jks.entries(data, password) for der in entry.chain[:1]]
            found = [x509.load_der_x509_certificate(der) for der in leaves]
        elif b"-----BEGIN " in data:
            found = _pem_certificates(data)
        else:
            found = _pkcs12(data, password)[1]
        if not found:
            raise ValueError("it contains no certificate")
    return as_pem(found)
