"""Simulated clients that write, read, maintain and administer a few streams whose names are used again and again."""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Awaitable
from contextlib import suppress
from functools import partial

from bookkeeper import MergingPolicy, Position, Replication, StreamPolicy, Visibility, WritePolicy
from bookkeeper.client.client import BookKeeper
from bookkeeper.errors import BookKeeperError, StreamExistsError
from bookkeeper.namespace.namespace import Namespace
from bookkeeper.spark.writing.committing import commit, end_runs
from bookkeeper.spark.writing.sink_options import MergePolicy
from bookkeeper.spark.writing.tasks import Batch, TaskResult, TaskWriter
from bookkeeper.streams.catalog import layout
from bookkeeper.streams.catalog.namespaces import bind
from bookkeeper.streams.formats.binding import Binding, encode_binding
from bookkeeper.streams.segments.tags import ledger_ids
from bookkeeper.topics.catalog import Topics

from ...checkers.compaction import LONG_GRACE
from ...checkers.history import Violation
from ...checkers.records import RecordChecker, Stream
from ...world.cluster import URI
from ..ledgers.clients import Program
from ..ledgers.groups import as_group
from ..ledgers.programs import Programs, eventually
from ..simulation import Simulation
from ..streams.base import PATH, namespace_of
from .configuration import KEYED_WRITERS

NAMES = ("a", "b", "c")
TOPIC = "t"
PARTITION = f"{TOPIC}/0"
MAX_AGES = (1.0, 1.0, 3.0)
LOCK_SECONDS = 2.0


def expect_gone(namespace: Namespace, stream: Stream, before: float = math.inf) -> None:
    """Expect a deletion to survive any restore, unless its client was warned that it has no receipt."""
    if not namespace.context.decisions.missed:
        stream.gone_before = max(stream.gone_before, before)


class StreamPrograms:
    """The programs that use the namespace directly. They report every result to `checker`."""

    def __init__(self, sim: Simulation, programs: Programs) -> None:
        self._sim, self._programs, self._feature = sim, programs, sim.world.feature
        self.checker = RecordChecker(sim.cluster, sim.metadata, sim.tap, sim.fail)
        self._has_topic = "producers" in programs.configuration.programs
        self._merges = "mergers" in programs.configuration.programs
        self._epoch = 0
        self._batch: list[tuple[str, list[bytes]]] = []
        """The sink's uncommitted batch: a stream and its records for each task. Like a checkpoint, it survives."""
        self.table: dict[str, tuple[str, Program]] = {
            "stream writers": ("sw", self.write),
            "takers": ("taker", self.take_over),
            "stream readers": ("sr", self.read),
            "maintainers": ("sm", self.maintain),
            "mergers": ("mg", self.merge),
            "stream operators": ("so", self.operate),
            "sinks": ("sink", self.sink),
        }

    async def prepare(self, bk: BookKeeper) -> None:
        """Create the namespace, a stream with retention, one with records, and the topic."""
        namespace, rng = namespace_of(self._sim, bk), self._sim.world.rng_for("namespace")
        await bind(bk.context.driver.tree, PATH, encode_binding(Binding.to(URI)))
        await bk.context.driver.tree.create(
            layout.CLUSTER.below(PATH), (await bk.context.driver.instance_id() or "").encode()
        )
        replication = Replication(*self._programs.configuration.stream_quorums)
        await namespace.set_policy(StreamPolicy(replication=replication, merging=self._merging_policy()))
        if self._merges:
            await namespace.enable_merging()
        for name in NAMES[:2]:
            await namespace.create(name)
        await self._set_retention(namespace, self.checker.streams[NAMES[0]], rng)
        with suppress(BookKeeperError):
            async with namespace.open_writer(NAMES[1]) as writer:
                await writer.append_batch(payloads := self.checker.offer(2))
                self.checker.acknowledged(payloads)
        if self._has_topic:
            await self._create_topic(namespace, rng)

    def _merging_policy(self) -> MergingPolicy | None:
        """The checker of keyed streams may expect the replaced ledgers to stay."""
        run, rng = self._programs.configuration, self._sim.world.rng_for("merging")
        keeps = (run.restores and rng.random() < 0.5) or not KEYED_WRITERS.isdisjoint(run.programs)
        grace = LONG_GRACE if keeps else rng.choice((0.0, 0.0, 1.0))
        return (
            MergingPolicy(rng.choice((4000, 1 << 20, 1 << 20)), rng.choice((2, 2, 3)), grace) if self._merges else None
        )

    def after_roll_forward(self, program: Program) -> Program:
        """Make a program that consults the checker begin as `open_namespace` does, and wait for that to succeed."""

        async def run(bk: BookKeeper, rng: random.Random) -> None:
            if self.checker.suspended:
                await namespace_of(self._sim, bk).context.gate.enter()
            await program(bk, rng)

        return run

    # --- applications ---

    async def write(self, bk: BookKeeper, rng: random.Random) -> None:
        """Append to a stream or the topic's partition for a while."""
        name = PARTITION if self._has_topic and rng.random() < 0.2 else rng.choice(NAMES)
        policy = WritePolicy(
            visibility=rng.choice(list(Visibility)), roll_records=rng.choice((6, 2 if self._merges else 100))
        )
        async with namespace_of(self._sim, bk).open_writer(
            name,
            policy=policy,
            create=name != PARTITION,
            lock_timeout=LOCK_SECONDS,
            reopen=rng.random() < 0.3,
            reopen_timeout=5.0,
        ) as writer:
            for _ in range(rng.randint(1, 8)):
                await writer.append_batch(payloads := self.checker.offer(rng.randint(1, 3)))
                self.checker.acknowledged(payloads)
                self._feature("streams")
                if self._programs.stopped:
                    return
                await asyncio.sleep(rng.choice((0.0, 0.2, 0.8)))
        await asyncio.sleep(rng.random() * 2)

    async def take_over(self, bk: BookKeeper, rng: random.Random) -> None:
        """Open a writer on all streams at once, as a broker does after another has failed, so that they share reads."""
        await asyncio.sleep(rng.random() * 3)
        namespace = namespace_of(self._sim, bk)

        async def append(name: str) -> None:
            async with namespace.open_writer(name, lock_timeout=rng.choice((0, LOCK_SECONDS))) as writer:
                await writer.append_batch(payloads := self.checker.offer(1))
                self.checker.acknowledged(payloads)

        await as_group([append(name) for name in NAMES], rng)

    async def read(self, bk: BookKeeper, rng: random.Random) -> None:
        """Tail a stream from its start for a few seconds."""
        await asyncio.sleep(rng.random() * 2)
        name, payloads = rng.choice([*self.checker.streams] or NAMES), []
        if name not in (*NAMES, PARTITION):
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(rng.uniform(1, 4)), namespace_of(self._sim, bk).open_reader(name) as reader:
                while True:
                    payloads += [record.value or b"" for record in await reader.read()]
                    self.checker.delivered(payloads, from_start=True)

    async def sink(self, bk: BookKeeper, rng: random.Random) -> None:
        """Write and commit one micro-batch as Spark does. A failed batch is repeated with the same records."""
        namespace = namespace_of(self._sim, bk)
        self._batch = self._batch or [(rng.choice(NAMES), self.checker.offer(2)) for _ in range(rng.randint(1, 2))]
        batch = Batch("sink", self._epoch, f"{rng.getrandbits(64):016x}", "query", counted=True)
        written: list[TaskResult | None] = []
        try:
            for partition, records in enumerate(self._batch):
                task = TaskWriter(namespace, batch, beat_seconds=1.0)
                await task.begin()
                try:
                    await task.add([records])
                    await asyncio.sleep(rng.random())
                    written.append(await task.finish(partition))
                except BookKeeperError:
                    await task.abort()
                    raise
            merge = rng.choice((MergePolicy(), MergePolicy(target=0)))
            await commit(namespace, self._epoch, written, fingerprint=f"{self._epoch}", merge=merge, timeout=5.0)
        except BookKeeperError:
            await end_runs(namespace, written, None)
            raise
        self.checker.acknowledged([payload for _, payloads in self._batch for payload in payloads])
        self._epoch, self._batch = self._epoch + 1, []
        self._feature("sink")
        await asyncio.sleep(rng.random() * 3)

    async def maintain(self, bk: BookKeeper, rng: random.Random) -> None:
        """Purge single streams, and run `stream maintain` with grace periods of seconds instead of hours."""
        for _ in range(rng.randint(1, 8)):
            await asyncio.sleep(rng.random() * 0.6)
            if names := [name for name, stream in self.checker.streams.items() if stream.max_age]:
                await namespace_of(self._sim, bk).purge(rng.choice(names))
            if self._programs.stopped:
                return
        namespace = namespace_of(self._sim, bk)
        await namespace.maintain(orphan_grace=rng.choice((0.0, 2.0)))
        if "sinks" in self._programs.configuration.programs:
            await namespace.collect_staged(lost_after=rng.choice((0.5, 3.0)), lock_timeout=0)

    async def merge(self, bk: BookKeeper, rng: random.Random) -> None:
        """Merge the segments of a stream that has several, and sometimes give up halfway."""
        await self._programs.bad_moment(0.2 + rng.random())
        if names := [name for name, stream in self.checker.streams.items() if len(stream.segments) > 2]:
            with suppress(TimeoutError):
                async with asyncio.timeout(rng.random() * 0.3 if rng.random() < 0.15 else None):
                    await namespace_of(self._sim, bk).compact(rng.choice(names))

    # --- the operator; there is only one, so a name stands for one stream during each call ---

    async def operate(self, bk: BookKeeper, rng: random.Random) -> None:
        """Change a stream's retention, truncate it, or delete it and use its name again."""
        await asyncio.sleep(rng.random())
        deletes = await self._programs.bad_moment(rng.random() * 4) or rng.random() < 0.25
        namespace, streams, names = namespace_of(self._sim, bk), self.checker.streams, rng.sample(NAMES, len(NAMES))
        if deletes and rng.random() < 0.7:  # a successor should differ from the stream whose name it takes
            names.sort(key=lambda each: 0 if each not in streams else -1 if streams[each].max_age else 1)
        name, other = names[0], names[-1]
        stream = streams.get(name)
        if self._has_topic and rng.random() < 0.25:
            await self._replace_topic(namespace, rng)
        elif stream is None:
            await namespace.create(name, exist_ok=True)
        elif not deletes and not any(each.max_age for each in streams.values()):
            await self._set_retention(namespace, stream, rng)
        elif not deletes:
            if segments := (await namespace.info(name)).segments:
                number = rng.choice([number for number, _ in ledger_ids(segments)])
                stream.truncated_before = max(stream.truncated_before, number)
                done = await namespace.truncate(name, Position(number, 0, 0), delete=rng.random() < 0.7)
                expect_gone(namespace, stream, done.truncated.segment)
                self._feature("truncate")
        else:
            stream.doomed = True
            await namespace.delete(name, lock_timeout=LOCK_SECONDS)
            expect_gone(namespace, stream)
            with suppress(StreamExistsError):
                rename = partial(namespace.rename, lock_timeout=LOCK_SECONDS, reuse_name=True)
                renames = other in streams and rng.random() < 0.7
                await (rename(other, name) if renames else namespace.create(name))
            self._feature("reuse a name")

    def _set_retention(self, namespace: Namespace, stream: Stream, rng: random.Random) -> Awaitable[None]:
        max_age = rng.choice(MAX_AGES)
        stream.max_age = min(max_age, stream.max_age or max_age)
        return namespace.update_policy(stream.name, max_age=max_age)

    async def _replace_topic(self, namespace: Namespace, rng: random.Random) -> None:
        if stream := self.checker.streams.get(PARTITION):
            stream.doomed = True
            await Topics(namespace).delete(TOPIC)
            expect_gone(namespace, stream)
        await self._create_topic(namespace, rng)
        self._feature("reuse a name")

    async def _create_topic(self, namespace: Namespace, rng: random.Random) -> None:
        """An interrupted creation may be finished by a broker, so a retention time stays permitted until a success."""
        permitted, max_age = self.checker.retention_at_creation, rng.choice((None, MAX_AGES[-1]))
        permitted[PARTITION] = max_age or permitted.get(PARTITION)
        configs = {} if max_age is None else {"retention.ms": f"{max_age * 1000:.0f}"}
        await Topics(namespace).create(TOPIC, 1, configs)
        self.checker.streams[PARTITION].max_age = max_age

    # --- after the faults ---

    async def verify(self, bk: BookKeeper) -> None:
        """Recover every stream, and check that a reader gets all its live records."""
        namespace = namespace_of(self._sim, bk)
        for stream in list(self.checker.streams.values()):
            if self.checker.live(stream):
                await eventually(f"stream {stream.name} cannot be read", partial(self._verify, namespace, stream))

    async def _verify(self, namespace: Namespace, stream: Stream) -> None:
        live = self.checker.live(stream)
        await namespace.recover(stream.name)
        async with namespace.open_reader(stream.name, tail=False, skip_truncated=True) as reader:
            payloads = [record.value or b"" async for record in reader]
        self.checker.delivered(payloads, from_start=True)
        if missing := [record.payload for record in live if record.payload not in payloads]:
            raise Violation(f"stream {stream.name} lacks the acknowledged records {missing}")
        self._sim.report.counts["stream records verified"] += len(live)
