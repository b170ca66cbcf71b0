"""Stores completed segments without a writer, which would take hours for the history of a year.

`test_history.py` compares the entries and metadata with those that a broker, a sink and maintenance write.
"""

from dataclasses import replace
from functools import partial
from types import SimpleNamespace

from bookkeeper.broker.partitions.producers import ProducerTable
from bookkeeper.metadata.api import ANY
from bookkeeper.metadata.formats.ledger import serialize
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.metadata.stores.records.ledgers import ID_COUNTER, ledger_key, next_id_of
from bookkeeper.metadata.stores.records.store import Table
from bookkeeper.metadata.transactions import transact
from bookkeeper.metadata.tree import Write
from bookkeeper.protocol.digest import digest_for
from bookkeeper.streams.catalog.paging import create_page
from bookkeeper.streams.catalog.paths import encode_number
from bookkeeper.streams.compaction.writing import SurvivorWriter
from bookkeeper.streams.dlsn import DLSN
from bookkeeper.streams.formats.blocks import Block
from bookkeeper.streams.formats.entry import encode_entry
from bookkeeper.streams.formats.keyed import encode_keyed
from bookkeeper.streams.formats.members import Member
from bookkeeper.streams.formats.records import CONTROL, CONTROL_PAYLOAD, encode_record, encode_records
from bookkeeper.streams.formats.segment import (
    LATEST_VERSION,
    PRODUCER_STATE,
    TIME_CONFIRMED,
    WITH_BATCHES,
    SegmentMetadata,
    Survivors,
)
from bookkeeper.streams.formats.stored import StoredRecords
from bookkeeper.streams.ledgers import DIGEST, MARK
from bookkeeper.streams.publishing.drafts import UNSTAMPED
from bookkeeper.streams.retention.merge_choice import joined
from bookkeeper.streams.stream import Stream
from bookkeeper.types import LedgerState
from tests.support.segments import segment_store

from .cluster import BOOKIES

ROLL_MS = 7_200_000
ROW = b"a row of a batch"
ENTRY_RECORDS = 1000
ATTACHED_AT_ONCE = 2000


def _chunks(items, size):
    return (items[start : start + size] for start in range(0, len(items), size))


def _bodies(payloads, txids):
    chunks = zip(_chunks(payloads, ENTRY_RECORDS), _chunks(txids, ENTRY_RECORDS), strict=True)
    return [encode_records(*chunk, index * ENTRY_RECORDS + 1) for index, chunk in enumerate(chunks)]


async def produce(cluster, name, batches):
    """Store each list of Kafka records as a segment that a broker has rolled after two hours."""

    def segments():
        first_txid = batches[0][0].timestamp
        for records in batches:
            txids = [each.timestamp for each in records]
            bodies = [
                encode_record(ProducerTable(-1).encode(), txids[0], 0, CONTROL),
                *_bodies([encode_keyed(each.value, each.key, (), each.timestamp) for each in records], txids),
                encode_record(CONTROL_PAYLOAD, txids[-1], len(records), CONTROL),
            ]
            times = first_txid, txids[-1], max(txids[-1], txids[0] + ROLL_MS)
            yield store_ledger(cluster, map(encode_entry, bodies), txids[0]), len(records), len(bodies) - 2, *times
            first_txid = txids[-1]  # a roll starts the next segment at once

    await _attach(cluster, name, segments(), TIME_CONFIRMED | PRODUCER_STATE, WITH_BATCHES)


async def publish(cluster, name, times, *, one_segment=False):
    """Store a sink's batch of one row for each time, or one batch with as many rows."""

    def segments():
        for time_ms, rows in [(times[-1], len(times))] if one_segment else ((each, 1) for each in times):
            bodies = _bodies([ROW] * rows, [UNSTAMPED] * rows)
            ledger_id = store_ledger(cluster, map(encode_entry, bodies), time_ms, b"staged-")
            yield ledger_id, rows, len(bodies) - 1, time_ms, time_ms, time_ms

    await _attach(cluster, name, segments(), TIME_CONFIRMED)


async def publish_merged(cluster, name, times, policy):
    """Store a sink's batches of one row as maintenance leaves them, if it runs after each. Return the remaining times,
    which do not fill a merged segment of the last round."""
    size = policy.min_segments * (policy.min_segments * 3 // 2)
    count = (len(times) - 1) // size * size
    stream = await Stream.load(cluster.ns.context, name)
    tree, paths = cluster.ns.context.tree, stream.paths
    for start in range(0, count, size):
        segment = await _merged(cluster, times[start : start + size], start)
        counters = {paths.segments: segment.last_number, paths.max_txid: segment.last_txid}
        writes = [Write(path, encode_number(value), ANY) for path, value in counters.items()]
        await tree.commit([create_page(paths, [segment]), *writes])
        await tree.make(paths.compaction)
    return times[count:]


async def _merged(cluster, times, before):
    """Store the ledger of a merged segment that follows `before` batches, and return its metadata."""
    count, entries = len(times), []

    async def append_many(more):
        entries.extend(more)

    async def create():
        return SimpleNamespace(append_many=append_many)

    writer = SurvivorWriter(create, encode_entry, cluster.runtime)
    rows = StoredRecords([0] * count, None, range(1, count + 1), times, [ROW] * count)
    await writer.add(Block(0, range(count), rows), [True] * count)
    await writer.finish(())
    first_id = cluster.store.transact_silently(partial(_take_ids, count=count))
    copy = Survivors(store_ledger(cluster, entries, times[-1]), len(entries), count, count, 0, 0, 0)
    ends = [
        _segment(before + at + 1, before + at, TIME_CONFIRMED, first_id + at, 1, 0, *[times[at]] * 3)
        for at in (0, count - 1)
    ]
    members = [Member(first_id + at, 1, 1, 0, 0) for at in range(count)]
    sizes = writer.bytes, count * len(encode_entry(*_bodies([ROW], [UNSTAMPED])))
    return replace(joined(ends, members, copy, 2, sizes), records=count)


def _segment(number, sequence_id, status, ledger_id, records, last_entry, first_txid, last_txid, completed_ms):
    started = SegmentMetadata(ledger_id=ledger_id, first_txid=first_txid, number=number, status=status)
    last = DLSN(number, last_entry, (records - 1) % ENTRY_RECORDS)
    return started.complete(
        last_txid=last_txid, records=records, last=last, completed_ms=completed_ms, start_sequence_id=sequence_id
    )


async def _attach(cluster, name, ledgers, status, version=LATEST_VERSION):
    newest = [*(await (await segment_store(cluster.ns, name)).load()).segments[-1:]]
    number = newest[0].last_number if newest else 0
    sequence_id, segments = sum(each.sequence_id + each.records for each in newest), []
    for ledger in ledgers:
        segment = _segment(number + len(segments) + 1, sequence_id, status, *ledger)
        segments.append(replace(segment, version=version))
        sequence_id += segments[-1].records
    for some in _chunks(segments, ATTACHED_AT_ONCE):
        store = await segment_store(cluster.ns, name)
        store.read_only_newest(1)
        await store.load()
        await transact(cluster.ns.context.tree, partial(store.attach, segments=some))


def _take_ids(tx, count=1):
    first = next_id_of(tx)
    tx.put(Table.CLUSTER, ID_COUNTER, b"%d" % (first + count))
    return first


def store_ledger(cluster, entries, time_ms, mark=b""):
    """Store a closed ledger with these entries on every bookie, and return its id."""

    def store(tx):
        ledger_id, length, packaged = _take_ids(tx), 0, []
        for entry_id, entry in enumerate(entries):
            length += len(entry)
            packaged.append(digest_for(DIGEST, b"").package(ledger_id, entry_id, entry_id - 1, length, entry))
        shape = (3, 3, 2, {0: BOOKIES}, LedgerState.CLOSED, len(packaged) - 1, length, DIGEST)
        metadata = LedgerMetadata(ledger_id, *shape, ctime=time_ms, custom_metadata={MARK: mark + b"0123456789abcdef"})
        tx.put(Table.LEDGERS, ledger_key(ledger_id), serialize(metadata))
        cluster.entries[ledger_id] = packaged
        return ledger_id

    return cluster.store.transact_silently(store)
