"""Reads and writes the varints and byte strings of Kafka's records and of `kv1`. Compiled."""

from __future__ import annotations

from typing import final

from librt.strings import BytesWriter
from mypy_extensions import i64, u8


@final
class ByteCursor:
    """Reads varints and byte strings from `data[at:end]`. Raises `ValueError` for malformed input."""

    def __init__(self, data: bytes, at: i64) -> None:
        self.data = data
        self.at = at
        self.end: i64 = len(data)

    def unsigned(self) -> i64:
        value: i64 = 0
        shift: i64 = 0
        while shift < 63 and self.at < self.end:
            byte: i64 = self.data[self.at]
            self.at += 1
            value |= (byte & 127) << shift
            if byte < 128:
                return value
            shift += 7
        raise ValueError("a varint is truncated or too long")

    def signed(self) -> i64:
        value: i64 = self.data[self.at] if self.at < self.end else 128
        if value < 128:
            self.at += 1
        else:
            value = self.unsigned()
        return (value >> 1) ^ -(value & 1)

    def skip(self, size: i64) -> i64:
        """Advance by `size` bytes and return the previous offset."""
        start = self.at
        if size < 0 or size > self.end - start:
            raise ValueError("a length exceeds the record")
        self.at = start + size
        return start

    def skip_nullable(self) -> i64:
        """Skip a Kafka length and its bytes, and return the length."""
        size = self.signed()
        if size != -1:
            self.skip(size)
        return size

    def skip_text(self, size: i64) -> i64:
        """Like `skip`, for bytes that must be UTF-8."""
        start, data = self.skip(size), self.data
        for at in range(start, self.at):
            if data[at] > 127:
                data[start : self.at].decode()
                break
        return start

    def take(self, size: i64) -> bytes:
        start = self.skip(size)
        return self.data[start : start + size]


def write_varint(out: BytesWriter, value: i64) -> None:
    """Append an unsigned varint."""
    byte: u8  # mypyc inlines `append` only for this type
    while value > 127:
        byte = int(value & 127 | 128)
        out.append(byte)
        value >>= 7
    byte = int(value)
    out.append(byte)


def zigzag(value: i64) -> i64:
    return (value << 1) ^ (value >> 63)


def varint_size(value: i64) -> i64:
    size: i64 = 1
    while value > 127:
        size += 1
        value >>= 7
    return size
