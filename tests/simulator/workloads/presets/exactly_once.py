"""The `sinks` workload: the exactly-once Spark sink writes batches while drivers and executors crash (spec streams
§17.6, §15.7).

A driver records a batch in the query's checkpoint, and runs three tasks on three executors. It then publishes (makes
visible) the output of each task's first successful attempt, and records the commit. An attempt may fail, crash or race
with a speculative one, and the loser keeps writing. A crashed driver is replaced by one with the same checkpoint.
Meanwhile batch jobs write to the same stream, and a collector deletes staged runs (written but unpublished batches)
that miss their heartbeats. The seed also chooses from `MERGE_POLICIES` and `CHECKPOINT_FATES`.

In the end each input number must be in its stream once, in the order of batches and partitions. Nothing of a failed
batch may be visible, and no staged run or unpublished ledger may remain.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from bookkeeper.errors import BookKeeperError, NotOwnerError
from bookkeeper.metadata.stores.records.store import Table
from bookkeeper.metadata.tree import TransactionLimits
from bookkeeper.namespace.namespace import Namespace
from bookkeeper.spark.writing.committing import commit, end_runs
from bookkeeper.spark.writing.fingerprint import fingerprint_of
from bookkeeper.spark.writing.sink_options import MergePolicy
from bookkeeper.spark.writing.tasks import UNCOUNTED, Batch, TaskResult, TaskWriter
from bookkeeper.streams.errors import EpochConflictError

from ...checkers.sinks import SinkChecker
from ..simulation import Died, Simulation
from ..streams.base import PATH, machine_of
from .base import MAX_CRASHES, SMALL_TRANSACTIONS, Preset
from .checkpoint import Checkpoint, ConcurrentDriverError

INPUT = 40
"""The number of input records of the simulated Spark query, which are consecutive integers from 0."""
PARTITIONS = 3
STREAMS = ("a", "b")
SINK = "sink"
JOBS = 3
"""How many Spark batch jobs of each kind (see `run_jobs`) must succeed alongside the streaming query."""
ATTEMPTS = 4
"""The maximum number of attempts at a simulated Spark task before its batch fails."""
LOST_AFTER = 6.0
"""Seconds without a heartbeat from its Spark tasks after which an uncommitted batch's ledgers may be deleted."""
HEARTBEAT = 1.0
MERGE_POLICIES = (MergePolicy(), MergePolicy(target=100), MergePolicy(target=0))
"""Policies for merging the small ledgers of a batch before it is published. They merge all, some and none of this
workload's ledgers. Each run picks one."""
COMMIT_SECONDS = (0.1, 20.0)
"""The Spark sink's commit timeout in seconds; each run picks one. At 0.1, most faults fail the commit and the query."""

CHECKPOINT_FATES = ("kept", "two drivers", "restored", "lost")
"""What happens to the Spark query's checkpoint; each run picks one. A lost checkpoint is replaced by an empty one with
a new query id."""

Records = dict[str, list[bytes]]
"""The payloads to write to each stream."""


class StoppedError(Exception):
    """An operator has stopped the query."""


class QueryEndedError(Exception):
    """A simulated Spark task or batch failed, and none of its records were published."""


def rows(query: str, first: int, end: int) -> list[Records]:
    """Simulate the Spark query on the integers in `range(first, end)`, and return each partition's output records. The
    query filters out multiples of 4."""
    parts: list[Records] = [{} for _ in range(PARTITIONS)]
    for number in range(first, end):
        if number % 4:
            stream = STREAMS[number % 5 == 0]
            parts[number % PARTITIONS].setdefault(stream, []).append(f"{query} {number}".encode())
    return parts


def rows_in(parts: Iterable[Records], stream: str) -> list[bytes]:
    return [row for part in parts for row in part.get(stream, [])]


@dataclass
class Job:
    """A simulated Spark batch job, which writes to the same stream as the streaming query."""

    name: str
    parts: list[Records]
    counted: bool
    done: bool = False


class SinkWorkload(Preset):
    """One run of the `sinks` workload."""

    seconds = 20.0
    fault_count = 36

    def __init__(self, sim: Simulation) -> None:
        super().__init__(sim)
        self.fate = self.rng.choice([fate for fate in CHECKPOINT_FATES if not self.calm or fate != "two drivers"])
        self.limits = self.rng.choice((SMALL_TRANSACTIONS, TransactionLimits()))
        self.commit_seconds = self.rng.choice(COMMIT_SECONDS)
        self.loss_chance = 0.02 if self.commit_seconds > 1 else 0.08
        self.merge = sim.world.rng_for("merging").choice(MERGE_POLICIES)
        self.checker = SinkChecker(sim.cluster.store)
        self.checkpoints = [Checkpoint("q1")]
        """The Spark checkpoints that a driver may start from. Outdated ones are removed when the sink rejects them."""
        self.backups: list[Checkpoint] = []
        self.lost: list[Checkpoint] = []
        """The Spark checkpoints that were discarded as a fault, kept to check that their committed batches survive."""
        self.reset = False
        self.finished: Checkpoint | None = None
        self.jobs: list[Job] = []
        self.executors: dict[str, tuple[Namespace, asyncio.Future[None]]] = {}
        """The namespace on each executor's machine, and the future of that process's death."""
        self.attempts: list[asyncio.Task[TaskResult]] = []

    def tolerate(self, error: Exception) -> None:
        """Ignore an error that an injected fault may have caused, or raise it if faults are off (`Options.calm`)."""
        if self.calm:
            raise error

    # --- tasks ---

    async def attempt(self, machine: Namespace, batch: Batch, partition: int, records: Records) -> TaskResult:
        """Run one attempt of a Spark task: write `records` to ledgers that stay invisible until the batch commits. On
        failure, abort the write."""
        writer = TaskWriter(machine, batch, beat_seconds=HEARTBEAT)
        await writer.begin()
        try:
            for stream, payloads in records.items():
                await asyncio.sleep(self.rng.choice((0.0, 0.05, 4.0)) * self.rng.random())
                if not self.calm and self.rng.random() < 0.05:
                    raise QueryEndedError("the task fails")
                await writer.add([(stream, payloads)])
            await asyncio.sleep(self.rng.choice((0.0, 0.05, 4.0)) * self.rng.random())
            self.busy()
            written = await writer.finish(partition)
            self.checker.attempted(written)
            return written
        except Exception:
            try:
                await writer.abort()
            except BookKeeperError as error:
                self.tolerate(error)
            raise

    async def task(self, batch: Batch, partition: int, records: Records) -> TaskResult | None:
        """Try a simulated Spark write task several times. Returns the first successful result, or None if all fail."""
        for _ in range(ATTEMPTS):
            while not self.live_executors():
                await asyncio.sleep(0.05)
            running = [self.begin_attempt(batch, partition, records) for _ in range(self.rng.choice((1, 1, 2)))]
            while running:
                await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
                for each in [each for each in running if each.done()]:  # not the set of `wait`, whose order varies
                    running.remove(each)
                    try:
                        return each.result()
                    except (Died, QueryEndedError):
                        continue
                    except BookKeeperError as error:
                        self.tolerate(error)
        return None

    def begin_attempt(self, batch: Batch, partition: int, records: Records) -> asyncio.Task[TaskResult]:
        machine = self.rng.choice(self.live_executors())
        doing = self.sim.begin(machine_of(machine), self.attempt(machine, batch, partition, records))
        waiting = asyncio.ensure_future(self.sim.wait(doing))
        for each in (doing, waiting):
            each.add_done_callback(lambda task: task.cancelled() or task.exception())
        self.attempts.append(doing)
        return waiting

    def live_executors(self) -> list[Namespace]:
        return [namespace for namespace, death in self.executors.values() if not death.done()]

    async def run_tasks(self, batch: Batch, parts: Sequence[Records]) -> list[TaskResult | None]:
        """Run a Spark task for each partition, even an empty one. Returns each task's result, or None if it failed."""
        return list(await asyncio.gather(*(self.task(batch, n, each) for n, each in enumerate(parts))))

    async def run_batch(
        self, namespace: Namespace, batch: Batch, parts: Sequence[Records], fingerprint: str | None, reset: bool
    ) -> None:
        """Write and commit a batch as Spark does. On failure, abort it and raise the error."""
        messages = await self.run_tasks(batch, parts)
        self.checker.offer(batch.run, messages, counted=batch.counted)
        known = None if batch.query is not None else batch  # Spark gives a query's abort only the task results
        try:
            if None in messages:
                raise QueryEndedError
            if self.cluster_faults and self.rng.random() < 0.2:
                # The commit may then be applied although the driver sees it fail.
                self.sim.cluster.faults.lose_responses_to["tree.commit"] = self.rng.randrange(1, 30)
            await commit(
                namespace,
                batch.epoch,
                messages,
                fingerprint=fingerprint,
                reset=reset,
                merge=self.merge,
                timeout=self.commit_seconds,
            )
        except (BookKeeperError, QueryEndedError):
            try:
                await end_runs(namespace, messages, known)
            except BookKeeperError as error:
                self.tolerate(error)
            raise

    def new_run(self) -> str:
        return f"{self.rng.getrandbits(64):016x}"

    # --- the query ---

    async def query(self, namespace: Namespace, checkpoint: Checkpoint) -> None:
        """Run the simulated Spark streaming query from `checkpoint` until it has processed all `INPUT` records."""
        while True:
            if self.fate == "restored" and self.rng.random() < 0.3:
                self.backups.append(checkpoint.copy())
                if self.rng.random() < 0.3:
                    raise StoppedError
            number = checkpoint.next_batch()
            first = checkpoint.end(number - 1)
            if number not in checkpoint.offsets:
                if first >= INPUT:
                    return
                end = min(first + self.rng.randrange(1, 10), INPUT)
                checkpoint.plan(number, end, self.sim.world.loop.time())
            batch = Batch(SINK, number, self.new_run(), checkpoint.query, counted=True)
            parts = rows(checkpoint.query, first, checkpoint.end(number))
            fingerprint = fingerprint_of(checkpoint.offsets[number])
            reset = self.reset and checkpoint.query in self.checker.resets
            await self.run_batch(namespace, batch, parts, fingerprint, reset)
            await asyncio.sleep(self.rng.uniform(0.0, 0.1))
            checkpoint.committed(number)
            if self.fate == "restored" and self.rng.random() < 0.2:
                raise StoppedError

    def choose_checkpoint(self) -> Checkpoint:
        """Choose the checkpoint that the Spark query restarts from: an existing one, a backup or a new empty one."""
        if self.backups and self.rng.random() < 0.5:
            self.checkpoints.append(self.backups.pop(self.rng.randrange(len(self.backups))))
        lose = self.fate == "lost" and not self.lost and self.checkpoints[0].commits
        if lose and self.rng.random() < 0.5:
            self.lost = self.checkpoints
            self.checkpoints = [Checkpoint("q2")]
        return self.rng.choice(self.checkpoints)

    async def drive(self, namespace: Namespace) -> None:
        """Restart the simulated Spark streaming query until one run of it reaches the end of the input."""
        while self.finished is None:
            checkpoint = self.choose_checkpoint()
            try:
                await self.query(namespace, checkpoint)
                self.finished = checkpoint
            except StoppedError:
                continue
            except EpochConflictError:
                self.check_refusal(checkpoint)
            except ConcurrentDriverError:
                assert self.fate == "two drivers", "a single driver saw a concurrent one"
                await asyncio.sleep(self.rng.uniform(0.0, 0.5))
            except (BookKeeperError, QueryEndedError) as error:
                self.tolerate(error)
                await asyncio.sleep(0.1)

    def check_refusal(self, checkpoint: Checkpoint) -> None:
        """Assert that the sink had a reason to reject a batch with `EpochConflictError`, and prepare the retry.

        There are three valid reasons. After a restore from a backup, `checkpoint` may be outdated, and is discarded.
        After a lost checkpoint, the sink still belongs to the old query, and the retry takes it over. Finally, two
        drivers may be running at once.
        """
        if self.fate == "restored":
            if checkpoint in self.checkpoints:
                self.checkpoints.remove(checkpoint)
            assert self.checkpoints or self.backups, "all checkpoints are refused"
            self.checkpoints = self.checkpoints or [self.backups.pop()]
        elif self.fate == "lost":
            assert checkpoint.query == "q2", "the query was refused although it owns its sink"
            self.reset = True
            self.checker.resets.add("q2")
        else:
            assert self.fate == "two drivers", "the query was refused although its checkpoint is current"

    # --- concurrent work ---

    async def run_jobs(self, namespace: Namespace, *, counted: bool) -> None:
        """Run Spark batch jobs until `JOBS` of them have succeeded. If `counted`, each job has an epoch number that
        makes it idempotent, and is retried after a failure. Otherwise a failed job is replaced by a new one."""
        while (number := sum(job.done for job in self.jobs if job.counted == counted)) < JOBS:
            name = f"job{number}" if counted else f"once{len(self.jobs)}"
            parts = [{"a": [f"{name} {part} {n}".encode() for n in range(2)]} for part in range(PARTITIONS)]
            if not counted:
                parts = parts[:1]  # a batch without an epoch must fit into one transaction
            job = next((job for job in self.jobs if job.name == name), None) or Job(name, parts, counted)
            if job not in self.jobs:
                self.jobs.append(job)
            sink = "nightly" if counted else UNCOUNTED
            batch = Batch(sink, number if counted else 0, self.new_run(), None, counted)
            try:
                await self.run_batch(namespace, batch, parts, None, reset=False)
                job.done = True
            except (BookKeeperError, QueryEndedError) as error:
                self.tolerate(error)
            await asyncio.sleep(self.rng.uniform(0.0, 1.0))

    async def collect_staged_runs(self, namespace: Namespace) -> None:
        """Keep deleting abandoned staged runs, until cancelled."""
        while True:
            await asyncio.sleep(self.rng.uniform(0.1, 1.0))
            try:
                await namespace.collect_staged(lost_after=LOST_AFTER, lock_timeout=1.0)
            except NotOwnerError:
                continue
            except BookKeeperError:
                assert self.cluster_faults, "collecting staged runs failed on a healthy cluster"

    async def executor(self, namespace: Namespace) -> None:
        """Accept tasks until the machine dies."""
        self.executors[machine_of(namespace)] = namespace, self.cluster.machine(machine_of(namespace)).death()
        await asyncio.Event().wait()

    # --- the run and its checks ---

    async def start_executors(self) -> None:
        await self.create_namespace("m")
        for machine in ("x1", "x2", "x3"):
            self.launch(machine, self.executor, crashes=MAX_CRASHES)
        self.lose_store_messages(self.loss_chance)

    async def start_preset(self) -> list[str]:
        await self.start_executors()
        self.launch("s", self.collect_staged_runs)
        for machine in ("p1", "p2") if self.fate == "two drivers" else ("p1",):
            self.launch(machine, self.drive, crashes=MAX_CRASHES)
        self.launch("pc", partial(self.run_jobs, counted=True), crashes=MAX_CRASHES)
        self.launch("pu", partial(self.run_jobs, counted=False), crashes=MAX_CRASHES)
        return list(self.clients)

    async def finish_preset(self) -> None:
        self.lose_store_messages(self.loss_chance)  # few batches get as far as their commit during the planned faults
        await self.join(*(name for name in self.clients if name.startswith("p")))
        self.lose_store_messages(0.0)
        self.cluster.faults.lose_responses_to.clear()
        await self.faults.restore_bookies()
        for attempt in self.attempts:  # a speculative attempt keeps running after another has won
            with suppress(Died, BookKeeperError, QueryEndedError):
                await self.sim.wait(attempt)
        self.stop(*self.clients)
        await self.sim.on("m", (await self.namespace("m")).collect_staged(lost_after=-1, lock_timeout=None))

    async def check(self, namespace: Namespace) -> None:
        assert not self.checker.violations, self.checker.violations
        found = {name: await self.contents(namespace, name) for name in STREAMS}
        self.check_queries(found)
        self.check_jobs(found["a"])
        keys = self.sim.cluster.store.records(Table.TREE)
        receipts = {int(match[1]) for key in keys if (match := re.search(r"/\.receipts/\d+/(\d+)$", key))}
        ledgers = [ledger async for ledger in namespace.client.list_ledgers() if ledger not in receipts]
        assert sorted(ledgers) == sorted(self.checker.published), "unpublished ledgers were left behind"
        sinks = await namespace.context.tree.children(f"{PATH}/.sinks", fresh=True)
        for sink in () if sinks is None else sinks.names:
            runs = await namespace.context.tree.children(f"{PATH}/.sinks/{sink}/staging", fresh=True)
            assert runs is None or not runs.names, f"runs of {sink} are left"

    async def contents(self, namespace: Namespace, stream: str) -> list[bytes]:
        if not await namespace.exists(stream):
            return []
        async with namespace.open_reader(stream, tail=False) as reader:
            return [record.payload async for record in reader]

    def check_queries(self, found: Records) -> None:
        assert self.finished is not None
        self.check_query(found, self.finished, len(self.finished.offsets))
        for lost in self.lost:
            known = len(lost.commits)
            counts = [count for count in range(known, len(lost.offsets) + 1) if self.holds(found, lost, count)]
            assert counts, "a committed batch of the lost query is missing"
        for records in found.values():
            queries = [record.split()[0] for record in records if record.startswith(b"q")]
            assert queries == sorted(queries), "a query continued after it lost its sink"

    def check_query(self, found: Records, checkpoint: Checkpoint, batches: int) -> None:
        for stream, records in found.items():
            own = [record for record in records if record.startswith(f"{checkpoint.query} ".encode())]
            assert own == self.expected(checkpoint, batches, stream), f"{stream} has {own}"

    def holds(self, found: Records, checkpoint: Checkpoint, batches: int) -> bool:
        try:
            self.check_query(found, checkpoint, batches)
        except AssertionError:
            return False
        return True

    def expected(self, checkpoint: Checkpoint, batches: int, stream: str) -> list[bytes]:
        wanted: list[bytes] = []
        for number in range(batches):
            wanted += rows_in(rows(checkpoint.query, checkpoint.end(number - 1), checkpoint.end(number)), stream)
        return wanted

    def check_jobs(self, found: list[bytes]) -> None:
        for job in self.jobs:
            own = [record for record in found if record.startswith(f"{job.name} ".encode())]
            expected = rows_in(job.parts, "a")
            assert own == expected or (not own and not job.done), f"{job.name} has {own}"
