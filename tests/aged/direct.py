"""Stores completed segments without a writer, which would take hours for the history of a year.

`test_history.py` compares the entries and metadata with those that a broker and a sink write.
"""

from bookkeeper.broker.producers import ProducerTable
from bookkeeper.metadata.formats.ledger import serialize
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.metadata.records.ledgers import ID_COUNTER, ledger_key, next_id_of
from bookkeeper.metadata.records.store import Topic
from bookkeeper.protocol.digest import digest_for
from bookkeeper.streams.dlsn import DLSN
from bookkeeper.streams.formats.entry import encode_entry
from bookkeeper.streams.formats.keyed import encode_keyed
from bookkeeper.streams.formats.records import CONTROL, CONTROL_PAYLOAD, encode_record, encode_records
from bookkeeper.streams.formats.segment import PRODUCER_STATE, TIME_CONFIRMED, SegmentMetadata
from bookkeeper.streams.ledgers import DIGEST, MARK
from bookkeeper.streams.publishing.drafts import UNSTAMPED
from bookkeeper.types import LedgerState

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
            yield store_ledger(cluster, bodies, txids[0]), len(records), len(bodies) - 2, *times
            first_txid = txids[-1]  # a roll starts the next segment at once

    await _attach(cluster, name, segments(), TIME_CONFIRMED | PRODUCER_STATE)


async def publish(cluster, name, times, *, one_segment=False):
    """Store a sink's batch of one row for each time, or one batch with as many rows."""

    def segments():
        for time_ms, rows in [(times[-1], len(times))] if one_segment else ((each, 1) for each in times):
            bodies = _bodies([ROW] * rows, [UNSTAMPED] * rows)
            yield store_ledger(cluster, bodies, time_ms, b"staged-"), rows, len(bodies) - 1, time_ms, time_ms, time_ms

    await _attach(cluster, name, segments(), TIME_CONFIRMED)


async def _attach(cluster, name, ledgers, status):
    newest = [*(await (await cluster.ns.segment_store(name)).load()).segments[-1:]]
    number = newest[0].number if newest else 0
    sequence_id, segments = sum(each.sequence_id + each.records for each in newest), []
    for ledger_id, records, last_entry, first_txid, last_txid, completed_ms in ledgers:
        number += 1
        started = SegmentMetadata(ledger_id=ledger_id, first_txid=first_txid, number=number, status=status)
        last = DLSN(number, last_entry, (records - 1) % ENTRY_RECORDS)
        ends = {"last_txid": last_txid, "records": records, "last": last, "completed_ms": completed_ms}
        segments.append(started.complete(**ends, start_sequence_id=sequence_id))
        sequence_id += records
    for some in _chunks(segments, ATTACHED_AT_ONCE):
        store = await cluster.ns.segment_store(name)
        store.read_only_newest(1)
        await store.load()
        await cluster.ns.context.tree.commit(await store.attach(some))


def store_ledger(cluster, bodies, time_ms, mark=b""):
    """Store a closed ledger with these entry bodies on every bookie, and return its id."""

    def store(tx):
        ledger_id, length, packaged = next_id_of(tx), 0, []
        for entry_id, entry in enumerate(map(encode_entry, bodies)):
            length += len(entry)
            packaged.append(digest_for(DIGEST, b"").package(ledger_id, entry_id, entry_id - 1, length, entry))
        shape = (3, 3, 2, {0: BOOKIES}, LedgerState.CLOSED, len(bodies) - 1, length, DIGEST)
        metadata = LedgerMetadata(ledger_id, *shape, ctime=time_ms, custom_metadata={MARK: mark + b"0123456789abcdef"})
        tx.put(Topic.LEDGERS, ledger_key(ledger_id), serialize(metadata))
        tx.put(Topic.CLUSTER, ID_COUNTER, b"%d" % (ledger_id + 1))
        cluster.entries[ledger_id] = packaged
        return ledger_id

    return cluster.store.transact_silently(store)
