"""Chooses a key's partition as Java's producer does. Compiled."""

from __future__ import annotations

from typing import Final

from librt.strings import read_i32_le
from mypy_extensions import i64

_SEED: Final = 0x9747B28C
_MULTIPLIER: Final = 0x5BD1E995
"""It is below 2^31, so no product overflows."""
_MASK: Final = 0xFFFFFFFF


def partition_of_key(key: bytes, partitions: int) -> int:
    """Return the partition by the key's MurmurHash2."""
    size: i64 = len(key)
    whole = size & ~3
    value = size ^ _SEED
    at: i64 = 0
    while at < whole:
        word = (i64(read_i32_le(key, at)) & _MASK) * _MULTIPLIER & _MASK
        value = (value * _MULTIPLIER ^ (word ^ word >> 24) * _MULTIPLIER) & _MASK
        at += 4
    if whole < size:
        for at in range(whole, size):
            value ^= i64(key[at]) << 8 * (at - whole)
        value = value * _MULTIPLIER & _MASK
    value = (value ^ value >> 13) * _MULTIPLIER & _MASK
    return int((value ^ value >> 15) & 0x7FFFFFFF) % partitions
