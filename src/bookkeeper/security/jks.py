"""Reader of Java's JKS key stores, which `cryptography` does not support.

    file         magic:u32 version:u32 count:u32 entry... SHA-1(password, SALT, all that precedes)
    entry        tag:u32 alias:str time:u64, then for tag 1: key:blob count:u32 certificate...; for tag 2: certificate
    certificate  type:str (version 2 only) der:blob

A `str` has a 16-bit length and a `blob` a 32-bit one. Passwords are UTF-16BE. A key is an EncryptedPrivateKeyInfo
whose data is a seed, the PKCS#8 key masked with a SHA-1 chain over that seed, and SHA-1(password, key).
"""

from __future__ import annotations

import hashlib
import hmac
from dataclasses import dataclass, field

MAGIC = bytes.fromhex("feedfeed")
SALT = b"Mighty Aphrodite"
HASH_SIZE = 20
PRIVATE_KEY, TRUSTED_CERTIFICATE = 1, 2


@dataclass(frozen=True)
class Entry:
    """DER certificates, leaf first, and the protected key if the entry has one."""

    chain: list[bytes]
    protected_key: bytes | None = field(default=None, repr=False)


class _Cursor:
    def __init__(self, data: bytes) -> None:
        self._data = data
        self._offset = 0

    def take(self, size: int) -> bytes:
        start, self._offset = self._offset, self._offset + size
        if self._offset > len(self._data):
            raise ValueError("the file is truncated")
        return self._data[start : self._offset]

    def number(self, size: int = 4) -> int:
        return int.from_bytes(self.take(size))

    def sized(self, prefix: int = 4) -> bytes:
        return self.take(self.number(prefix))

    def der_value(self) -> bytes:
        _tag, length = self.take(2)
        return self.take(length) if length < 0x80 else self.sized(length - 0x80)

    def certificate(self, version: int) -> bytes:
        if version == 2:
            self.sized(2)
        return self.sized()


def _hash(password: str, data: bytes) -> bytes:
    return hashlib.sha1(password.encode("utf-16-be") + data).digest()


def entries(data: bytes, password: str | None) -> list[Entry]:
    """Parse a store. As in Java, its integrity is checked only if a password is given. Raises `ValueError`."""
    body, digest = data[:-HASH_SIZE], data[-HASH_SIZE:]
    if password and not hmac.compare_digest(digest, _hash(password, SALT + body)):
        raise ValueError("the password is wrong, or the file is corrupt")
    cursor = _Cursor(body)
    if cursor.take(4) != MAGIC or (version := cursor.number()) not in (1, 2):
        raise ValueError("unknown JKS version")
    found = []
    for _ in range(cursor.number()):
        tag, _alias, _time = cursor.number(), cursor.sized(2), cursor.take(8)
        if tag == PRIVATE_KEY:
            key = cursor.sized()
            found.append(Entry([cursor.certificate(version) for _ in range(cursor.number())], key))
        elif tag == TRUSTED_CERTIFICATE:
            found.append(Entry([cursor.certificate(version)]))
        else:
            raise ValueError(f"unknown JKS entry type {tag}")
    return found


def recover_key(protected: bytes, password: str) -> bytes:
    """The PKCS#8 form of an entry's key. Raises `ValueError`."""
    info = _Cursor(_Cursor(protected).der_value())
    _algorithm, data = info.der_value(), info.der_value()
    block, masked, digest = data[:HASH_SIZE], data[HASH_SIZE:-HASH_SIZE], data[-HASH_SIZE:]
    mask = bytearray()
    while len(mask) < len(masked):
        block = _hash(password, block)
        mask += block
    key = bytes(a ^ b for a, b in zip(masked, mask, strict=False))
    if not hmac.compare_digest(digest, _hash(password, key)):
        raise ValueError("the key's password is missing, or differs from the store's")
    return key
