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
    version: int, digest: Digest, master_key: bytes, *, recovery: bool = False, write_flags: WriteFlag = WriteFlag.NONE
) -> AddEncoder:
    """Return the encoder of add requests for these settings. Ledgers with equal settings share it."""
    return AddEncoder(version, master_key, digest, RECOVERY_FLAGS if recovery else 0, int(write_flags))
