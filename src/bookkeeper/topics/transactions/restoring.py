"""Builds the notices and the indexes of aborted records from the coordinators' logs (spec broker §10.6).

This happens before a namespace's first transaction, and after each restore. Coordinators change no transaction until it
is done, so any process can do it without their locks.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field

from ...errors import RecordChanged, RecordExists
from ...metadata.tree import Check, Create
from ...streams.dlsn import DLSN
from ...streams.formats.segment import Truncation
from ...streams.formats.transactions import GROUP, Participant, Transaction, TransactionKey
from ...streams.operations import Streams
from ...streams.stream import Stream
from ...streams.transactions.index import Bitmaps
from ...streams.transactions.notices import COMPLETE, NOTICE
from ..catalog import Topics
from ..groups import Change, apply_transactions, read_changes
from ..offsets import epoch_of
from ..topic import OFFSETS_TOPIC
from .aborts import Aborts, stream_of
from .carried import aborted_in

BACKUP_MS = 3_600_000
BACKUP_SEGMENTS = 32
"""A backup may copy a partition first, and a log after a snapshot that omits the partition's oldest records. So this
much of the truncated log is read."""


@dataclass(slots=True)
class _Aborted:
    """The aborted records and transactions that the logs name for one partition."""

    pages: Bitmaps = field(default_factory=dict)
    keys: set[TransactionKey] = field(default_factory=set)


async def complete_notices(namespace: Streams) -> None:
    """Make the notices complete unless they are."""
    tree, notices, catalog = namespace.context.tree, namespace.context.notices, Topics(namespace)
    if (root := await tree.get(notices.root, fresh=True)) is not None and root.data == COMPLETE:
        return
    await namespace.context.gate.enter()
    logs = (await catalog.stored()).get(OFFSETS_TOPIC)
    aborts: dict[Participant, _Aborted] = defaultdict(_Aborted)
    found = [each for name in (logs.streams if logs else ()) for each in await _read_log(namespace, name, aborts)]
    for directory in (notices.directory, Aborts(namespace).directory):
        await tree.make(directory)
    if (root := await tree.get(notices.root, fresh=True)) is None or root.data == COMPLETE:
        return
    for partition, aborted in aborts.items():
        if partition.partition != GROUP and (stream := await stream_of(namespace, catalog, partition)) is not None:
            await stream.history.decisions.index.merge(aborted.pages)
            await _hide_revived(stream, aborted.keys)
    with suppress(RecordChanged):  # another process has finished
        for each in (each for each in found if each.is_unfinished):
            with suppress(RecordExists):
                notice = Create(notices.path(each.producer_id), NOTICE.encode(each))
                await tree.commit([Check(notices.root, root.version), notice])
        await tree.write(notices.root, COMPLETE, root.version)


async def _hide_revived(stream: Stream, aborted: set[TransactionKey]) -> None:
    """Hide the batches that bookies hold although their append had failed. Rolling forward includes those at the end
    of a partition, which is the last segment of its record epoch."""
    decisions, segments = stream.history.decisions, await stream.history.segments()
    ends = {epoch_of(each.ledger_id): each for each in segments if each.completed and each.transactional}
    for last in [*ends.values()][-2:] if aborted else ():  # it may have been written since the restore
        extents = await decisions.extents(range(last.sequence_id, last.sequence_id + last.records))
        await decisions.index.add(run for base, each in extents if each.key in aborted for run in each.ranges(base))


async def _read_log(namespace: Streams, name: str, aborts: dict[Participant, _Aborted]) -> list[Transaction]:
    """Return a log's transactional ids, and add its aborts to `aborts`."""
    transactions: dict[str, Transaction] = {}

    def apply(change: Change) -> None:
        apply_transactions(transactions, change)
        for each in map(Transaction.from_row, change.get("transactions", ())):
            for partition in each.participants if each.is_aborting else ():
                aborts[partition].keys.add(each.key)
        for partition, pages in aborted_in(change):
            known = aborts[partition].pages
            known |= {number: bits | known.get(number, 0) for number, bits in pages.items()}

    segments = await (await Stream.load(namespace.context, name)).history.segments()
    truncated = [each for each in segments if each.truncation is Truncation.TRUNCATED]
    skipped = [
        each for each in truncated[:-BACKUP_SEGMENTS] if each.completed_ms < truncated[-1].completed_ms - BACKUP_MS
    ]
    if needed := segments[len(skipped) :]:
        start = DLSN(needed[0].number, 0, 0)
        async with namespace.open_reader(
            name, start, tail=False, ignore_truncation=True, skip_truncated=True, skip_lost=True
        ) as reader:
            await read_changes(reader, name, apply)
    return [*transactions.values()]
