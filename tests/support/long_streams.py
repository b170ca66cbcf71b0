"""Streams with many segments, made in the metadata store only."""

from functools import partial

from bookkeeper.metadata.transactions import transact
from bookkeeper.streams.catalog.receipts import RECEIPT_KEY
from bookkeeper.streams.formats.sink_marker import PublishKey
from bookkeeper.streams.publishing.drafts import SegmentDraft, place
from tests.support.segments import segment_store


async def data_ledgers(client):
    """List the cluster's ledgers without the receipts, which expire by themselves."""
    ids = [each async for each in client.list_ledgers()]
    return [each for each in ids if RECEIPT_KEY not in (await client.get_ledger_metadata(each)).custom_metadata]


async def add_segments(namespace, name, count, *, at_once=2000):
    """Append completed segments of one record each, whose ledgers do not exist."""
    for first in range(0, count, at_once):
        store = await segment_store(namespace, name)
        drafts = [SegmentDraft(10**9 + n, 1, 0, 0) for n in range(first, min(first + at_once, count))]
        segments = place(await store.load(), drafts, 1)
        await transact(namespace.context.tree, partial(store.attach, segments=segments))


async def publish_batch(namespace, name, epoch, **options):
    """Publish one record, the epoch's number, in the steps that a sink takes."""
    staging = await namespace.stage("sink", epoch)
    async with await staging.open_segment(name) as segment:
        await segment.append_batch([b"%d" % epoch])
        drafts = {name: [await segment.finish()]}
    return await namespace.publish_segments(drafts, PublishKey("sink", epoch), staging=staging, **options)
