"""Builds the notices and the indexes of aborted records from the coordinators' logs (spec broker §10.6).

This happens before a namespace's first transaction, and after each restore. Coordinators change no transaction until it
is done, so any process can do it without their locks.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress

from ....errors import RecordChanged, RecordExists
from ....metadata.tree import Check, Create
from ...dlsn import DLSN
from ...formats.segment import Truncation
from ...formats.transactions import Participant, Transaction
from ...operations import Streams
from ...stream import Stream
from ...transactions.index import Bitmaps
from ...transactions.notices import COMPLETE, NOTICE
from ..catalog import Topics
from ..groups import Change, apply_transactions, read_changes
from ..topic import OFFSETS_TOPIC
from .aborts import Aborts, stream_of
from .carried import aborted_in

BACKUP_MS = 3_600_000
BACKUP_SEGMENTS = 32
"""A backup may copy a partition first, and a log after a snapshot that omits the partition's oldest records. So this
much of the truncated log is read."""


async def complete_notices(namespace: Streams) -> None:
    """Make the notices complete unless they are."""
    tree, notices, catalog = namespace.context.tree, namespace.context.notices, Topics(namespace)
    if (root := await tree.get(notices.root, fresh=True)) is not None and root.data == COMPLETE:
        return
    await namespace.context.gate.enter()
    logs = (await catalog.stored()).get(OFFSETS_TOPIC)
    hidden: dict[Participant, Bitmaps] = defaultdict(dict)
    found = [each for name in (logs.streams if logs else ()) for each in await _read_log(namespace, name, hidden)]
    for directory in (notices.directory, Aborts(namespace).directory):
        await tree.make(directory)
    if (root := await tree.get(notices.root, fresh=True)) is None or root.data == COMPLETE:
        return
    for partition, pages in hidden.items():
        if (stream := await stream_of(namespace, catalog, partition)) is not None:
            await stream.history.decisions.index.merge(pages)
    with suppress(RecordChanged):  # another process has finished
        for each in (each for each in found if each.is_unfinished):
            with suppress(RecordExists):
                notice = Create(notices.path(each.producer_id), NOTICE.encode(each))
                await tree.commit([Check(notices.root, root.version), notice])
        await tree.write(notices.root, COMPLETE, root.version)


async def _read_log(namespace: Streams, name: str, hidden: dict[Participant, Bitmaps]) -> list[Transaction]:
    """Return a log's transactional ids, and add its aborted records to `hidden`."""
    transactions: dict[str, Transaction] = {}

    def apply(change: Change) -> None:
        apply_transactions(transactions, change)
        for partition, pages in aborted_in(change):
            known = hidden[partition]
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
