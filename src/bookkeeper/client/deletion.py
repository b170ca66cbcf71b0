"""Fences the writer of a stream's segment before its ledger is deleted (spec client §12.6).

Bookies do not consult the metadata, so they would go on acknowledging its appends. Other ledgers are not fenced,
because an application may use their ids again, and bookies refuse the id of a fenced ledger for a week.
"""

from __future__ import annotations

import logging

from ..errors import BookKeeperError, CorruptMetadata, NoSuchLedger, NoSuchLedgerOnMetadataError
from ..metadata.ledger_metadata import STREAM_MARK, LedgerMetadata
from ..protocol.digest import digest_for, master_key
from ..types import DigestType
from .context import ClientContext
from .recovery import recover_ledger

log = logging.getLogger(__name__)

OF_A_STREAM = (
    "ledger %s: created for a stream or topic, which cannot be read past a deleted segment; to free space, truncate "
    "the stream or shorten its retention"
)
NOT_FENCED = "the writer of ledger %d may not be fenced (%s): stop it, because its further appends are lost"


def is_open_segment(record: LedgerMetadata | None) -> bool:
    return record is not None and not record.closed and STREAM_MARK in record.custom_metadata


async def fence_segment(context: ClientContext, ledger_id: int) -> bool:
    """Fence a ledger if it belongs to a stream, and return whether it does. Raises `MetadataError`.

    A failure to fence is only logged, because a ledger whose bookies are lost must stay deletable.
    """
    try:
        found = await context.driver.ledgers.read(ledger_id)  # recovery corrects a stale state
    except (NoSuchLedger, CorruptMetadata):
        return False
    if is_open_segment(record := found.value):
        password = record.password or b""
        digest = digest_for(record.digest_type or DigestType.CRC32, password)
        try:
            await recover_ledger(context, found, digest, master_key(password))
        except NoSuchLedgerOnMetadataError:
            pass
        except BookKeeperError as error:
            log.warning(NOT_FENCED, ledger_id, error)
    return STREAM_MARK in record.custom_metadata
