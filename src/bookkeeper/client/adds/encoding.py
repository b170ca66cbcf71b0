"""Creates and caches the encoders that turn entries into add requests (spec wire-protocol §2, §3)."""

from __future__ import annotations

from functools import lru_cache

from ...protocol.codec import AddEncoder
from ...protocol.digest import Digest
from ...protocol.messages import Flags
from ...types import WriteFlag

RECOVERY_FLAGS = int(Flags.RECOVERY_ADD | Flags.HIGH_PRIORITY)
"""The flags of adds that recover or repair a ledger. Fenced bookies accept them."""


@lru_cache(maxsize=64)
def add_encoder(
    version: int,
    digest: Digest,
    master_key: bytes,
    *,
    recovery: bool = False,
    write_flags: WriteFlag = WriteFlag.NONE,
    high_priority: bool = False,
) -> AddEncoder:
    """Return the encoder of add requests for these settings. Ledgers with equal settings share it."""
    flags = RECOVERY_FLAGS if recovery else int(Flags.HIGH_PRIORITY) if high_priority else 0
    return AddEncoder(version, master_key, digest, flags, int(write_flags))
