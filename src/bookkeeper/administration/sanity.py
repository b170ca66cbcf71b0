"""Tests a cluster or a bookie by writing, verifying and deleting a ledger."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from ..client.client import RESERVED
from ..errors import BKError, BookKeeperError
from ..metadata.api import MetadataDriver
from ..metadata.ledger_metadata import LedgerMetadata
from ..types import BookieId, DigestType

if TYPE_CHECKING:
    from ..client.client import BookKeeper
    from ..client.writer import LedgerWriter

AT_ONCE = 100
"""The number of appends in flight."""


async def try_ledger(client: BookKeeper, writer: LedgerWriter, entries: Sequence[bytes]) -> None:
    """Append `entries`, close the ledger, verify it and delete it. Raises `BookKeeperError`."""
    try:
        async with writer:
            for start in range(0, len(entries), AT_ONCE):
                await asyncio.gather(*map(writer.append, entries[start : start + AT_ONCE]))
        async with client.open_ledger(writer.id) as reader:
            if reader.last_add_confirmed != len(entries) - 1:
                raise BookKeeperError(
                    f"ledger {writer.id} ends with entry {reader.last_add_confirmed}, not {len(entries) - 1}"
                )
            async for entry in reader.entries():
                if bytes(entry.data) != entries[entry.entry_id]:
                    raise BookKeeperError(f"entry {entry.entry_id} of ledger {writer.id} is not what was written")
    finally:
        await client.delete_ledger(writer.id)


async def try_bookie(
    driver: MetadataDriver, client: BookKeeper, bookie: BookieId, *, entries: int, timeout: float
) -> None:
    """Write, verify and delete a ledger on one bookie within `timeout` seconds. Raises `BookKeeperError`."""
    ledger_id = await driver.ids.allocate()
    # A reserved ledger is the only kind whose ensemble the caller can choose.
    record = LedgerMetadata(
        ledger_id,
        1,
        1,
        1,
        {0: (bookie,)},
        digest_type=DigestType.MAC,
        password=b"",
        custom_metadata={RESERVED: b"1"},
    )
    await driver.ledgers.create(ledger_id, record)
    try:
        async with asyncio.timeout(timeout):
            await try_ledger(client, await client.claim_ledger(ledger_id), [b"entry-%d" % n for n in range(entries)])
    except TimeoutError:
        raise BookKeeperError(f"bookie {bookie} did not finish the test within {timeout:.0f} s") from None
    finally:
        with suppress(BKError):
            await client.delete_ledger(ledger_id)
