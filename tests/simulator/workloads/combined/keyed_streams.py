"""Simulated clients that write, read, compact and administer keyed streams, and the partition of a compacted topic."""

from __future__ import annotations

import asyncio
import contextvars
import random
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from itertools import count

from bookkeeper import CompactionPolicy, RetentionMode, RetentionPolicy, StreamPolicy, WritePolicy
from bookkeeper.client.client import BookKeeper
from bookkeeper.errors import BookKeeperError, NoSuchLedgerOnMetadataError, StreamMetadataError, StreamStateError
from bookkeeper.metadata.stores.records.store import Record, Table
from bookkeeper.namespace.namespace import Namespace
from bookkeeper.streams.dlsn import DLSN, position_text
from bookkeeper.streams.errors import CorruptEntryError, StalePositionError, TruncatedError
from bookkeeper.streams.formats.codec import Compression
from bookkeeper.streams.formats.keyed import Codec, KeyedRecord
from bookkeeper.streams.reading.reader import StreamReader
from bookkeeper.streams.reading.segment_list import retained
from bookkeeper.streams.reading.starts import EARLIEST, SequenceId, StartAt, TxId
from bookkeeper.streams.stream import Stream
from bookkeeper.topics.catalog import Topics
from bookkeeper.topics.errors import TopicNotFoundError

from ...checkers.compaction import CLOCK_ERROR, LEDGER_RECORD, LONG_GRACE, CompactionChecker
from ...checkers.history import Violation
from ...checkers.keyed_log import KeyedLog
from ...checkers.records import RecordChecker
from ...faults.nemesis import Nemesis
from ...faults.plan import COMPACTION_STEP
from ...world.loop import MACHINE
from ...world.world import EPOCH_MS, Incarnation
from ..ledgers.clients import Program
from ..ledgers.programs import Programs, eventually
from ..simulation import Simulation
from ..streams.base import namespace_of
from .streams import LOCK_SECONDS, expect_gone

NAMES = ("x", "y")
TOPIC = "table"
PARTITION = f"{TOPIC}/0"
SUBSCRIBER = "subscriber"
MAX_AGE = 4.0
FINAL_ROUNDS = 8

NEVER_BY_COMPACTION = (
    CorruptEntryError, NoSuchLedgerOnMetadataError, StalePositionError, StreamMetadataError, StreamStateError,
    TruncatedError,
)  # fmt: skip
"""Errors that a reader may get only if its stream is truncated, renamed or deleted."""


class KeyedPrograms:
    """The programs that use compacted streams without a broker. They report every result to `checker`."""

    def __init__(self, sim: Simulation, programs: Programs, records: RecordChecker, nemesis: Nemesis) -> None:
        self._sim, self._programs, self._nemesis, self._now = sim, programs, nemesis, sim.world.loop.time
        self._rng = rng = sim.world.rng_for("compaction")
        self.has_topic = "keyed producers" in programs.configuration.programs
        self._names = (PARTITION,) if self.has_topic else NAMES
        self.policy = CompactionPolicy(
            min_lag=rng.choice((0.0, 0.0, 1.0)),
            max_lag=rng.choice((None, 2.0)),
            min_dirty_ratio=rng.choice((0.0, 0.0, 0.5)),
            delete_retention=rng.choice((0.0, 0.0, 2.0)),
            grace=LONG_GRACE if rng.random() < 0.3 + 0.6 * programs.configuration.restores else rng.choice((0.0, 1.0)),
        )
        self._keys = [b"", *(b"key %d" % number for number in range(rng.choice((2, 6, 14))))]
        self._padding, self._crash_chance = rng.choice((0, 0, 0, 150, 150, 8000)), rng.choice((0.0, 0.05, 0.2))
        self._serials, self._records = count(), records
        self.checker = CompactionChecker(sim.cluster, sim.metadata, records, self._names, self.policy)
        sim.tap.entry_listeners.append(self.checker.contents.add)
        records.on_restore = self.checker.restored
        self._next_listener, sim.cluster.store.on_change = sim.cluster.store.on_change, self._store_changed
        self.table: dict[str, tuple[str, Program]] = {
            "keyed writers": ("cw", self.write),
            "keyed readers": ("cr", self.read),
            "subscribers": ("cs", self.subscribe),
            "compactors": ("cc", self.compact),
            "keyed operators": ("co", self.operate),
        }

    async def prepare(self, bk: BookKeeper) -> None:
        """Create the compacted topic, or else one stream with compaction and one that may be without."""
        for name in self._names:
            await self._create(namespace_of(self._sim, bk), name, name != NAMES[1] or self._rng.random() < 0.3)

    def offer(self, rng: random.Random) -> list[KeyedRecord]:
        """Return a batch of new values and tombstones. A header makes each record unique."""
        keys, now_ms = self._keys, EPOCH_MS + int(self._sim.world.loop.time() * 1000)  # the checker needs true times
        serials = [b"%d" % next(self._serials) for _ in range(rng.randint(1, 5))]
        values = (None, None, b"", *[b"v" * (1 + self._padding)] * 5)
        return [KeyedRecord(rng.choice(values), rng.choice(keys), (("serial", each),), now_ms) for each in serials]

    def _choose(self, rng: random.Random) -> str:
        return self._names[0] if rng.random() < 0.75 else self._names[-1]

    # --- faults in the middle of a compaction ---

    def _store_changed(self, topic: Table, key: str, record: Record | None) -> None:
        if self._next_listener is not None:
            self._next_listener(topic, key, record)
        if (
            LEDGER_RECORD.search(key)
            and isinstance(process := MACHINE.get(), Incarnation)
            and not self._programs.stopped
        ):
            delay = self._rng.choice((0.0, 0.01, 0.05)) * self._rng.random()
            self._sim.world.loop.call_later(delay, self._interrupt, process, context=contextvars.Context())

    def _interrupt(self, process: Incarnation) -> None:
        """Release the faults that wait for a compaction, and sometimes kill or pause the process that runs it."""
        self._nemesis.trigger(COMPACTION_STEP)
        if process.alive and not self._programs.stopped and self._rng.random() < self._crash_chance:
            if self._rng.random() < 0.5:
                self._sim.world.feature("a crash during compaction")
                process.machine.kill()
            else:
                process.machine.stall(self._rng.uniform(0.3, 2))
                self._sim.cluster.faults.stalled.set()

    # --- applications ---

    async def write(self, bk: BookKeeper, rng: random.Random) -> None:
        """Append a few batches. Their segments are short, because only completed ones are compacted."""
        await asyncio.sleep(rng.random() * (8 if self.has_topic else 0.5))
        policy = WritePolicy(roll_records=rng.choice((6, 20)), compression=rng.choice(list(Compression)))
        namespace, name = namespace_of(self._sim, bk), self._choose(rng)
        if policy.roll_records == 20 and policy.compression is Compression.NONE:
            await self._produce(namespace, name, rng)
            return
        async with namespace.open_writer(name, policy=policy, lock_timeout=LOCK_SECONDS, keyed=True) as writer:
            for _ in range(rng.randint(1, 2 if self.has_topic else 8)):
                records = self.offer(rng)
                stored = await writer.append_batch([each.encode() for each in records], as_sets=rng.random() < 0.2)
                self.checker.acknowledged(records, stored.sequence_ids[0])
                if self._programs.stopped:
                    return
                await asyncio.sleep(rng.choice((0.0, 0.2, 0.8)))

    async def _produce(self, namespace: Namespace, name: str, rng: random.Random) -> None:
        """Write through a topic producer from several tasks. It stays usable after a failure or a timeout."""

        async def send(delay: float, patience: float | None) -> None:
            await asyncio.sleep(delay)
            with suppress(BookKeeperError, TimeoutError):
                async with asyncio.timeout(patience):
                    stored = await producer.send_batch(records := self.offer(rng), partition=int(partition or 0))
                self.checker.acknowledged(records, stored[0].offset)

        topic, _, partition = name.partition("/")
        async with namespace.topics.open_producer(topic, lock_timeout=LOCK_SECONDS) as producer:
            await asyncio.gather(*(send(rng.choice((0, 0, 0.8)), rng.choice((None, None, 0.02))) for _ in range(4)))

    async def read(self, bk: BookKeeper, rng: random.Random) -> None:
        """Read slowly from the start, a saved position, an offset or a transaction id."""
        await asyncio.sleep(rng.random() * 2)
        if (log := self.checker.log(name := self._choose(rng))) is None:
            return
        if "mergers" in self._programs.configuration.programs and len(log.stream.segments) > 2 and rng.random() < 0.6:
            with self._reading(log, name):
                await self._read_planned(namespace_of(self._sim, bk), log, rng.random())
            return
        starts: list[tuple[StartAt | str, int]] = [(EARLIEST, 0)]
        starts += rng.sample(log.checkpoints, min(2, len(log.checkpoints)))
        if log.completed:
            row = rng.choice(log.completed)
            first = next(each for each in log.completed if each.txid >= row.txid)
            starts += [(SequenceId(row.offset), row.offset), (TxId(row.txid), first.offset)]
        (start, offset), tail = rng.choice(starts), rng.random() < 0.3
        with suppress(TimeoutError), self._reading(log, name):
            async with asyncio.timeout(rng.uniform(1, 4)):
                await self._read_from(namespace_of(self._sim, bk), log, start, offset, tail, rng.choice((0, 0.1, 0.4)))

    async def _read_planned(self, namespace: Namespace, log: KeyedLog, delay: float) -> None:
        """List the completed segments and read them later, as Spark does, when their ledgers may have been replaced."""
        name, since = log.stream.name, self._now()
        history = (await Stream.load(namespace.context, name)).history
        planned = [each for each in retained(await history.segments()) if each.completed]
        await asyncio.sleep(delay)
        with suppress(BookKeeperError):  # other clients seldom replace and delete a ledger within this time
            await namespace.compact(name)
            if 0 < self.policy.grace < LONG_GRACE:
                await asyncio.sleep(self.policy.grace + CLOCK_ERROR)
                await namespace.compact(name)
        for segment in planned:
            records = {
                member.sequence_id + each.position - 1: KeyedRecord.decode(each.payload)
                async for member, _, visible, _ in history.cursor(segment).entries(segment.first)
                for each in visible
            }
            if self.checker.is_current(log, name):
                offsets = range(segment.sequence_id, segment.sequence_id + segment.records)
                self.checker.delivered(log, offsets, records, since)

    async def _read_from(
        self, namespace: Namespace, log: KeyedLog, start: StartAt | str, offset: int, tail: bool, pause: float
    ) -> None:
        name, since, end = log.stream.name, self._now(), len(log.completed)
        async with namespace.open_reader(name, start, tail=tail) as reader:
            while (reached := await self._read_some(reader, log, name, offset, since)) is not None:
                offset = reached
                await asyncio.sleep(pause)
        if self.checker.is_current(log, name):
            self.checker.delivered(log, range(offset, end), {}, since)

    async def _read_some(self, reader: StreamReader, log: KeyedLog, name: str, offset: int, since: float) -> int | None:
        """Check a reader's next records. Returns the offset after them, or None if the reader should stop."""
        if not (records := await reader.read(4)) or not self.checker.is_current(log, name):
            return None
        rows = log.rows()
        for record in records:
            at = record.sequence_id
            self.checker.delivered(log, range(offset, at + 1), {at: KeyedRecord.decode(record.payload)}, since)
            if (record.position, record.txid) != (rows[at].position, rows[at].txid):
                raise Violation(f"{rows[at]} of {name} has moved to {record.position!r} with txid {record.txid}")
            offset = at + 1
        log.checkpoints.append((position_text(reader.position), offset))
        self._sim.report.counts["keyed records read"] += len(records)
        return offset

    @contextmanager
    def _reading(self, log: KeyedLog, name: str) -> Iterator[None]:
        try:
            yield
        except NEVER_BY_COMPACTION as error:
            if self.checker.is_current(log, name) and not log.may_be_truncated:
                raise Violation(f"a reader of {name} failed with {error!r}") from error

    async def subscribe(self, bk: BookKeeper, rng: random.Random) -> None:
        """Read and acknowledge as a subscriber for a moment, and then fall behind."""
        namespace, name, since = namespace_of(self._sim, bk), self._names[0], self._now()
        if (log := self.checker.log(name)) is not None:
            with suppress(TimeoutError), self._reading(log, name):
                opening = namespace.open_reader(name, subscriber=SUBSCRIBER, lock_timeout=1.0, skip_truncated=True)
                async with opening as reader, asyncio.timeout(rng.uniform(0.1, 1)):
                    if self.checker.is_current(log, name):
                        await self._acknowledge(reader, log, name, since)
        await asyncio.sleep(rng.random() * 4)

    async def _acknowledge(self, reader: StreamReader, log: KeyedLog, name: str, since: float) -> None:
        offset = sum(row.position < reader.position for row in log.rows().values())
        if log.unread is None:  # a compaction in progress may still remove records of the completed segments
            log.unread = max(len(log.completed), offset)  # a restored position can lie in an open segment
        while (reached := await self._read_some(reader, log, name, offset, since)) is not None:
            offset, log.unread = reached, max(log.unread, reached)
            await reader.ack()
            self._sim.world.feature("subscriber")

    async def compact(self, bk: BookKeeper, rng: random.Random) -> None:
        """Compact a stream: as `stream compact` does, or with memory for few keys and no patience with other runs."""
        await self._programs.bad_moment(0.5 + rng.random() * 2.5)
        namespace, name = namespace_of(self._sim, bk), self._choose(rng)
        if rng.random() < 0.5:
            done = await namespace.compact(name, force=rng.random() < 0.5)
        else:
            stream = await Stream.load(namespace.context, name)
            policy, memory = (await stream.settings.policy()).compaction, rng.choice((600, 1500, 1 << 20))
            try:
                async with asyncio.timeout(rng.random() * 0.4 if rng.random() < 0.2 else None):
                    done = await stream.compact(policy, memory=memory, orphan_grace=rng.choice((0.0, 2.0)))
            except TimeoutError:
                self._sim.world.sometimes("compaction: cancelled")
                return
        if done.passes > 1:
            self._sim.world.sometimes("compaction: several passes")

    # --- the operator; there is only one, so a name stands for one stream during each call ---

    async def operate(self, bk: BookKeeper, rng: random.Random) -> None:
        """Change a stream's policy, truncate it, or delete it and use its name again."""
        namespace, name, action = namespace_of(self._sim, bk), self._choose(rng), rng.random()
        await asyncio.sleep(0.5)
        if (log := self.checker.log(name)) is None:
            await self._create(namespace, name, True)
            return
        if not log.stream.doomed:
            await asyncio.sleep(rng.random() * 3)
            await self._programs.bad_moment(rng.random() * 3)
        if self._programs.stopped:
            return
        if log.stream.doomed or action < 0.3:
            await self._delete(namespace, log)
            if not self.has_topic and rng.random() < 0.6:
                await namespace.rename(NAMES[name == NAMES[0]], name, lock_timeout=LOCK_SECONDS, reuse_name=True)
            else:
                await self._create(namespace, name, rng.random() < 0.7)
            self._sim.world.feature("reuse a name")
        elif action < 0.6 and log.completed:
            row = rng.choice(log.completed)
            log.truncated_to = max(log.truncated_to, row.offset)
            done = await namespace.truncate(name, row.position, delete=rng.random() < 0.7)
            expect_gone(namespace, log.stream, done.truncated.segment)
            self._sim.world.feature("truncate")
        else:
            await self._configure(namespace, log, self.policy if rng.random() < 0.8 else None, rng.random() < 0.6)

    async def _create(self, namespace: Namespace, name: str, compacts: bool) -> None:
        if self.has_topic:
            await Topics(namespace).create(TOPIC, 1, _topic_configs(self.policy, False))
        else:
            await namespace.create(name)
            if self._rng.random() < 0.3:
                await self._write_keyless(namespace, name)
            if log := self.checker.log(name):
                await self._configure(namespace, log, self.policy if compacts else None, False)

    async def _write_keyless(self, namespace: Namespace, name: str) -> None:
        """Store records without a key among others, which is possible only before compaction is enabled."""
        records = [replace(each, key=None) for each in self.offer(self._rng)]
        records += self.offer(self._rng)
        with suppress(BookKeeperError):
            async with namespace.open_writer(name, lock_timeout=LOCK_SECONDS, keyed=True) as writer:
                stored = await writer.append_batch([each.encode() for each in records])
                self.checker.acknowledged(records, stored.sequence_ids[0])

    async def _configure(
        self, namespace: Namespace, log: KeyedLog, policy: CompactionPolicy | None, expires: bool
    ) -> None:
        log.compacts |= policy is not None
        log.stream.max_age = MAX_AGE if expires else log.stream.max_age
        if self.has_topic:
            await Topics(namespace).configure(TOPIC, lambda _: _topic_configs(policy, expires))
        else:
            retention = RetentionPolicy(RetentionMode.AUTO, MAX_AGE) if expires else None
            wanted = StreamPolicy(retention, codec=Codec.KV1, compaction=policy)
            await namespace.set_policy(wanted, log.stream.name, replace=True)

    async def _delete(self, namespace: Namespace, log: KeyedLog) -> None:
        log.stream.doomed = True
        if self.has_topic:
            with suppress(TopicNotFoundError):
                await Topics(namespace).delete(TOPIC)
        else:
            await namespace.delete(log.stream.name, lock_timeout=LOCK_SECONDS)
            expect_gone(namespace, log.stream)

    # --- after the faults ---

    def _logs(self) -> list[KeyedLog]:
        return [*filter(None, map(self.checker.log, self._names))]

    async def verify(self, bk: BookKeeper) -> None:
        """Recover every stream, and check that a reader gets what the model has. Finishes interrupted deletions."""
        for log in self._logs():
            step = partial(self._delete if log.stream.doomed else self._verify, namespace_of(self._sim, bk), log)
            await eventually(f"stream {log.stream.name} cannot be read or deleted", step)

    async def _verify(self, namespace: Namespace, log: KeyedLog) -> None:
        await namespace.recover(name := log.stream.name)
        await self._read_from(namespace, log, EARLIEST, 0, False, 0)
        if not log.may_be_truncated:
            await _check_time_search(namespace, name)
            if (counted := await namespace.count(name)) != len(log.visible()):
                raise Violation(f"{name} has {len(log.visible())} records, but {counted} are counted")
            if log.checkpoints:
                await self._read_from(namespace, log, *self._rng.choice(log.checkpoints), False, 0)

    async def release(self, bk: BookKeeper) -> None:
        """Remove all that holds compaction back: subscribers, the dirty ratio, and grace periods that have begun."""
        namespace, delay = namespace_of(self._sim, bk), 1.5 if self.has_topic else 0.0  # a broker must set a timer
        policy = replace(self.policy, min_dirty_ratio=0.0, delete_retention=delay, grace=delay)
        self.checker.guards_grace = False
        for name, stream in [*self._records.streams.items()]:
            if name.rpartition(".restored-")[0] in self._names:  # it has the former policy
                stream.doomed = True
                await namespace.delete(name, lock_timeout=LOCK_SECONDS)
        for log in self._logs():
            log.unread = None
            await namespace.subscriptions(log.stream.name).delete(SUBSCRIBER)
            try:
                await self._configure(namespace, log, policy, False)
            except TopicNotFoundError:  # a broker would finish an interrupted creation, but none runs now
                await Topics(namespace).finish(TOPIC)
                raise
        for machine in self._sim.world.machines.values():
            machine.wall_offset_ms = int(2000 * LONG_GRACE)

    async def await_cleanup(self, bk: BookKeeper) -> None:
        """Check that `stream maintain` leaves only each key's last value, and no unused ledger."""
        for rounds in count():
            left = [f"{row} of {log.stream.name}" for log in self._logs() for row in log.obsolete()]
            if not (left := left + [f"the unused ledger {each}" for each in self.checker.leaked()]):
                break
            if rounds == FINAL_ROUNDS:
                raise Violation(f"{left[0]} remains after {rounds} rounds of maintenance")
            await asyncio.sleep(0.1 * rounds**2)
            await namespace_of(self._sim, bk).maintain(orphan_grace=0.0)
        await self.verify(bk)


async def _check_time_search(namespace: Namespace, name: str) -> None:
    """A writer whose clock is behind has dated its records ahead. Compaction may remove records meanwhile."""

    async def times() -> list[tuple[DLSN, int]]:
        async with namespace.open_reader(name, tail=False) as reader:
            return [(each.position, each.timestamp) async for each in reader if each.timestamp is not None]

    stored = await times()
    for _, ms in stored[:: len(stored) // 3 + 1]:
        found = await namespace.position_for(name, time=datetime.fromtimestamp(ms / 1000, UTC))
        if (missed := {each for each in stored if each[0] < found and each[1] >= ms}) and missed & {*await times()}:
            raise Violation(f"{name}: a search for the time {ms} has missed {min(missed)}")


def _topic_configs(policy: CompactionPolicy | None, expires: bool) -> dict[str, str | None]:
    """Express a compaction policy, and optionally retention for `MAX_AGE`, as Kafka's topic configurations."""

    def millis(seconds: float | None) -> str | None:
        return None if seconds is None else f"{seconds * 1000:.0f}"

    configs = {"cleanup.policy": "delete", "retention.ms": millis(MAX_AGE) if expires else "-1", "segment.ms": "1000"}
    if policy is None:
        return configs
    return configs | {
        "cleanup.policy": "compact,delete" if expires else "compact",
        "min.compaction.lag.ms": millis(policy.min_lag),
        "max.compaction.lag.ms": millis(policy.max_lag),
        "min.cleanable.dirty.ratio": f"{policy.min_dirty_ratio}",
        "delete.retention.ms": millis(policy.delete_retention),
        "file.delete.delay.ms": millis(policy.grace),
    }
