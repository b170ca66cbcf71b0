"""Maintains the two counters from which a namespace's Kafka leader epochs derive (spec broker §3.3).

The *record epoch* counts metadata restores, and is the high bits of a record's ledger id. An offset committed with a
lower epoch than the preceding records is taken to predate a restore, and is rewound. So before a broker serves a record
with a higher epoch, it raises the current one and stores it for the other brokers.

The *assignment epoch* also counts changes of leader. A partition's leader epoch is the value at which it got its
leader, but at least the *floor*, which a restore raises. Clients use it to discard late metadata. No record or commit
has it, so a change of leader rewinds nobody.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from typing import NamedTuple

from ... import Namespace
from ...errors import MetadataError, StreamMetadataError
from ...metadata.stores.id_blocks import LAST_INITIAL_BLOCK
from ...metadata.transactions import TreeTransaction
from ...record_format import RecordFormat
from ...runtime.tasks import first_completed
from ...topics.offsets import MAX_EPOCH, epoch_of
from ...topics.tables import Rows, SharedValue
from ...topics.topic import DIRECTORY, Topic

CHECK_SECONDS = 10.0
CATCH_UP_SECONDS = 2.0

ASSIGNMENTS_PER_EPOCH = 2048
"""A restore raises the record epoch by at least the hours since the last one. The assignment epoch skips this many
values for each, and thus those that were used after the backup."""

UNKNOWN_EPOCH = -1
"""Kafka's value for an unknown epoch. The assignment epoch has it until the namespace's first broker registers."""


def first_assignment_epoch(record_epoch: int) -> int:
    """Return the lowest assignment epoch that belongs to a record epoch.

    Until the first restore, that is the record epoch itself. After a restore, it skips ahead, past the values that
    changes of leader may have used since the backup.
    """
    # The high bits of a ledger id, which are its record epoch, are also called its *block*. A new cluster starts in
    # block 0, or on etcd in block 1, and only a restore moves it to a higher one.
    was_restored = record_epoch > LAST_INITIAL_BLOCK
    if not was_restored:
        return record_epoch
    return min(record_epoch * ASSIGNMENTS_PER_EPOCH, MAX_EPOCH)


def next_epoch(epoch: int) -> int:
    return min(epoch + 1, MAX_EPOCH)


class AssignmentEpoch(NamedTuple):
    """The stored assignment epoch and its floor."""

    latest: int = UNKNOWN_EPOCH
    floor: int = UNKNOWN_EPOCH
    """The lowest leader epoch of any partition."""

    def epoch_of(self, topic: Topic, partition: int) -> int:
        """Return a partition's leader epoch: the one stored in its topic, kept between `floor` and `latest`."""
        has_own_epoch = partition < len(topic.leader_epochs)  # false until the controller has stored one
        if not has_own_epoch:
            return self.latest
        # A restored topic can be ahead of `latest`, if the backup copied the topic later than the counter.
        own = min(topic.leader_epochs[partition], self.latest)
        return max(own, self.floor)


def _past_known_epochs(stored: AssignmentEpoch, *, highest_seen: int, record_epoch: int) -> AssignmentEpoch:
    """Return the `stored` assignment epoch, raised past the values that clients may know from before a restore.

    Clients may know any value that belongs to a record epoch before `record_epoch`. They may also know any value up to
    `highest_seen`, the highest assignment epoch that this broker has seen.
    """
    lowest_allowed = first_assignment_epoch(record_epoch)
    was_set_back = stored.latest < highest_seen  # only a restore does that
    if was_set_back:
        lowest_allowed = max(lowest_allowed, next_epoch(highest_seen))
    if stored.latest >= lowest_allowed:
        return stored
    # The new floor raises the leader epoch of every partition, which makes each consumer validate its position.
    return AssignmentEpoch(latest=lowest_allowed, floor=lowest_allowed)


class _Record(NamedTuple):
    v: int
    """Version 1 has no assignment epoch."""
    rows: Rows
    """The record epoch as `epoch`, the assignment epoch as `assignment`, and `floor`."""


_FORMAT = RecordFormat(_Record, "leader epoch", error=StreamMetadataError, latest=2)


class _StoredEpochs(SharedValue[Rows]):
    def _parse(self, data: bytes) -> Rows:
        return _FORMAT.decode(data, self.path).rows

    def _encode(self, value: Rows) -> bytes:
        return _FORMAT.encode(_Record(v=2, rows=value))


class LeaderEpoch:
    """Tracks the highest epochs that this broker has seen. They never decrease, even after a metadata restore."""

    def __init__(self, namespace: Namespace) -> None:
        self.value = 0
        """The highest record epoch that this broker has seen, which it gives to new records and commits."""
        self.assignment = UNKNOWN_EPOCH
        """The highest assignment epoch that this broker has seen."""
        self.stored = AssignmentEpoch()
        """The assignment epoch as last read from the store. Unlike `assignment`, it falls after a restore."""
        self.path = f"{namespace.path}/{DIRECTORY}/epoch"
        self._namespace = namespace
        self._record = _StoredEpochs(namespace.context.tree, self.path, {})
        self._raised = asyncio.Event()
        """Set when this broker has found a higher record epoch in a ledger id, which `publish` must store."""

        self._reading = asyncio.Lock()
        """Held while `catch_up` reads the next ledger id."""
        self._reads_started = 0
        """The reads of `catch_up` are numbered from 1, in the order in which they start."""
        self._reads_done = 0
        """The number of the latest read that has succeeded."""

    def advance_to_ledger(self, ledger_id: int) -> int:
        """Raise this broker's record epoch to at least that of a ledger id, and return the id's epoch.

        A rise wakes `publish`, which stores it for the other brokers.
        """
        epoch = epoch_of(ledger_id)
        if epoch > self.value:
            self.value = epoch
            self._raised.set()
        return epoch

    async def catch_up(self) -> None:
        """Advance this broker's record epoch to at least that of the newest record that any broker has served.

        Requests that commit or fetch offsets need this. A commit without an epoch gets this broker's, for example, and
        would be rewound if that were outdated.

        A record's epoch is the high bits of its ledger's id, and those bits only grow. So no record has a higher epoch
        than the id of the cluster's next ledger, which this method reads from the metadata store.

        Gives up if the store does not respond, so that consumers can commit offsets during a short outage.
        """
        # Concurrent callers share a read, but only one that starts after their call. An earlier read may be outdated.
        first_read_after_call = self._reads_started + 1
        with suppress(MetadataError, TimeoutError):
            async with asyncio.timeout(CATCH_UP_SECONDS), self._reading:
                if self._reads_done >= first_read_after_call:
                    return  # another caller has made that read while this one waited for the lock
                self._reads_started += 1
                await self._advance_to_next_ledger()
                self._reads_done = self._reads_started

    async def read_assignment(self) -> AssignmentEpoch:
        return self._observe(await self._record.read())

    async def read_in(self, tx: TreeTransaction) -> int:
        """Return the assignment epoch, and make the transaction depend on it."""
        rows = await self._record.read_in(tx)
        return self._observe(rows).latest

    async def advance_in(self, tx: TreeTransaction) -> None:
        """Raise the assignment epoch, in the transaction that stores new leaders."""
        rows = await self._record.read_in(tx)
        if "assignment" not in rows:
            return  # an old backup was restored just now, and `synchronise` will start the counter again
        raised = next_epoch(rows["assignment"])
        self._record.write_in(tx, {**rows, "assignment": raised})

    async def synchronise(self) -> None:
        """Advance this broker's epochs and the stored ones to the same values, and store them if they are missing.

        After a restore, this raises the floor, and thus the leader epoch of every partition.
        """
        # A stored assignment epoch below `highest_seen` proves a restore, but only if the store is read later than
        # `highest_seen` is noted. Otherwise the read could merely be outdated.
        highest_seen = self.assignment

        async def advance(rows: Rows) -> Rows:
            """Return the epochs to store in place of `rows`."""
            stored = self._observe(rows)  # also raises `self.value` to the stored record epoch
            assignment = _past_known_epochs(stored, highest_seen=highest_seen, record_epoch=self.value)
            return {"epoch": self.value, "assignment": assignment.latest, "floor": assignment.floor}

        await self._advance_to_next_ledger()
        updated = await self._record.update(advance)
        self._observe(updated)

    async def publish(self) -> None:
        """Store this broker's record epoch for the other brokers, as soon as it rises or else after `CHECK_SECONDS`.

        The periodic check finds a higher epoch that only the ledgers of native writers have so far.
        """
        await first_completed([self._raised.wait(), asyncio.sleep(CHECK_SECONDS)])
        self._raised.clear()
        await self.synchronise()

    async def follow(self, on_change: Callable[[], Awaitable[None]]) -> None:
        """Adopt each change of the stored epochs and call `on_change`, until cancelled."""
        async with aclosing(self._namespace.context.tree.watch(self.path)) as nodes:
            async for node in nodes:
                self._observe(self._record.decode(node))
                await on_change()

    async def _advance_to_next_ledger(self) -> None:
        """Advance the record epoch to that of the next ledger that the cluster will create."""
        driver = self._namespace.client.context.driver
        self.advance_to_ledger(await driver.next_ledger_id())

    def _observe(self, rows: Rows) -> AssignmentEpoch:
        """Advance this broker's epochs to at least the stored ones, and return the stored assignment epoch."""
        latest = rows.get("assignment", UNKNOWN_EPOCH)
        floor = rows.get("floor", latest)  # up to release 0.6.0, all partitions had the latest epoch
        self.stored = AssignmentEpoch(latest, floor)
        self.value = max(self.value, rows.get("epoch", 0))
        self.assignment = max(self.assignment, latest)
        return self.stored
