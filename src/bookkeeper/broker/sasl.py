"""The server side of SASL: PLAIN (RFC 4616) and SCRAM (RFC 5802), as Kafka's clients use them.

As in Kafka, names and passwords are not normalised. An unknown user costs the same work and gets the same responses as
a wrong password.
"""

from __future__ import annotations

import hashlib
import hmac
import logging
import re
from base64 import b64encode

from ..errors import ConfigurationError
from ..runtime import Runtime
from ..security.secret_files import read_text
from ..security.tls import file_version
from .errors import Code, KafkaError

log = logging.getLogger(__name__)

ITERATIONS = 4096

_CLIENT_FIRST = re.compile(rb"([ny],(?:a=([^,]*))?,)(n=([^,]+),r=([^,]+)(?:,.*)?)", re.DOTALL)
_CLIENT_FINAL = re.compile(rb"(c=([^,]*),r=([^,]*)(?:,[^p][^,]*)*),p=([A-Za-z0-9+/=]+)")


class Users:
    """The file `sasl.users.file`, with one `NAME=PASSWORD` per line. It is read again when it changes."""

    def __init__(self, runtime: Runtime, path: str) -> None:
        """Read the users file. Raises `ConfigurationError`."""
        self._path = path
        self._version = file_version(path)
        self._passwords = self._read()
        self.secret = runtime.uuid().encode()
        """The random key from which SCRAM salts are derived."""

    def password(self, name: bytes) -> bytes | None:
        if (version := file_version(self._path)) != self._version:
            self._version = version
            try:
                self._passwords = self._read()
            except ConfigurationError as error:
                log.warning("keeping the previous SASL users: %s", error)
        return self._passwords.get(name)

    def _read(self) -> dict[bytes, bytes]:
        passwords = {}
        for number, line in enumerate(read_text(self._path, "SASL users file").split("\n"), 1):
            name, _, password = (part.strip(" \t\r").encode() for part in line.partition("="))
            if line.strip() and not name.startswith(b"#"):
                if not name or not password or name in passwords:
                    raise ConfigurationError(f"{self._path}, line {number}: expected NAME=PASSWORD with a new name")
                passwords[name] = password
        return passwords


class Authentication:
    """One client's SASL exchange. `user` is set when it has succeeded."""

    def __init__(self, mechanism: str, users: Users, nonce: str) -> None:
        self.user: str | None = None
        self._mechanism = mechanism
        self._users = users
        self._hash = "sha512" if mechanism.endswith("512") else "sha256"
        self._nonce = nonce.encode()
        self._name = self._header = self._transcript = b""

    def step(self, token: bytes) -> bytes:
        """Return the response to the client's next token. Raises `KafkaError`."""
        if self._mechanism == "PLAIN":
            return self._plain(token)
        return self._scram_final(token) if self._transcript else self._scram_first(token)

    def _plain(self, token: bytes) -> bytes:
        parts = token.split(b"\0")
        if len(parts) != 3 or parts[0] not in (b"", parts[1]):
            raise self._failure("the message is malformed, or asks to act as another user")
        self._name, password = parts[1], self._users.password(parts[1])
        digests = (hashlib.sha256(each).digest() for each in (parts[2], password or b""))
        self._finish(hmac.compare_digest(*digests) and password is not None)
        return b""

    def _scram_first(self, token: bytes) -> bytes:
        match = _CLIENT_FIRST.fullmatch(token)
        if match is None or match[2] not in (None, b"", match[4]):
            raise self._failure("the message is malformed, or asks to act as another user")
        self._header, self._nonce = match[1], match[5] + self._nonce
        self._name = match[4].replace(b"=2C", b",").replace(b"=3D", b"=")
        response = b"r=%s,s=%s,i=%d" % (self._nonce, b64encode(self._salt()), ITERATIONS)
        self._transcript = b"%s,%s," % (match[3], response)
        return response

    def _scram_final(self, token: bytes) -> bytes:
        match = _CLIENT_FINAL.fullmatch(token)
        # librdkafka before 2.6.1 repeats its own nonce in front of the combined one.
        if match is None or match[2] != b64encode(self._header) or not match[3].endswith(self._nonce):
            raise self._failure("the message is malformed")
        password, transcript = self._users.password(self._name), self._transcript + match[1]
        salted = hashlib.pbkdf2_hmac(self._hash, password or b"", self._salt(), ITERATIONS)
        client_key = hmac.digest(salted, b"Client Key", self._hash)
        signature = hmac.digest(hashlib.new(self._hash, client_key).digest(), transcript, self._hash)
        proof = bytes(a ^ b for a, b in zip(client_key, signature, strict=True))
        self._finish(hmac.compare_digest(b64encode(proof), match[4]) and password is not None)
        return b"v=" + b64encode(hmac.digest(hmac.digest(salted, b"Server Key", self._hash), transcript, self._hash))

    def _salt(self) -> bytes:
        return hmac.digest(self._users.secret, self._name, "sha256")

    def _finish(self, valid: bool) -> None:
        if not valid:
            raise self._failure("invalid user name or password")
        self.user = self._name.decode()

    def _failure(self, cause: str) -> KafkaError:
        return KafkaError(Code.SASL_AUTHENTICATION_FAILED, f"authentication with {self._mechanism} failed: {cause}")
