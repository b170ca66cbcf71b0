"""The SCRAM credentials of Kafka clients, and the record that stores them (spec broker §8.1).

A credential verifies a password, but cannot be used to log in (RFC 5802).
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import json
from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import NamedTuple

from ...errors import NoSuchRecord, RecordChanged, StreamConflictError, StreamMetadataError
from ...metadata.tree import Node
from ..namespace import Namespace
from .errors import TopicError, TopicLimitError
from .tables import MAX_ATTEMPTS
from .topic import DIRECTORY

HASHES = {"SCRAM-SHA-256": "sha256", "SCRAM-SHA-512": "sha512"}
"""The hash function of each mechanism."""

MIN_ITERATIONS, MAX_ITERATIONS = 4096, 16_384
MAX_NAME = MAX_SALT = 1000
MAX_BYTES = 700_000

CREDENTIALS_LEVEL = 2
"""The feature level from which brokers accept stored credentials."""


class InvalidCredentialError(TopicError):
    """A user name, salt or iteration count is invalid."""


class Credential(NamedTuple):
    """What a server keeps of one user's password for one mechanism."""

    iterations: int
    salt: bytes
    stored_key: bytes
    server_key: bytes

    @classmethod
    def from_salted(cls, mechanism: str, salted_password: bytes, salt: bytes, iterations: int) -> Credential:
        client_key = hmac.digest(salted_password, b"Client Key", name := HASHES[mechanism])
        server_key = hmac.digest(salted_password, b"Server Key", name)
        return cls(iterations, salt, hashlib.new(name, client_key).digest(), server_key)

    @classmethod
    def from_password(cls, mechanism: str, password: bytes, salt: bytes, iterations: int) -> Credential:
        salted = hashlib.pbkdf2_hmac(HASHES[mechanism], password, salt, iterations)
        return cls.from_salted(mechanism, salted, salt, iterations)


ByUser = Mapping[tuple[str, str], Credential]
"""Credentials by user name and mechanism."""


def check_name(name: str) -> None:
    """Raise `InvalidCredentialError` unless a user may have this name."""
    if not 0 < len(name) <= MAX_NAME:
        raise InvalidCredentialError(f"a user name needs 1 to {MAX_NAME} characters")
    if name != name.encode(errors="replace").decode():  # a command line can contain bytes that are not UTF-8
        raise InvalidCredentialError("a user name must be UTF-8")


def check_credential(credential: Credential) -> None:
    """Raise `InvalidCredentialError` unless a credential may be stored."""
    if not MIN_ITERATIONS <= credential.iterations <= MAX_ITERATIONS:
        raise InvalidCredentialError(f"a credential needs {MIN_ITERATIONS} to {MAX_ITERATIONS} iterations")
    if not 0 < len(credential.salt) <= MAX_SALT:
        raise InvalidCredentialError(f"a salt needs 1 to {MAX_SALT} bytes")


class Credentials:
    """The credentials of a namespace. Changes are atomic. Calls raise `StreamMetadataError` and `MetadataError`."""

    def __init__(self, namespace: Namespace) -> None:
        self.path = f"{namespace.path}/{DIRECTORY}/credentials"
        self._tree = namespace.context.tree
        self._decoded: tuple[bytes, ByUser] = b"", {}
        self._updating = asyncio.Lock()

    async def read(self) -> ByUser:
        return self._decode(await self._tree.get(self.path, fresh=True))

    async def update(self, change: Callable[[ByUser], Awaitable[ByUser]]) -> None:
        """Replace the credentials with the result of `change`, which may be called several times.

        Raises `TopicLimitError` and `StreamConflictError`.
        """
        async with self._updating:
            for _ in range(MAX_ATTEMPTS):
                old = self._decode(node := await self._tree.get(self.path, fresh=True))
                if (new := await change(old)) == old:
                    return
                if node is None:
                    await self._tree.make(self.path)
                    continue
                with suppress(RecordChanged, NoSuchRecord):
                    await self._tree.write(self.path, data := _encode(new), node.version)
                    self._decoded = data, new
                    return
        raise StreamConflictError("the users have too many concurrent changes; try again")

    def _decode(self, node: Node | None) -> ByUser:
        if node is None or not node.data:
            return {}
        if node.data != self._decoded[0]:
            try:
                if (record := json.loads(node.data))["v"] != 1:
                    raise ValueError(f"unknown format version {record['v']}")
                credentials = {}
                for name, mechanism, iterations, *keys in record["rows"]:
                    if mechanism not in HASHES:
                        raise ValueError(f"unknown mechanism {mechanism}")
                    credentials[name, mechanism] = credential = Credential(iterations, *map(b64decode, keys))
                    check_credential(credential)
            except (ValueError, KeyError, TypeError, InvalidCredentialError) as error:
                cause = error if type(error) is ValueError else type(error).__name__  # others may quote the record
                raise StreamMetadataError(
                    f"cannot read the users at {self.path} ({cause}): upgrade if a newer release wrote them, or delete "
                    "that record and add them again"
                ) from None
            self._decoded = node.data, credentials
        return self._decoded[1]


def _encode(credentials: ByUser) -> bytes:
    rows = [
        [*key, each.iterations, *(b64encode(value).decode() for value in each[1:])]
        for key, each in sorted(credentials.items())
    ]
    data = json.dumps({"v": 1, "rows": rows}, separators=(",", ":")).encode()
    if len(data) > MAX_BYTES:
        raise TopicLimitError(f"the users' credentials would exceed {MAX_BYTES:,} bytes: delete unused users")
    return data
