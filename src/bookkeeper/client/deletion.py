"""Protects the ledgers of streams from deletion, and fences a segment's writer if it is deleted (spec client §12.6).

Bookies do not consult the metadata, so they would go on acknowledging its appends. Other ledgers are not fenced,
because an application may use their ids again, and bookies refuse the id of a fenced ledger for a week.
"""

from __future__ import annotations

import logging

from ..errors import BookKeeperError, CorruptMetadata, NoSuchLedger, NoSuchLedgerOnMetadataError, UnsafeOperationError
from ..metadata.ledger_metadata import STREAM_MARK, LedgerMetadata
from ..protocol.digest import digest_for, master_key
from ..types import DigestType
from .context import ClientContext
from .recovery import recover_ledger

log = logging.getLogger(__name__)

NOT_FENCED = "the writer of ledger %d may not be fenced (%s): stop it, because its further appends are lost"


def is_open_segment(record: LedgerMetadata | None) -> bool:
    return record is not None and not record.closed and STREAM_MARK in record.custom_metadata


def refuse_segment(record: LedgerMetadata) -> None:
    """Raise `UnsafeOperationError` if a ledger belongs to a stream."""
    if STREAM_MARK in record.custom_metadata:
        raise UnsafeOperationError(
            f"ledger {record.ledger_id} was created for a stream or topic, which cannot be read past a deleted "
            "segment. To free space, truncate the stream or shorten its retention. To delete the ledger all the same, "
            "pass ignore_stream=True (--ignore-stream, or over HTTP ignore_stream=true)"
        )


async def fence_segment(context: ClientContext, ledger_id: int, *, refuse: bool = False) -> None:
    """Fence a ledger if it belongs to a stream, or with `refuse` raise `UnsafeOperationError`. Raises `MetadataError`.

    A failure to fence is only logged, because a ledger whose bookies are lost must stay deletable.
    """
    try:
        found = await context.driver.ledgers.read(ledger_id)  # recovery corrects a stale state
    except (NoSuchLedger, CorruptMetadata):
        return
    if refuse:
        refuse_segment(found.value)
    if is_open_segment(record := found.value):
        password = record.password or b""
        digest = digest_for(record.digest_type or DigestType.CRC32, password)
        try:
            await recover_ledger(context, found, digest, master_key(password))
        except NoSuchLedgerOnMetadataError:
            pass
        except BookKeeperError as error:
            log.warning(NOT_FENCED, ledger_id, error)
