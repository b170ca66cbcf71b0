"""The certificate authority of a cluster whose nodes issue their own certificates. Its key is only in the join files.

A CA certifies its successor's key with a *bridge*, which certificates of the successor carry in their chain. So whoever
trusts only the old CA, such as a running etcd or a Kafka client, accepts them, and machines can switch in any order.
Nothing leads the other way: a process that trusts only the new CA refuses all that the old key has signed.
"""

from __future__ import annotations

import hmac
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from ..errors import ConfigurationError
from ..tls_files import TlsFiles
from .access import ISSUER_PREFIX, Holder
from .certificates import LOOPBACK, certify_ca, issue, new_ca, self_signed_ca
from .secret_files import write_secret
from .stores import Identity, is_signed_by

CA_DAYS = 30 * 365
NODE_DAYS = 90

NODE_NAME = "bookkeeper-node"
"""The common name of every node's certificate, and of no client's. etcd's peer port accepts only this name."""

MAX_BRIDGES = 4
"""The number of replacements that a Kafka profile survives. Java limits the length of a chain."""


def fingerprint(certificate: x509.Certificate) -> str:
    return certificate.fingerprint(hashes.SHA256()).hex()[:32]


def _attribute(name: x509.Name, oid: x509.ObjectIdentifier = NameOID.COMMON_NAME) -> str:
    return "".join(str(each.value) for each in name.get_attributes_for_oid(oid))


def profile_issuers(path: str | Path, trusted: bytes) -> list[x509.Certificate]:
    """Return the issuers in a file that belong to the CAs in `trusted`, so that an issuer is dropped with its CA."""
    with suppress(OSError, ValueError, x509.InvalidVersion):
        issuers = x509.load_pem_x509_certificates(Path(path).read_bytes())
        names = {ISSUER_PREFIX + fingerprint(each) for each in x509.load_pem_x509_certificates(trusted)}
        return [each for each in issuers if _attribute(each.subject) in names]
    return []


def own_holder(identity: Identity) -> Holder | None:
    """Return what servers will read from a certificate, or None unless it belongs to a revocable profile."""
    leaf = identity.certificates[0]
    if not (issuer := _attribute(leaf.issuer)).startswith(ISSUER_PREFIX):
        return None
    return Holder(
        _attribute(leaf.subject).removeprefix("client "),
        _attribute(leaf.subject, NameOID.TITLE),
        int(_attribute(leaf.subject, NameOID.SERIAL_NUMBER)),
        int(identity.expires.timestamp()) * 1000,
        issuer.removeprefix(ISSUER_PREFIX),
    )


@dataclass(frozen=True)
class ClusterCa:
    """Issues the certificates of a cluster's nodes and native clients."""

    _identity: Identity
    """The key, its self-signed certificate, and the bridges from the newest to the oldest."""

    @classmethod
    def create(cls) -> ClusterCa:
        return cls(new_ca("BookKeeper cluster CA", CA_DAYS))

    def successor(self) -> ClusterCa:
        """Create a CA with a new key, whose certificates are also valid for those who trust this CA."""
        new = ClusterCa.create()
        bridges = [certify_ca(self._identity, new.certificate, CA_DAYS), *self._bridges][:MAX_BRIDGES]
        return ClusterCa(Identity(new._identity.private_key, [new.certificate, *bridges]))

    def encode(self) -> str:
        """Return the key and the certificates as PEM. The result is a secret."""
        return (self._identity.key + self._identity.chain).decode()

    @classmethod
    def decode(cls, text: str, source: str) -> ClusterCa:
        """Parse the result of `encode`, which was read from `source`. Raises `ConfigurationError`."""
        try:
            key = serialization.load_pem_private_key(text.encode(), None)
            certificates = x509.load_pem_x509_certificates(text.encode())
            own = certificates[0]
            if is_signed_by(own, own) and all(each.public_key() == key.public_key() for each in certificates[:2]):
                return cls(Identity(key, certificates))
        except (ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion):
            pass
        raise ConfigurationError(f"the CA in {source} is damaged: copy the file again")

    @property
    def certificate(self) -> x509.Certificate:
        return self._identity.certificates[0]

    @property
    def pem(self) -> bytes:
        """The certificate that clients trust."""
        return self.certificate.public_bytes(serialization.Encoding.PEM)

    @property
    def fingerprint(self) -> str:
        return fingerprint(self.certificate)

    @property
    def _bridges(self) -> list[x509.Certificate]:
        return self._identity.certificates[1:]

    @property
    def has_predecessor(self) -> bool:
        return bool(self._bridges)

    def descends_from(self, other: x509.Certificate) -> bool:
        """Return whether this CA has replaced the CA with that certificate, up to `MAX_BRIDGES` replacements ago."""
        return any(is_signed_by(bridge, other) for bridge in self._bridges)

    def succeeds(self, other: x509.Certificate) -> bool:
        """Return whether this CA is a direct successor of the CA with that certificate."""
        return self.has_predecessor and is_signed_by(self._bridges[0], other)

    def issue_node(self, address: str, days: float = NODE_DAYS, names: Iterable[str] = ()) -> Identity:
        """Issue a certificate for all servers and clients of the machine at `address`, which has further `names`."""
        hosts = list(dict.fromkeys([address.strip("[]"), *names, *LOOPBACK]))
        leaf = issue(self._identity, NODE_NAME, hosts=hosts, role="node", days=days)
        return Identity(leaf.private_key, [*leaf.certificates, *self._bridges])

    def issue_client(self, name: str, days: float = CA_DAYS) -> Identity:
        """Issue a certificate that is valid for no server and no etcd peer.

        It has only the newest bridge: a profile is also a trust store, in which the others would vouch for old keys.
        """
        leaf = issue(self._identity, f"client {name}", hosts=(), role="client", days=days, server=False)
        return Identity(leaf.private_key, [*leaf.certificates, *self._bridges[:1]])

    def profile_issuer(self) -> Identity:
        """Return the issuer of revocable profiles. No chain leads from it to this CA.

        Its key is derived from the CA's, so every join file yields the same one.
        """
        key = self._identity.private_key
        assert isinstance(key, ec.EllipticCurvePrivateKey)
        digest = hmac.digest(key.private_numbers().private_value.to_bytes(32), b"profile issuer", "sha256")
        derived = ec.derive_private_key(int.from_bytes(digest) // 2 + 1, ec.SECP256R1())  # below the curve's order
        return self_signed_ca(ISSUER_PREFIX + self.fingerprint, derived, CA_DAYS)

    def issue_profile(self, name: str, role: str, issued_ms: int, days: float = CA_DAYS) -> Identity:
        """Issue the certificate of a revocable profile."""
        more = [x509.NameAttribute(NameOID.TITLE, str(role)), x509.NameAttribute(NameOID.SERIAL_NUMBER, str(issued_ms))]
        issuer = self.profile_issuer()
        return issue(issuer, f"client {name}", hosts=(), role="client", days=days, server=False, attributes=more)

    @contextmanager
    def client_settings(self) -> Iterator[dict[str, str]]:
        """Yield the settings with which a command that has only this CA connects. Raises `OSError`."""
        identity = self.issue_client("command", NODE_DAYS)
        with tempfile.TemporaryDirectory(prefix="bookkeeper-") as directory:
            files = TlsFiles.in_directory(directory)
            for path, data in ((files.ca, self.pem), (files.certificate, identity.chain), (files.key, identity.key)):
                write_secret(Path(path), data)
            yield {"certsDir": directory}
