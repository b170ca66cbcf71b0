"""The server side of SASL: PLAIN (RFC 4616) and SCRAM (RFC 5802), as Kafka's clients use them.

As in Kafka, names and passwords are not normalised. An unknown user gets the same error as a wrong password. A name in
the users file takes precedence over stored credentials.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import logging
import re
from base64 import b64decode, b64encode
from contextlib import aclosing

from ... import Namespace
from ...errors import ConfigurationError, StreamMetadataError
from ...runtime import Runtime
from ...security.secret_files import read_text
from ...security.tls import file_version
from ...topics.credentials import HASHES, MIN_ITERATIONS, ByUser, Credential, Credentials
from ..errors import Code, KafkaError

log = logging.getLogger(__name__)

_CLIENT_FIRST = re.compile(rb"([ny],(?:a=([^,]*))?,)(n=([^,]+),r=([^,]+)(?:,.*)?)", re.DOTALL)
_CLIENT_FINAL = re.compile(
    rb"(c=([^,]*),r=([^,]*)(?:,[^p][^,]*)*),p=((?:[A-Za-z0-9+/]{4})*[A-Za-z0-9+/]{2}(?:==|[A-Za-z0-9+/]=))"
)


class StoredUsers:
    """A broker's copy of the credentials in the metadata store."""

    def __init__(self, namespace: Namespace) -> None:
        self.store = Credentials(namespace)
        self.credentials: ByUser = {}
        """Empty while the record is not loaded or cannot be decoded."""
        self._tree = namespace.context.tree
        self._refreshing = asyncio.Lock()

    async def follow(self) -> None:
        """Apply each change of the stored credentials, until cancelled."""
        async with aclosing(self._tree.watch(self.store.path)) as changes:
            async for _ in changes:
                await self.refresh()

    async def refresh(self) -> ByUser:
        """Reload and return the credentials. Reads take turns, so that an older result never replaces a newer one."""
        async with self._refreshing:
            try:
                self.credentials = await self.store.read()
            except StreamMetadataError:
                self.credentials = {}
                raise
            return self.credentials


class Users:
    """The stored users, and the file `sasl.users.file`. That has one `NAME=PASSWORD` per line, and is read again when
    it changes."""

    def __init__(self, runtime: Runtime, path: str | None, stored: StoredUsers | None = None) -> None:
        """Read the users file. Raises `ConfigurationError`."""
        self._path = path
        self._stored = stored
        self._version = file_version(path) if path else None
        self._passwords = _read_passwords(path) if path else {}
        self.secret = runtime.uuid().encode()
        """The random key from which the SCRAM salts of users without stored credentials are derived."""
        self._derived: dict[tuple[bytes, str], Credential] = {}
        """By name and mechanism: the credentials of the file's users, each of which takes milliseconds to derive."""

    def password(self, name: bytes) -> bytes | None:
        """Return a user's password in the file."""
        if self._path and (version := file_version(self._path)) != self._version:
            self._version = version
            try:
                self._passwords = _read_passwords(self._path)
                self._derived.clear()
            except ConfigurationError as error:
                log.warning("keeping the previous SASL users: %s", error)
        return self._passwords.get(name)

    def salt(self, name: bytes) -> bytes:
        """Return the SCRAM salt for a name without stored credentials, whether or not the file has it."""
        return hmac.digest(self.secret, name, "sha256")

    def derived_credential(self, name: bytes, mechanism: str) -> Credential:
        """Return the SCRAM credential of a user in the file. All other names share one that no client can know."""
        password = self.password(name)
        if password is None:
            name = b""
            password = self.secret
        credential = self._derived.get((name, mechanism))
        if credential is None:
            credential = Credential.from_password(mechanism, password, self.salt(name), MIN_ITERATIONS)
            self._derived[name, mechanism] = credential
        return credential

    def credential(self, name: bytes, mechanism: str) -> Credential | None:
        """Return a user's stored credential, unless the file has that user."""
        if self._stored is None or self.password(name) is not None:
            return None
        return self._stored.credentials.get((name.decode(errors="surrogateescape"), mechanism))


def _read_passwords(path: str) -> dict[bytes, bytes]:
    passwords = {}
    for number, line in enumerate(read_text(path, "SASL users file").split("\n"), 1):
        name, _, password = (part.strip(" \t\r").encode() for part in line.partition("="))
        if line.strip() and not name.startswith(b"#"):
            if not name or not password or name in passwords:
                raise ConfigurationError(f"{path}, line {number}: expected NAME=PASSWORD with a new name")
            passwords[name] = password
    return passwords


class Authentication:
    """One client's SASL exchange. `user` is set when it has succeeded."""

    def __init__(self, mechanism: str, users: Users, nonce: str) -> None:
        self.user: str | None = None
        self._mechanism = mechanism
        self._users = users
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
        for mechanism in HASHES:
            if stored := self._users.credential(self._name, mechanism):
                given = Credential.from_password(mechanism, parts[2], stored.salt, stored.iterations)
                self._finish(hmac.compare_digest(given.stored_key, stored.stored_key))
                return b""
        digests = (hashlib.sha256(each).digest() for each in (parts[2], password or b""))
        self._finish(hmac.compare_digest(*digests) and password is not None)
        return b""

    def _scram_first(self, token: bytes) -> bytes:
        match = _CLIENT_FIRST.fullmatch(token)
        if match is None or match[2] not in (None, b"", match[4]):
            raise self._failure("the message is malformed, or asks to act as another user")
        self._header, self._nonce = match[1], match[5] + self._nonce
        self._name = match[4].replace(b"=2C", b",").replace(b"=3D", b"=")
        stored = self._users.credential(self._name, self._mechanism)
        salt, iterations = (
            (stored.salt, stored.iterations) if stored else (self._users.salt(self._name), MIN_ITERATIONS)
        )
        response = b"r=%s,s=%s,i=%d" % (self._nonce, b64encode(salt), iterations)
        self._transcript = b"%s,%s," % (match[3], response)
        return response

    def _scram_final(self, token: bytes) -> bytes:
        match = _CLIENT_FINAL.fullmatch(token)
        # librdkafka before 2.6.1 repeats its own nonce in front of the combined one.
        if match is None or match[2] != b64encode(self._header) or not match[3].endswith(self._nonce):
            raise self._failure("the message is malformed")
        password, stored = self._users.password(self._name), self._users.credential(self._name, self._mechanism)
        credential = stored or self._users.derived_credential(self._name, self._mechanism)
        function, transcript, proof = HASHES[self._mechanism], self._transcript + match[1], b64decode(match[4])
        signature = hmac.digest(credential.stored_key, transcript, function)
        client_key = bytes(a ^ b for a, b in zip(proof, signature, strict=False))
        matches = hmac.compare_digest(hashlib.new(function, client_key).digest(), credential.stored_key)
        self._finish(matches and len(proof) == len(signature) and (stored or password) is not None)
        return b"v=" + b64encode(hmac.digest(credential.server_key, transcript, function))

    def _finish(self, valid: bool) -> None:
        if not valid:
            raise self._failure("invalid user name or password")
        self.user = self._name.decode()

    def _failure(self, cause: str) -> KafkaError:
        return KafkaError(Code.SASL_AUTHENTICATION_FAILED, f"authentication with {self._mechanism} failed: {cause}")
