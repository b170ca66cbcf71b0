"""Certificates for tests, generated on demand."""

import subprocess
from dataclasses import dataclass
from pathlib import Path

from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, pkcs12

from bookkeeper.security.certificates import LOOPBACK, Authority, pem_settings, write_private
from tests.support.programs import require

PASSWORD = "store-s3cret"


@dataclass
class Issued:
    """The paths of one identity. `combined` has key and certificate in one PEM file."""

    key: str
    certificate: str
    combined: str
    pkcs12: str
    password_file: str
    password: str = PASSWORD


class Pki:
    """A CA whose files are in one directory. `ca` is the path of its PEM certificate."""

    def __init__(self, directory):
        self.directory = Path(directory)
        self.directory.mkdir(parents=True, exist_ok=True)
        self.authority = Authority()
        self.ca = write_private(self.directory / "ca.pem", self.authority.certificate)

    def issue(self, name, *, hosts=LOOPBACK, role=None, expired=False):
        """Write an identity, replacing an earlier one of that name."""
        identity = self.authority.issue(name, hosts=hosts, role=role, days=-1 if expired else 365)
        encryption = BestAvailableEncryption(PASSWORD.encode())
        store = pkcs12.serialize_key_and_certificates(
            name.encode(), identity.private_key, identity.certificates[0], None, encryption
        )
        files = {
            "key": identity.key,
            "pem": identity.chain,
            "combined.pem": identity.key + identity.chain,
            "p12": store,
            "password": f"{PASSWORD}\n".encode(),
        }
        return Issued(*(write_private(self.directory / f"{name}.{suffix}", data) for suffix, data in files.items()))

    def client_settings(self, name="client", **options):
        """Settings for mutual TLS with a new identity."""
        self.issue(name, **options)
        return pem_settings(self.directory, name)

    def bookie_settings(self, name="bookie", **options):
        return self.client_settings(name, **options)

    def keytool(self, *arguments):
        command = [require("keytool"), "-J-XX:TieredStopAtLevel=1", *arguments, "-noprompt", "-storepass", PASSWORD]
        subprocess.run(command, check=True, capture_output=True)

    def jks(self, issued):
        """A JKS key store with this identity, written by Java's keytool."""
        path = issued.pkcs12.removesuffix("p12") + "jks"
        source = ["-srckeystore", issued.pkcs12, "-srcstorepass", PASSWORD]
        self.keytool("-importkeystore", *source, "-destkeystore", path, "-deststoretype", "JKS")
        return path

    def java_trust_store(self, kind):
        """A JKS or PKCS12 store with the CA, written by Java's keytool."""
        path = str(self.directory / f"trust.{kind.lower()}")
        self.keytool("-importcert", "-file", self.ca, "-keystore", path, "-storetype", kind)
        return path
