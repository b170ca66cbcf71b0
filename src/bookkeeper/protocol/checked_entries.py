"""The per-entry loops behind `Digest`: packaging and bulk verification. The entry layout is described in `entry`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, final

from librt.strings import BytesWriter, read_i32_be, read_i64_be, read_u32_be, write_i64_be, write_u32_be
from mypy_extensions import i64

JOIN_BELOW: Final = 4096
"""A smaller payload is joined to its header and digested in one call; a larger one is not copied for that."""

_HEADER_SIZE: Final = 32

Span = tuple[int, int, bytes, int, int, int]
"""Ledger id, entry id, the bytes that hold the payload, its start and end in them, and the ledger's length."""


@final
class EntryChecker:
    """Applies one digest of `size` bytes. Its functions return either bytes or an integer of 4 or 8 bytes."""

    def __init__(
        self,
        size: int,
        of_joined: Callable[[bytes], int | bytes],
        of_pieces: Callable[[bytes, bytes | memoryview], int | bytes],
    ) -> None:
        self._size = size
        self._of_joined = of_joined
        self._of_pieces = of_pieces

    def _digest(self, header: bytes, payload: bytes) -> int | bytes:
        return self._of_joined(header + payload) if len(payload) < JOIN_BELOW else self._of_pieces(header, payload)

    def head(self, ledger_id: i64, entry_id: i64, lac: i64, length: i64, payload: bytes) -> bytes:
        """The header and digest that precede `payload` in a packaged entry."""
        out = BytesWriter()
        write_i64_be(out, ledger_id)
        write_i64_be(out, entry_id)
        write_i64_be(out, lac)
        write_i64_be(out, length)
        digest = self._digest(out.getvalue(), payload)
        if isinstance(digest, bytes):
            out.write(digest)
        elif self._size == 4:
            write_u32_be(out, digest)
        else:
            write_i64_be(out, digest)
        return out.getvalue()

    def _payload(self, ledger_id: int, entry_id: int, data: bytes, start: int, end: int) -> bytes | None:
        """The payload of the entry `data[start:end]`; None unless its size, ids and digest are right."""
        if not self._is_entry(ledger_id, entry_id, data, start, end):
            return None
        digest_at = start + _HEADER_SIZE
        payload = data[digest_at + self._size : end]
        return payload if self._matches(self._digest(data[start:digest_at], payload), data, digest_at) else None

    def _is_entry(self, ledger_id: int, entry_id: int, data: bytes, start: int, end: int) -> bool:
        """Whether `data[start:end]` is complete and has these ids."""
        if not start + _HEADER_SIZE + self._size <= end <= len(data):
            return False
        return int(read_i64_be(data, start)) == ledger_id and int(read_i64_be(data, start + 8)) == entry_id

    def _matches(self, digest: int | bytes, data: bytes, at: int) -> bool:
        if isinstance(digest, bytes):
            return digest == data[at : at + self._size]
        return digest == (int(read_u32_be(data, at)) if self._size == 4 else int(read_i64_be(data, at)))

    def verify_all(
        self, ledger_id: int, entry_ids: list[int], entries: list[bytes]
    ) -> tuple[list[int], list[bytes]] | None:
        """Ledger lengths and payloads of these entries; None if one is bad or missing."""
        if len(entry_ids) != len(entries):
            return None
        lengths: list[int] = []
        payloads: list[bytes] = []
        for i, entry in enumerate(entries):
            payload = self._payload(ledger_id, entry_ids[i], entry, 0, len(entry))
            if payload is None:
                return None
            lengths.append(read_i64_be(entry, 24))
            payloads.append(payload)
        return lengths, payloads

    def verify_batch(self, ledger_id: int, first_entry_id: int, body: bytes, at: int) -> tuple[list[int], list[bytes]]:
        """Ledger lengths and payloads of the consecutive size-prefixed entries in `body[at:]`, up to a bad one."""
        lengths: list[int] = []
        payloads: list[bytes] = []
        end = at
        while end + 4 <= len(body):
            start = end + 4
            end = start + int(read_i32_be(body, end))
            payload = self._payload(ledger_id, first_entry_id + len(payloads), body, start, end)
            if payload is None:
                break
            lengths.append(read_i64_be(body, start + 24))
            payloads.append(payload)
        return lengths, payloads

    def verify_in_place(self, ledger_id: int, first_entry_id: int, body: bytes, at: int) -> list[Span]:
        """As `verify_batch`, but return where the payloads are."""
        spans: list[Span] = []
        view, end = memoryview(body), at
        while end + 4 <= len(body):
            start = end + 4
            end = start + int(read_i32_be(body, end))
            entry_id = first_entry_id + len(spans)
            if not self._is_entry(ledger_id, entry_id, body, start, end):
                break
            if not self._is_intact(body, view, start, end):
                break
            payload_at = start + _HEADER_SIZE + self._size
            spans.append((ledger_id, entry_id, body, payload_at, end, int(read_i64_be(body, start + 24))))
        return spans

    def count_intact(
        self, ledger_id: int, entry_ids: list[int], positions: list[int], data: bytes, base: int
    ) -> tuple[int, int]:
        """Check the entries that start at `positions`, each after its size, where `data` starts at `base`. Returns
        their number and their bytes with the sizes, up to one that is bad or incomplete."""
        view, count, total = memoryview(data), 0, 0
        for position in positions:
            start = position - base
            if not 4 <= start <= len(data):
                break
            end = start + int(read_i32_be(data, start - 4))
            if not self._is_entry(ledger_id, entry_ids[count], data, start, end):
                break
            if not self._is_intact(data, view, start, end):
                break
            count, total = count + 1, total + 4 + end - start
        return count, total

    def _is_intact(self, data: bytes, view: memoryview, start: int, end: int) -> bool:
        digest_at = start + _HEADER_SIZE
        payload_at = digest_at + self._size
        if end - payload_at < JOIN_BELOW:
            digest = self._digest(data[start:digest_at], data[payload_at:end])
        else:
            digest = self._of_pieces(data[start:digest_at], view[payload_at:end])
        return self._matches(digest, data, digest_at)


def split_entries(body: bytes, max_count: int) -> list[bytes]:
    """Return up to `max_count` entries of a batch read response, unverified. Stops at an impossible size."""
    entries: list[bytes] = []
    end = 0
    while end + 4 <= len(body) and len(entries) < max_count:
        start = end + 4
        end = start + int(read_i32_be(body, end))
        if not start <= end <= len(body):
            break
        entries.append(body[start:end])
    return entries


def join_entries(entries: list[bytes]) -> bytes:
    """Build the body of a batch read response."""
    out = BytesWriter()
    for entry in entries:
        write_u32_be(out, len(entry))
        out.write(entry)
    return out.getvalue()
