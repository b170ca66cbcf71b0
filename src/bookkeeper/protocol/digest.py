"""Digests: how entries are packaged by writers and checked by readers (spec wire-protocol §6).

    type    size  digest of d = header followed by payload
    DUMMY   0     nothing
    CRC32C  4     Castagnoli CRC, big-endian
    CRC32   8     zlib's CRC, widened with zeros to 8 bytes, big-endian
    MAC     20    HMAC-SHA1 of d with the key SHA1("mac" + password)

The layouts of entry and LAC packet are in `entry`. A reader trusts nothing that it has not checked: digest, ledger id
and, except for a bookie's last entry, entry id. Bookies never look at digests.
"""

from __future__ import annotations

import hashlib
from abc import ABC, abstractmethod
from collections.abc import Sequence
from functools import cache
from struct import Struct
from typing import ClassVar

import google_crc32c
from isal import isal_zlib

from ..errors import DigestMismatchError
from ..types import DigestType
from .checked_entries import JOIN_BELOW as JOIN_BELOW
from .checked_entries import EntryChecker, Span
from .entry import HEADER_SIZE, LAC_HEADER, LAC_HEADER_SIZE
from .messages import Packed

Verified = tuple[int, int, bytes]
"""LAC, length and payload of an entry whose digest and ids are right."""

VerifiedRunEntry = tuple[int, int, int, bytes]
"""Entry id, LAC, length and payload."""

_SIZE = 4
"""Of the size in front of each entry of a batch read."""


def master_key(password: bytes) -> bytes:
    """What proves to a bookie that a client may write or fence; the same for all digest types (§6.2)."""
    return hashlib.sha1(b"ledger" + password).digest()


def mac_key(password: bytes) -> bytes:
    """The key of the MAC digest; never sent."""
    return hashlib.sha1(b"mac" + password).digest()


def digest_for(digest_type: DigestType, password: bytes) -> Digest:
    """The digest of a ledger with this type and password."""
    return HmacDigest(password) if digest_type is DigestType.MAC else _without_key(digest_type)


@cache
def _without_key(digest_type: DigestType) -> Digest:
    """One for all ledgers."""
    match digest_type:
        case DigestType.CRC32C:
            return Crc32cDigest()
        case DigestType.CRC32:
            return Crc32Digest()
        case DigestType.DUMMY:
            return DummyDigest()
        case DigestType.MAC:
            raise AssertionError("it has a key")


def _in_place(body: Packed) -> tuple[bytes, int]:
    """Return bytes that end with `body`, and its offset in them. A view of the end of a frame is not copied."""
    if isinstance(body, memoryview) and isinstance(frame := body.obj, bytes):
        at = len(frame) - len(body)
        if frame.startswith(body[: _SIZE + HEADER_SIZE], at):  # the first entry's ids, which occur only once
            return frame, at
    return bytes(body), 0


class Digest(ABC):
    """One way to protect entries. Stateless after construction: one object serves any number of ledgers.

    A digest on the wire is one struct field, an integer or bytes, whichever its function gives: so it is written, read
    and compared without conversion.
    """

    __slots__ = ()

    size: ClassVar[int]
    """Bytes of the digest."""
    field: ClassVar[Struct]
    """The digest alone."""
    _entry_head: ClassVar[Struct]
    """Header and digest of an entry."""
    _sized_entry_head: ClassVar[Struct]
    """The same behind the entry's size, as in a batch read."""
    _lac_packet: ClassVar[Struct]

    def __init_subclass__(cls, field: str) -> None:
        cls.field = Struct(">" + field)
        cls._entry_head = Struct(">qqqq" + field)
        cls._sized_entry_head = Struct(">iqqqq" + field)
        cls._lac_packet = Struct(">qq" + field)
        cls.size = cls.field.size

    @property
    def checker(self) -> EntryChecker:
        """The per-entry loops. Not cached: that would be a reference cycle for every ledger with a MAC digest."""
        return EntryChecker(self.size, self.sum, self.sum_pieces)

    @abstractmethod
    def sum(self, data: bytes, /) -> int | bytes:
        """The digest of header and payload in one piece."""

    @abstractmethod
    def sum_pieces(self, header: bytes, payload: bytes | memoryview, /) -> int | bytes:
        """The same, without joining them."""

    def package(self, ledger_id: int, entry_id: int, lac: int, length: int, payload: bytes) -> bytes:
        """The entry as it is sent and stored. `length` is that of the ledger, `payload` included."""
        return self.checker.head(ledger_id, entry_id, lac, length, payload) + payload

    def verify(self, ledger_id: int, entry_id: int | None, entry: bytes) -> Verified:
        """Check an entry that a bookie returned; `entry_id` is None for a bookie's last entry, whatever it is.

        Raises `DigestMismatchError` if it is too short, its digest is wrong, or it is another entry.
        """
        head = self._entry_head
        if len(entry) < head.size:
            raise DigestMismatchError(
                f"entry of {len(entry)} bytes is too short", ledger_id=ledger_id, entry_id=entry_id
            )
        found_ledger, found_entry, lac, length, digest = head.unpack_from(entry)
        payload = entry[head.size :]
        header = entry[:HEADER_SIZE]
        if digest != (self.sum(header + payload) if len(payload) < JOIN_BELOW else self.sum_pieces(header, payload)):
            raise DigestMismatchError("the entry's digest is wrong", ledger_id=ledger_id, entry_id=entry_id)
        if found_ledger != ledger_id or (entry_id is not None and found_entry != entry_id):
            raise DigestMismatchError(
                f"the bookie returned entry {found_entry} of ledger {found_ledger}",
                ledger_id=ledger_id,
                entry_id=entry_id,
            )
        return lac, length, payload

    def verify_row(
        self, ledger_id: int, entry_ids: Sequence[int], entries: Sequence[bytes]
    ) -> tuple[list[int], list[bytes]] | None:
        """Check entries, one at least, as `verify` does, but all at once.

        Returns the length of the ledger with each of them, and their payloads. None if one is bad.
        """
        return self.checker.verify_all(ledger_id, list(entry_ids), list(entries))

    def verify_batch(self, ledger_id: int, first_entry_id: int, body: Packed) -> tuple[list[int], list[bytes]]:
        """Check the entries of a batch read. Returns ledger lengths and payloads up to the first bad entry."""
        data, at = _in_place(body)
        return self.checker.verify_batch(ledger_id, first_entry_id, data, at)

    def verify_in_place(self, ledger_id: int, first_entry_id: int, body: Packed) -> list[Span]:
        """As `verify_batch`, but return where the payloads are instead of copies."""
        data, at = _in_place(body)
        return self.checker.verify_in_place(ledger_id, first_entry_id, data, at)

    def verify_run(self, ledger_id: int, first_entry_id: int, body: bytes) -> tuple[list[VerifiedRunEntry], bool]:
        """Check the entries of a batch read, each an int32 size and the entry, with ids from `first_entry_id` on.

        Returns the entries up to the first bad one, and whether there is a bad one (or bytes that are no entry).
        """
        head = self._sized_entry_head
        head_size = head.size
        smallest = head_size - _SIZE
        unpack = head.unpack_from
        digest_of = self.sum
        verified: list[VerifiedRunEntry] = []
        add = verified.append
        end = len(body)
        last = end - head_size
        expected = first_entry_id
        at = 0
        while at <= last:
            size, found_ledger, entry_id, lac, length, digest = unpack(body, at)
            start = at + _SIZE
            stop = start + size
            if size < smallest or stop > end or entry_id != expected or found_ledger != ledger_id:
                return verified, True
            payload = body[at + head_size : stop]
            header = body[start : start + HEADER_SIZE]
            if digest != (digest_of(header + payload) if size < JOIN_BELOW else self.sum_pieces(header, payload)):
                return verified, True
            add((entry_id, lac, length, payload))
            expected += 1
            at = stop
        return verified, at != end

    def package_lac(self, ledger_id: int, lac: int) -> bytes:
        """The body of a WRITE_LAC request."""
        header = LAC_HEADER.pack(ledger_id, lac)
        return header + self.field.pack(self.sum(header))

    def verify_lac(self, ledger_id: int, body: bytes) -> int:
        """The LAC in a body that some writer sent with WRITE_LAC. Raises `DigestMismatchError`."""
        packet = self._lac_packet
        if len(body) < packet.size:
            raise DigestMismatchError(f"LAC packet of {len(body)} bytes is too short", ledger_id=ledger_id)
        found_ledger, lac, digest = packet.unpack_from(body)
        if digest != self.sum(body[:LAC_HEADER_SIZE]):
            raise DigestMismatchError("the LAC packet's digest is wrong", ledger_id=ledger_id)
        if found_ledger != ledger_id:
            raise DigestMismatchError(f"the LAC packet is of ledger {found_ledger}", ledger_id=ledger_id)
        return int(lac)


class DummyDigest(Digest, field="0s"):
    """No protection."""

    __slots__ = ()

    def sum(self, _data: bytes, /) -> bytes:
        return b""

    def sum_pieces(self, _header: bytes, _payload: bytes | memoryview, /) -> bytes:
        return b""


def _crc_takes_views() -> bool:
    """Older releases of google-crc32c take only `bytes`."""
    try:
        google_crc32c.extend(0, memoryview(b"view"))
    except TypeError:
        return False
    return True


_CRC_TAKES_VIEWS = _crc_takes_views()


class Crc32cDigest(Digest, field="I"):
    """CRC-32C, computed by the processor."""

    __slots__ = ()
    sum = staticmethod(google_crc32c.value)

    def sum_pieces(self, header: bytes, payload: bytes | memoryview, /) -> int:
        return int(google_crc32c.extend(google_crc32c.value(header), payload if _CRC_TAKES_VIEWS else bytes(payload)))


class Crc32Digest(Digest, field="Q"):
    """zlib's CRC-32, in eight bytes, computed by ISA-L: zlib itself takes three times as long."""

    __slots__ = ()
    sum = staticmethod(isal_zlib.crc32)

    def sum_pieces(self, header: bytes, payload: bytes | memoryview, /) -> int:
        return isal_zlib.crc32(payload, isal_zlib.crc32(header))


class HmacDigest(Digest, field="20s"):
    """HMAC-SHA1 (RFC 2104).

    The hash states after the padded keys are kept and copied for each entry, which halves the cost of `hmac.digest`.
    """

    __slots__ = ("_inner", "_outer")

    def __init__(self, password: bytes) -> None:
        key = mac_key(password).ljust(64, b"\0")
        self._inner = hashlib.sha1(bytes(byte ^ 0x36 for byte in key))
        self._outer = hashlib.sha1(bytes(byte ^ 0x5C for byte in key))

    def sum(self, data: bytes, /) -> bytes:
        inner = self._inner.copy()
        inner.update(data)
        outer = self._outer.copy()
        outer.update(inner.digest())
        return outer.digest()

    def sum_pieces(self, header: bytes, payload: bytes | memoryview, /) -> bytes:
        inner = self._inner.copy()
        inner.update(header)
        inner.update(payload)
        outer = self._outer.copy()
        outer.update(inner.digest())
        return outer.digest()
