"""Walks the metadata store and the bucket together, in bounded memory. Both list ledgers by ascending id."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import NamedTuple

from ...bucket.bucket import Bucket, LedgerObjects
from ...errors import CorruptMetadata
from ...metadata import walking
from ...metadata.api import LedgerStore
from ...metadata.ledger_metadata import LedgerMetadata

PAGE_LEDGERS = 64


class Pair(NamedTuple):
    """A ledger that the store or the bucket knows. The two were read at different times, so either may be outdated."""

    metadata: LedgerMetadata | None
    """None if the scan did not find the ledger."""
    objects: LedgerObjects


async def pairs(ledgers: LedgerStore, bucket: Bucket) -> AsyncGenerator[list[Pair], None]:
    """Yield pages of all ledgers, except those with corrupt metadata. Raises `MetadataError`, `BucketUnavailable`."""
    page: list[Pair] = []
    async with aclosing(walking.records(ledgers)) as records, aclosing(bucket.ledgers()) as listing:
        record = await anext(records, None)
        objects = await anext(listing, None)
        while record is not None or objects is not None:
            ledger_id = min(each[0] for each in (record, objects) if each is not None)
            metadata: LedgerMetadata | CorruptMetadata | None = None
            own_objects = LedgerObjects(ledger_id, {})
            if record is not None and record[0] == ledger_id:
                metadata = record[1]
                record = await anext(records, None)
            if objects is not None and objects.ledger_id == ledger_id:
                own_objects = objects
                objects = await anext(listing, None)

            if not isinstance(metadata, CorruptMetadata):
                page.append(Pair(metadata, own_objects))
            if len(page) == PAGE_LEDGERS:
                yield page
                page = []
    if page:
        yield page
