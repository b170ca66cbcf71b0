"""Opens and closes the stream writer of a partition, and passes batches to it (spec broker §6.3).

A leader opens the writer only to append, or to recover another broker's segment. It keeps the writer until another
client queues for the lock, such as Spark's sink or the next leader. Batches that arrive without a writer wait in order
until one is open again. Every writer starts from the log alone, so a takeover, a hand-over and a failed append are all
the same case.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from contextlib import suppress

from ...errors import BookKeeperError, StreamNotFoundError
from ...runtime.tasks import first_completed
from ...streams.formats.segment import PRODUCER_STATE
from ...streams.formats.transactions import Participant, Transaction
from ...topics.partition_writer import PartitionWriter
from ...topics.replicas import min_quorums
from ...topics.rolling import with_rolling
from ...topics.topic import State as TopicState
from ...topics.topic import Topic
from ...topics.transactions.rules import Producer, Refused, admit
from ..encoding.produced import ProducedBatch
from ..errors import Code, KafkaError, kafka_error
from ..repeating import repeat
from .appender import Appender, Outcome
from .partition import Partition
from .producers import ProducerTable
from .shared import Shared
from .turns import Turn
from .waiting import WaitingBatches

SETTINGS_SECONDS = 1.0
"""Refused batches cause at most one read of a stream's codec and schema in this time."""

POLICY_SECONDS = 3600.0
"""How often a writer's rolling follows the stream's and the namespace's policy. Less than a new writer's `roll_age`."""

_Transactions = Mapping[int, Transaction | None]
"""The state of each producer's transaction, by producer id, as its coordinator has published it."""


class WriterManager:
    """Keeps a writer open while a partition needs one. Its task runs until the partition is closed."""

    def __init__(self, shared: Shared, partition: Partition) -> None:
        self.was_written = False
        """Whether a producer has sent the partition a batch."""
        self._shared = shared
        self._partition = partition
        self._log = partition.log
        self._waiting = WaitingBatches(shared.runtime, partition.log.name, shared.blocked_batches)
        self._batches_arrived = asyncio.Event()
        """Wakes `_admit_waiting`, which passes waiting batches to an open writer."""
        self._reconfigured = asyncio.Event()
        """Set when a change of the topic is complete, so that the writer's policy must be read again."""
        self._is_opening_early = False
        """Whether a writer is wanted although no batch waits for it."""
        self._has_tried_writer = False
        """Whether this manager has ever begun to open a writer. The cached log may lack that writer's changes."""
        self._needs_transactions = False
        """Whether the next writer must write segments that can hold transactions."""
        self._settings_valid_until = 0.0
        """Until then, the writer's codec and schema count as current."""
        partition.tasks.spawn(repeat(f"opening {self._log.name} for writing", self._run_writer), name="write")

    def append(self, batch: ProducedBatch, done: Outcome) -> None:
        """Store a batch, and call `done` exactly once. Batches are stored in the order of the calls."""
        appender = self._partition.appender
        if appender is None or self._waiting.queue or not appender.writer.is_owner:
            self._wait(batch, done)  # for a writer that owns the stream, or behind earlier batches
            return
        if batch.transactional_id is not None:
            self._wait(batch, done)  # for the state of its transaction
            return
        refusal = appender.refusal(batch)  # an error if the batch does not fit the stream's codec or schema
        if refusal is None:
            appender.append(batch, done)
        elif self._shared.runtime.now() < self._settings_valid_until:
            done(refusal)
        else:
            self._wait(batch, done)  # for the stream's settings, which may have changed

    def _wait(self, batch: ProducedBatch, done: Outcome) -> None:
        """Queue a batch, and wake the task that opens a writer and appends it. A blocked partition may refuse it."""
        is_queued = self._waiting.add(batch, done)
        if not is_queued:
            # The batch was refused because the partition is blocked, and only an open writer can unblock it. So a
            # writer must open even if the queue is empty. Otherwise the producer's retries could be refused as well.
            self._is_opening_early = True
        self._partition.writer_wanted.set()
        self._batches_arrived.set()

    def refuse_waiting(self, error: KafkaError) -> None:
        self._waiting.refuse_all(error)

    def set_topic(self, topic: Topic) -> None:
        """Give the partition its topic's current metadata, and reconfigure the writer if necessary."""
        partition = self._partition
        old = partition.topic
        # Wake `_follow_policy` when a change of the topic is complete, because only then do its streams have their new
        # settings. The topic is not READY during the change.
        was_changing = old.state is not TopicState.READY
        # A quick change can end before this broker has seen it begin, and then shows only in its result.
        has_changed = topic.configs != old.configs or min_quorums(topic) != min_quorums(old)
        if topic.state is TopicState.READY and (was_changing or has_changed):
            self._reconfigured.set()
        partition.set_topic(topic)
        if partition.appender is not None:  # tell the writer whether new segments may store batches as they came
            partition.appender.writer.allow_batches(self._shared.cluster.stores_batches(topic))

    async def open_early(self) -> None:
        """Have `_run_writer` open a writer before a producer needs it, and wait until that has succeeded or failed.

        Does nothing if the last segment is from a *native* client, which writes the stream without a broker. That
        client would lose its lock for a batch that may never come.
        """
        partition = self._partition
        with suppress(KafkaError):  # this only saves time, and the first batch asks for a writer again
            await partition.ready()
            if partition.appender is not None or self._last_writer_was_native():
                return
            self._is_opening_early = True  # until `_start_appending` or `_release` resets it
            partition.writer_wanted.set()
            await partition.until(lambda: not self._is_opening_early)

    def _last_writer_was_native(self) -> bool:
        """Return whether the newest segment lacks the flag `PRODUCER_STATE`, which only brokers set."""
        segments = self._log.ledger_segments
        return bool(segments) and not segments[-1].status & PRODUCER_STATE

    # --- the life of one writer ---

    async def _run_writer(self) -> None:
        """Wait until a writer is needed, open it, and append batches until it fails or must be released."""
        await self._wait_for_writer_request()
        if not self._needs_writer():
            return
        self._has_tried_writer = True
        writer = None
        try:
            writer = await self._open_writer()
            producers = await self._load_recovered_state(writer)
            appender = self._start_appending(writer, producers)
            await self._keep_writer(appender)
        except Exception as error:
            self._partition.write_failed_at = self._shared.runtime.now()
            self._waiting.refuse_all(kafka_error(error, Code.NOT_ENOUGH_REPLICAS))
            is_expected = isinstance(error, KafkaError | StreamNotFoundError)  # as after a move or a deletion
            if not is_expected:
                raise  # to `repeat`, which logs it and backs off
        finally:
            await self._release(writer)

    async def _wait_for_writer_request(self) -> None:
        """Wait until `writer_wanted` is set, and clear it. Reload the log if it could mislead `_needs_writer`."""
        await self._partition.writer_wanted.wait()
        # Without batches, a writer is needed only to recover an open segment. If this manager has had a writer, the
        # cached log may still show that writer's segment as open, although it is completed.
        if self._has_tried_writer and not self._expects_batches():
            # Reload it, because a needless writer would queue for the lock, which makes a deletion of the stream fail.
            with suppress(StreamNotFoundError):
                await self._log.refresh()
        # Clear the event only now, because the caller's next check also covers any request made during the reload.
        self._partition.writer_wanted.clear()

    def _needs_writer(self) -> bool:
        """Return whether there are batches to append, or another broker's segment to recover."""
        if self._partition.stopped is not None:
            return False
        return self._expects_batches() or self._log.has_open_broker_segment

    def _expects_batches(self) -> bool:
        return bool(self._waiting.queue) or self._is_opening_early

    async def _open_writer(self) -> PartitionWriter:
        """Lock and recover the stream, and return its writer.

        A broker does that for a limited number of partitions at a time, each of which holds a *turn*. A partition gives
        up its turn while it queues for another client's lock.
        """
        partition = self._partition
        turn = Turn(self._shared.turns.opening)

        async def confirm_leadership() -> None:
            """Get the turn back if it was given up, and raise `KafkaError` unless this broker is still the leader.

            `PartitionWriter.open` calls this before it locks the stream, and again before it recovers it. A deposed
            broker must not make the leader give up the lock, nor write to a topic that was created again.
            """
            await turn.take()  # does nothing if the turn is held
            await self._shared.cluster.confirm(partition.topic, partition.index)

        try:
            await turn.take()
            stream = await self._log.load_stream()
            return await PartitionWriter.open(
                stream, confirm_leadership, transactional=self._needs_transactions, on_queued=turn.give_up
            )
        finally:
            turn.give_up()

    async def _load_recovered_state(self, writer: PartitionWriter) -> ProducerTable:
        """Reload the log after a new writer's recovery, and return the state of its idempotent producers."""
        recovered_segments = await writer.recovered()  # the newest ones after the recovery, or none if they are unknown
        await self._log.refresh(recovered_segments)  # with these, the log may not need to list the segments again

        # Producers that are found by replaying the log count as last used now. The cluster's clock gives a range for
        # the present time, and its upper end keeps them from expiring early.
        now = await writer.clock.bounds()
        producers = await self._partition.stored_producers(now.latest)

        # The log and the producers' state that were just read must not come from a later writer of the stream. No such
        # writer exists if this one still owns the stream, and the log ends with the segment that its recovery left.
        # Otherwise ask the metadata store: `confirm_ownership` raises if another writer has opened the stream.
        log_matches_writer = bool(recovered_segments) and self._log.ledger_segments[-1:] == recovered_segments[-1:]
        if not (log_matches_writer and writer.is_owner):
            await writer.confirm_ownership()
        return producers

    def _start_appending(self, writer: PartitionWriter, producers: ProducerTable) -> Appender:
        """Make a new writer the partition's appender, and give it the batches that have waited for it."""
        partition = self._partition
        # Tell the writer whether its segments may store producers' batches as they came.
        writer.allow_batches(self._shared.cluster.stores_batches(partition.topic))
        # Only completed segments can move from the bookies to the cluster's bucket. If there is a bucket, this limit
        # makes the writer roll before open segments fill the bookies' disks.
        writer.limit_size(self._shared.bucket.segment_limit)
        appender = Appender(self._shared, writer, self._log, partition.stable, producers, partition.cache_key)
        partition.appender = appender
        if writer.transactional and not partition.stable.in_use:
            partition.track_transactions()
        partition.stable.set_writing(True)  # from here on, the appender tells it of the records of transactions
        self._is_opening_early = False

        # Batches in transactions need a metadata read first. If there are any, `_admit_waiting` takes the whole queue.
        has_transactions = any(waiting.batch.transactional_id is not None for waiting in self._waiting.queue)
        if not has_transactions:
            self._append_waiting(appender, self._waiting.batches(), transactions={})
        partition.changed()  # wakes the requests that wait for the recovery, and `open_early`
        return appender

    async def _keep_writer(self, appender: Appender) -> None:
        """Do an open writer's background work, and return when that writer must be closed."""
        writer = appender.writer
        await first_completed(
            [
                *writer.reasons_to_close(),  # these end if another client wants the lock, or it is lost or in doubt
                self._follow_policy(writer),  # ends if the topic needs other quorums
                self._admit_waiting(appender),  # ends if a waiting batch needs a new writer
            ]
        )
        self._record_health(appender)

    def _record_health(self, appender: Appender) -> None:
        """Note how a writer has ended, for the metric of unwritable partitions.

        A writer that no longer owns the stream has failed. One that still does, and has stored a batch, shows that any
        earlier failure is over.
        """
        if not appender.writer.is_owner:
            self._partition.write_failed_at = self._shared.runtime.now()
        elif appender.has_stored_a_batch:
            self._partition.write_failed_at = -math.inf  # as if no write had ever failed

    async def _release(self, writer: PartitionWriter | None) -> None:
        """Close the writer, if one was opened, and ask for the next one if batches are waiting."""
        partition = self._partition
        partition.appender = None  # further batches wait for the next writer
        self._is_opening_early = False  # `open_early` stops waiting, even if no writer could be opened
        partition.stable.set_writing(False)  # without an appender, `stable` must search the log for transactions
        if writer is not None and self._is_being_deleted():
            await writer.abort()  # the deletion waits for the lock, and has no use for a completed segment
        elif writer is not None:
            await writer.close(self._shared.turns.closing)  # waits for a turn to close, and completes the segment
        if self._waiting.queue:
            partition.writer_wanted.set()
            self._batches_arrived.set()
        partition.changed()

    def _is_being_deleted(self) -> bool:
        topic = self._partition.topic
        current = self._shared.cluster.topics.get(topic.name)
        return current is not None and current.id == topic.id and current.state is TopicState.DELETING

    async def _follow_policy(self, writer: PartitionWriter) -> None:
        """Keep an open writer's settings current. Return if its quorums are outdated, which needs a new writer.

        Runs after each change of the topic, and every `POLICY_SECONDS`. The partition's *policy* combines the settings
        of its topic, stream and namespace. Where possible the open writer is changed, because a new writer needs a new
        segment, and so a full ensemble of bookies.
        """
        partition = self._partition
        # A new writer has loaded its stream's policy, but knows nothing of the topic's configs. If the topic has no
        # configs, the loop need not run at once, which saves a metadata read during a takeover.
        if not partition.topic.configs:
            await self._until_policy_is_due()
        while True:
            self._reconfigured.clear()
            policy = await self._shared.cluster.catalog.policy(partition.topic, partition.index)
            if await writer.has_outdated_quorums(min_quorums(partition.topic)):
                return
            writer.set_rolling(with_rolling(partition.topic, policy, has_bucket=self._shared.bucket.is_enabled))
            await writer.apply_format()  # rolls the open segment if `set_topic` has chosen another format for batches
            await self._until_policy_is_due()

    async def _until_policy_is_due(self) -> None:
        """Wait until the topic is reconfigured, or for `POLICY_SECONDS`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(POLICY_SECONDS):
                await self._reconfigured.wait()

    # --- waiting batches ---

    async def _admit_waiting(self, appender: Appender) -> None:
        """Append the batches that wait for a read of the metadata store. Return if one needs a new writer.

        A batch in a transaction needs the state of that transaction. One that does not fit the stream's record format
        or row schema needs the stream's current settings.
        """
        while True:
            await self._batches_arrived.wait()
            self._batches_arrived.clear()
            # What is read below may be outdated for a batch that arrives later, so that batch waits for the next pass.
            batches = self._waiting.batches()
            if await self._detect_outdated_settings(appender, batches):
                return  # a new writer loads the current settings
            try:
                transactions = await self._read_transactions(batches)
            except BookKeeperError as error:
                self._waiting.refuse_all(kafka_error(error, Code.NOT_ENOUGH_REPLICAS))
                continue
            if not appender.writer.is_owner:  # it may have lost the stream during the reads
                return
            needs_new_writer = self._append_waiting(appender, batches, transactions)
            if needs_new_writer:
                return

    async def _detect_outdated_settings(self, appender: Appender, batches: list[ProducedBatch]) -> bool:
        """Return whether the stream's codec or schema has changed since the writer was opened.

        That takes a metadata read, so it is checked only if the writer would refuse one of these batches. Settings that
        turn out unchanged are trusted for `SETTINGS_SECONDS`.
        """
        now = self._shared.runtime.now
        if now() < self._settings_valid_until:
            return False  # the codec and schema were checked less than `SETTINGS_SECONDS` ago
        accepts_all = all(appender.refusal(batch) is None for batch in batches)
        if accepts_all:
            return False
        if await appender.writer.is_outdated():
            return True
        self._settings_valid_until = now() + SETTINGS_SECONDS
        return False

    async def _read_transactions(self, batches: list[ProducedBatch]) -> _Transactions:
        """Read the current state of the transactions to which these batches belong, if any do."""
        producer_ids = [batch.producer_id for batch in batches if batch.transactional_id is not None]
        if not producer_ids:
            return {}
        return await self._shared.notices.read(producer_ids)

    def _append_waiting(self, appender: Appender, batches: list[ProducedBatch], transactions: _Transactions) -> bool:
        """Append or refuse those of these batches that still wait, oldest first. Return whether a new writer is needed.

        A new writer is needed if a batch belongs to a transaction, and this writer's segments cannot hold transactions.
        That batch and the later ones then stay queued.
        """
        queue = self._waiting.queue
        for batch in batches:
            still_waits = bool(queue) and queue[0].batch is batch
            if not still_waits:  # it was refused meanwhile, and a later batch may have taken its place
                continue

            # Decide on the batch: it must fit the stream's codec and schema, and its transaction must be open.
            refusal = appender.refusal(batch)
            serial = 0  # that of the batch's transaction, or 0 if it is admitted to none
            if refusal is None and batch.transactional_id is not None:
                try:
                    serial = self._transaction_serial(batch, transactions)
                except Refused as error:
                    refusal = kafka_error(error, Code.INVALID_TXN_STATE)
            is_in_transaction = serial != 0
            if is_in_transaction and not appender.writer.transactional:
                self._needs_transactions = True
                return True

            done = self._waiting.take_oldest().done
            if refusal is None:
                appender.append(batch, done, serial)
            else:
                done(refusal)
        self._waiting.note_progress()
        return False

    def _transaction_serial(self, batch: ProducedBatch, transactions: _Transactions) -> int:
        """Return the serial number of a batch's transaction. Raises `Refused` unless it is open for this partition."""
        assert batch.transactional_id is not None
        topic = self._partition.topic
        producer = Producer(batch.transactional_id, batch.producer_id, batch.producer_epoch)
        participant = Participant(topic.name, topic.id, self._partition.index)
        return admit(transactions[producer.id], producer, participant)
