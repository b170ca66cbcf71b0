"""The SCRAM credentials of Kafka clients, and the record that stores them (spec broker §8.1).

A credential verifies a password, but cannot be used to log in (RFC 5802).
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import NamedTuple

from ..errors import InvalidArgumentError, StreamMetadataError
from ..record_format import RecordFormat, Style
from ..streams.formats.label import Action
from ..streams.operations import Streams
from .access_lists import AccessList, Key
from .errors import TopicError, TopicLimitError
from .lists import Keyed

HASHES = {"SCRAM-SHA-256": "sha256", "SCRAM-SHA-512": "sha512"}
"""The hash function of each mechanism."""

MIN_ITERATIONS, MAX_ITERATIONS = 4096, 16_384
MAX_NAME = MAX_SALT = 1000
MAX_BYTES = 700_000


class InvalidCredentialError(TopicError, InvalidArgumentError):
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


class _Stored(NamedTuple):
    rows: list[tuple[str, str, int, str, str, str]]
    """The user, the mechanism and the fields of `Credential`, with bytes in Base64."""


_FORMAT = RecordFormat(
    _Stored,
    "users",
    Style.COMPACT,
    StreamMetadataError,
    closed=True,
    remedy="upgrade if a newer release wrote them, or delete that record and add them again",
)


class Credentials(AccessList[ByUser]):
    """The credentials of a namespace. Changes are atomic. Calls raise `StreamMetadataError` and `MetadataError`."""

    action = Action.USERS

    def __init__(self, namespace: Streams) -> None:
        super().__init__(namespace, "credentials", {})
        self._updating = asyncio.Lock()

    async def update(self, change: Callable[[ByUser], Awaitable[ByUser]]) -> ByUser:
        """Replace the credentials with the result of `change`, which may be called several times.

        Raises `TopicLimitError`, `StreamConflictError` and `UnsavedRevocation`.
        """
        has_new = False

        async def compared(old: ByUser) -> ByUser:
            nonlocal has_new
            new = await change(old)
            has_new |= not new.items() <= old.items()
            return new

        async with self._updating:
            stored = await super().update(compared)
        if has_new:  # receipts hold no secrets, so only a backup can restore it
            await self._namespace.context.decisions.request_backup()
        return stored

    def revokes(self, key: Key, *, existed: bool, exists: bool) -> bool:  # noqa: ARG002
        return existed  # a new password revokes the old one

    def _parse(self, data: bytes) -> ByUser:
        credentials = {}
        with _FORMAT.decoding(data, self.path) as stored:
            for name, mechanism, iterations, *keys in stored.rows:
                if mechanism not in HASHES:
                    raise ValueError(f"unknown mechanism {mechanism}")
                credentials[name, mechanism] = credential = Credential(iterations, *map(b64decode, keys))
                check_credential(credential)
        return credentials

    def _encode_bucket(self, rows: Keyed) -> Sequence[bytes]:
        return [self._encode(self._value(rows))]

    def _encode(self, value: ByUser) -> bytes:
        rows = [
            (name, mechanism, iterations, _base64(salt), _base64(stored_key), _base64(server_key))
            for (name, mechanism), (iterations, salt, stored_key, server_key) in sorted(value.items())
        ]
        return _FORMAT.encode(_Stored(rows))

    def _rows(self, value: ByUser) -> Keyed:
        return value

    def _value(self, rows: Keyed) -> ByUser:
        return dict(sorted(rows.items()))

    def _check_size(self, value: ByUser) -> None:
        if len(self._encode(value)) > MAX_BYTES:
            raise TopicLimitError(f"the users' credentials would exceed {MAX_BYTES:,} bytes: delete unused users")


def _base64(value: bytes) -> str:
    return b64encode(value).decode()
