"""Chooses the ledger id at which allocation continues after a restore. No I/O.

A restored store does not know which ids were issued after its backup, and bookies that are down cannot say. The
counter therefore moves to a new block of 2^32 ids, which is one `HOB-` node in ZooKeeper. The block number is at least
the number of hours since 2025, so restoring the same backup again later does not select the same block. Such ids stay
below 2^53, and exact in JSON, for over 200 years.
"""

from __future__ import annotations

from collections.abc import Iterable

from ...errors import LedgerIdOverflow
from ...types import MAX_LEDGER_ID

BLOCK_BITS = 32
EPOCH_MS = 1_735_689_600_000
HOUR_MS = 3_600_000

LAST_INITIAL_BLOCK = 1
"""Ids start in block 0, or on etcd in block 1. Streams take a higher block as the sign of a restore."""

REACH = 2**16
"""A distance in blocks. An id further ahead of the counter was chosen by an application, and is not skipped."""


def unused_block(issued: int, held: Iterable[int], now_ms: int) -> int:
    """Return a block of ledger ids above `issued`, and above the `held` ids within `REACH`. Raises
    `LedgerIdOverflow`."""
    last = max(issued >> BLOCK_BITS, (now_ms - EPOCH_MS) // HOUR_MS, LAST_INITIAL_BLOCK)
    blocks = {ledger_id >> BLOCK_BITS for ledger_id in held}
    block = 1 + max([last, *(each for each in blocks if each <= last + REACH)])
    while block in blocks:
        block += 1
    if block << BLOCK_BITS > MAX_LEDGER_ID:
        raise LedgerIdOverflow("all ledger ids are used up")
    return block
