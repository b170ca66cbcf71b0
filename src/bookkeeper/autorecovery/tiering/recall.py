"""Brings an uploaded ledger back to its bookies, because tiering is being disabled (spec tiering §8).

The ledger first stops counting as tiered. Bookies then evict nothing of it and list only their own entries, so
ordinary repair copies the others, which they still serve from the bucket. The tier record goes last, once every
replica was seen to be complete.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from ...client.context import ClientContext
from ...client.reads.replicas import Replicas
from ...errors import NoSuchLedger, VersionConflict
from ...metadata.cluster_state.tier_record import UploadState, tier_record, with_tier_record
from ...metadata.ledger_metadata import LedgerMetadata
from ...types import BookieId
from ..checker import digest_of
from ..fragments import fragments_of
from ..gaps import GapFinder
from .context import TierContext


async def advance_recall(tier: TierContext, ledger_id: int, *, abandoned: bool) -> None:
    """Take the next step of a ledger's recall, unless repair is still at work. Raises `MetadataError`.

    If the bucket is `abandoned`, the record goes at once, and repair reports the entries that no bookie has.
    """
    ledgers, marks = tier.driver.ledgers, tier.driver.underreplication
    with suppress(NoSuchLedger, VersionConflict):  # the next round sees the change
        stored = await ledgers.read(ledger_id, fresh=True)
        record = tier_record(stored.value)
        if record is None:
            return
        if record.state is not UploadState.RECALLED:
            recalled = with_tier_record(stored.value, replace(record, state=UploadState.RECALLED))
            stored = await ledgers.write(ledger_id, recalled, stored.version)

        if not abandoned and await marks.info(ledger_id) is not None:
            return
        lacking = await _lacking_bookies(tier.client.context, stored.value)
        if lacking:
            await marks.mark(ledger_id, lacking)
        if abandoned or not lacking:
            await ledgers.write(ledger_id, with_tier_record(stored.value, None), stored.version)


async def _lacking_bookies(context: ClientContext, metadata: LedgerMetadata) -> list[BookieId]:
    """Return the ledger's bookies that do not list all of their entries, or do not respond."""
    finder = GapFinder(Replicas(context, metadata, digest_of(metadata)))
    lacking = set()
    for fragment in fragments_of(metadata, metadata.last_entry_id):
        for index, bookie in enumerate(fragment.ensemble):
            if not await finder.lists_all(fragment, index):
                lacking.add(bookie)
    return sorted(lacking)
