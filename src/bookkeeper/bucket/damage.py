"""Records that an upload is damaged, so that its ledger is uploaded again (spec tiering, TI-5)."""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import replace

from ..errors import DamagedObject, NoSuchLedger
from ..metadata.api import LedgerStore
from ..metadata.cluster_state.tier_config import StoredTierConfig
from ..metadata.cluster_state.tier_record import UploadState, tier_record, with_damaged_upload
from ..metadata.ledger_metadata import LedgerMetadata
from ..metadata.update import update_ledger
from .keys import Upload

log = logging.getLogger(__name__)


async def report_damage(ledgers: LedgerStore, config: StoredTierConfig, upload: Upload, cause: DamagedObject) -> None:
    """Stop relying on an upload, unless its ledger already has. Raises `MetadataError`."""

    def relies_on_it(metadata: LedgerMetadata) -> bool:
        record = tier_record(metadata)
        return record is not None and record.token == upload.token and record.state is UploadState.STORED

    with suppress(NoSuchLedger):
        current = await ledgers.read(upload.ledger_id, fresh=True)
        if relies_on_it(current.value):
            log.error("ledger %d must be uploaded again: %s", upload.ledger_id, cause)
            await update_ledger(ledgers, upload.ledger_id, current, relies_on_it, with_damaged_upload)
            await request_scan(config)


async def request_scan(config: StoredTierConfig) -> None:
    """Make the workers examine every ledger again. Raises `MetadataError`."""
    await config.update(lambda old: replace(old, scans=old.scans + 1))
