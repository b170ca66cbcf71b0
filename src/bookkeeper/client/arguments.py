"""Validates the arguments of public calls before anything is changed.

A wrong type raises `WrongTypeError`, because Python would accept many such values with another meaning: `bytes(3)` is
three zeros, and `bytes` is an iterable of payloads.
"""

from __future__ import annotations

import operator
from collections.abc import AsyncIterable, Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NoReturn

from ..errors import IncorrectParameterError, NoSuchLedgerOnMetadataError, WrongTypeError
from ..metadata.ledger_metadata import LOCAL_RETENTION, TIER_RECORD
from ..protocol.digest import Digest, digest_for, master_key
from ..types import MAX_LEDGER_ID, DigestType, Quorums, WriteFlag

Payload = bytes | bytearray | memoryview

MAX_ENTRY_ID = 2**63 - 1


def payload_bytes(data: Payload) -> bytes:
    """Copy a bytes-like payload. Raises `WrongTypeError` for other types."""
    try:
        view = memoryview(data)
    except TypeError:
        view = None
    if view is None:
        wrong_type("an entry", "bytes, bytearray or memoryview", data)
    return bytes(view)


def check_payloads(payloads: object) -> None:
    """Raise `WrongTypeError` unless the argument is an iterable of payloads, rather than a single one."""
    if isinstance(payloads, bytes | bytearray | memoryview | str):
        raise WrongTypeError(
            f"append_many takes an iterable of entries, not a single {type(payloads).__name__}: use append, or "
            "put it into a list"
        )
    if not isinstance(payloads, Iterable | AsyncIterable):
        wrong_type("the entries", "an iterable, or an asynchronous one", payloads)


def check_password(password: object) -> None:
    if not isinstance(password, bytes):
        wrong_type("the password", "bytes", password)


def check_digest(digest: object) -> None:
    if isinstance(digest, DigestType):
        return
    names = ", ".join(f"DigestType.{kind.name}" for kind in DigestType)
    if isinstance(digest, str):
        raise IncorrectParameterError(f"the digest must be one of {names}, not the text {digest!r}")
    wrong_type("the digest", f"one of {names}", digest)


def check_ledger_id(ledger_id: object) -> None:
    """Validate a ledger id: a non-integer raises `WrongTypeError`, and a negative id `NoSuchLedgerOnMetadataError`."""
    check_integer("the ledger id", ledger_id)
    assert isinstance(ledger_id, int)
    if ledger_id < 0:
        raise NoSuchLedgerOnMetadataError(ledger_id=ledger_id)


def check_new_ledger_id(ledger_id: int | None) -> None:
    """Raise `IncorrectParameterError` unless the id for a new ledger is None or from 0 to `MAX_LEDGER_ID`."""
    if ledger_id is None:
        return
    check_integer("the ledger id", ledger_id)
    if not 0 <= ledger_id <= MAX_LEDGER_ID:
        raise IncorrectParameterError(f"{ledger_id} is not a valid ledger id")


def check_new_entry_id(entry_id: int) -> None:
    """Raise `WrongTypeError` for a non-integer, and `IncorrectParameterError` for an id too large for the protocol."""
    check_integer("the entry id", entry_id)
    if entry_id > MAX_ENTRY_ID:
        raise IncorrectParameterError(f"{entry_id} is not a valid entry id: it must be below 2^63")


def check_write_flags(write_flags: object) -> None:
    if not isinstance(write_flags, WriteFlag):
        wrong_type("write_flags", "a WriteFlag, such as WriteFlag.DEFERRED_SYNC", write_flags)


def check_integer(what: str, value: object) -> None:
    if type(value) is not int and (isinstance(value, bool) or not isinstance(value, int)):
        wrong_type(what, "an int", value)


def wrong_type(what: str, wanted: str, value: object) -> NoReturn:
    hint = ": str is not bytes, encode it (text.encode())" if isinstance(value, str) and "bytes" in wanted else ""
    raise WrongTypeError(f"{what} must be {wanted}, not {type(value).__name__}{hint}")


@dataclass(frozen=True, slots=True)
class LedgerShape:
    """The quorums, credentials and custom metadata requested for a new ledger."""

    quorums: Quorums
    password: bytes = field(repr=False)
    digest: DigestType
    custom_metadata: Mapping[str, bytes]
    allow_degraded: bool = False
    """Whether the ensemble may name bookies that are not writable."""
    high_priority: bool = False
    """Whether the writer continues on full bookies (spec client §3.3)."""

    def check(self) -> None:
        """Raise `IncorrectParameterError` if no ledger can have these parameters."""
        for name, number in self.quorums._asdict().items():
            check_integer(name, number)
        size, write, ack = self.quorums
        if not size >= write >= ack > 0:
            raise IncorrectParameterError(
                f"invalid quorums {size}/{write}/{ack}: need ensemble size >= write quorum >= ack quorum >= 1"
            )
        check_password(self.password)
        check_digest(self.digest)
        if type(self.allow_degraded) is not bool:
            wrong_type("allow_degraded", "bool", self.allow_degraded)

    def keys(self) -> tuple[Digest, bytes]:
        """Derive the ledger's digest calculator and master key from its password."""
        return digest_for(self.digest, self.password), master_key(self.password)


def custom_metadata_of(given: Mapping[str, bytes] | None) -> dict[str, bytes]:
    """Return a validated copy of custom metadata. Raises `WrongTypeError` and `IncorrectParameterError`."""
    if given is None:
        return {}
    if not isinstance(given, Mapping):
        wrong_type("custom_metadata", "a mapping of str to bytes", given)
    pairs: dict[Any, Any] = dict(given)
    for key, value in pairs.items():
        if not isinstance(key, str):
            wrong_type(f"the key {key!r} of custom_metadata", "str", key)
        if not isinstance(value, bytes):
            wrong_type(f"the value of {key!r} in custom_metadata", "bytes", value)
        if key in (TIER_RECORD, LOCAL_RETENTION):
            raise IncorrectParameterError(f"only the cluster sets the key {key!r} of custom_metadata; leave it out")
    return pairs


def entry_id_list(entry_ids: Iterable[int]) -> list[int]:
    """Return the ids as plain integers. Raises `WrongTypeError`."""
    if isinstance(entry_ids, str | bytes | bytearray) or not isinstance(entry_ids, Iterable):
        raise WrongTypeError(f"entry_ids must be an iterable of integers, not {type(entry_ids).__name__}")
    listed = list(entry_ids)
    try:
        return list(map(operator.index, listed))
    except TypeError as error:
        raise WrongTypeError(f"entry ids must be integers: {error}") from None


def chunks(
    payloads: Iterable[Payload], checked: Callable[[Payload], bytes], max_count: int, max_bytes: int
) -> Iterator[list[bytes]]:
    """Validate payloads and yield them in lists of limited count and size. If validation or iteration fails, the
    payloads collected so far are yielded before the error is raised."""
    chunk: list[bytes] = []
    size = 0
    try:
        for data in payloads:
            payload = checked(data)
            chunk.append(payload)
            size += len(payload)
            if len(chunk) >= max_count or size >= max_bytes:
                yield chunk
                chunk, size = [], 0
    except GeneratorExit:
        raise
    except BaseException:
        if chunk:
            yield chunk
        raise
    if chunk:
        yield chunk
