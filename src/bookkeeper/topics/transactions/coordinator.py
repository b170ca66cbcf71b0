"""Coordinates the transactional ids in one log of the offsets topic, under its lock (spec broker §10.1 to §10.3).

A change is applied in memory, appended to the log, and only then published as a notice. The append of a decision is the
commit point. An abort then waits for each participant, and logs the records that were hidden, for a restore.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Collection
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from itertools import islice

from ...errors import BookKeeperError, NoSuchLedgerError, NotOwnerError, RecordExists
from ...metadata.tree import Create, Delete, Write
from ...runtime import TaskScope
from ...runtime.shielding import shielded
from ...runtime.steps import in_steps
from ...runtime.waiting.backoff import Backoff, Pauses
from ...streams.dlsn import DLSN
from ...streams.formats.transactions import Participant, State, Transaction
from ...streams.operations import Streams
from ...streams.transactions.notices import NOTICE
from ..catalog import Topics
from ..groups import Change, apply_transactions, encode_ids
from ..partition_writer import GroupLogWriter
from . import rules
from .aborts import NOTHING, Aborts, Span, stream_of
from .carried import hidden_row
from .restoring import complete_notices
from .rules import Activity, Producer, Reason, Refused

log = logging.getLogger(__name__)

RETRY = Backoff(first=0.05, longest=2.0)

WAIT_SECONDS = 5.0
"""How long a request waits for the previous transaction to finish, which spares its client a backoff."""

CLOSE_SECONDS = 1.0
"""How long closing waits for the notices of the last commits."""

NOTICE_SECONDS = 300.0
"""The notice of an idle producer is deleted after this time, which exceeds any delay of a write."""

WARNING_SECONDS = 60.0


@dataclass(slots=True)
class _Notice:
    """The coordinator's view of a published record."""

    used_at: float
    transaction: Transaction | None = None
    version: int | None = None
    """None if the record must be read first."""
    writing: asyncio.Lock = field(default_factory=asyncio.Lock)


class TransactionCoordinator:
    """Serves the ids in `stored` until `close`. `append` queues a change in the log that `writer` owns.

    Calls raise `Refused`, or another `BookKeeperError` if they should be repeated at the current coordinator.
    """

    def __init__(
        self,
        namespace: Streams,
        stored: dict[str, Transaction],
        writer: GroupLogWriter,
        append: Callable[[Change], asyncio.Future[DLSN]],
        max_ids: float = math.inf,
    ) -> None:
        self.stored = stored
        self._max_ids, self._warned_at = max_ids, -math.inf
        self._changes = 0
        self._namespace, self._context, self._now = namespace, namespace.context, namespace.context.runtime.now
        self._writer, self._append = writer, append
        self._aborts, self._catalog = Aborts(namespace), Topics(namespace)
        self._latest: asyncio.Future[DLSN] | None = None
        self._notices: dict[int, _Notice] = {}
        self._loaded = Activity(self._now(), -math.inf)
        self._unfinished = {name: (self._now(), self._loaded) for name, each in stored.items() if each.is_unfinished}
        """When this coordinator first saw each unfinished transaction, and its last activity."""
        self._finishing: dict[str, asyncio.Task[None]] = {}
        self._starting, self._started, self._closing = asyncio.Lock(), False, False
        self._tasks = TaskScope(self._context.runtime, "transactions")

    async def close(self) -> None:
        """Stop, after a brief wait to publish commits. Without a successor, readers would not see their records."""
        self._closing = True
        commits = [task for name, task in self._finishing.items() if self.stored[name].state is State.COMMITTED]
        try:
            if commits and self._writer.is_owner:
                await asyncio.wait(commits, timeout=CLOSE_SECONDS)
        finally:
            await self._tasks.close()

    async def start(self) -> None:
        """Resume the work of the previous coordinator. Idempotent."""
        async with self._starting:
            if self._started:
                return
            await complete_notices(self._namespace)
            published = [each for each in await self._context.notices.all() if each.name in self.stored]
            self._notices = {each.producer_id: _Notice(self._now()) for each in published}
            outdated = {each.name for each in published if each != self.stored[each.name]}
            for name in sorted(outdated | self._unfinished.keys()):
                self._finish_later(name)
            self._started = True

    @property
    def unfinished(self) -> list[Transaction]:
        return [self.stored[name] for name in self._unfinished]

    async def confirm(self) -> None:
        """Return once the state in memory is known to be durable and current."""
        await self._durable()
        await self._writer.confirm_ownership()

    async def encoded_ids(self) -> list[bytes]:
        """Encode the ids for a snapshot in steps. The result is current until the caller awaits, although it may still
        have ids that have just expired."""
        before = self._changes
        lines = [encode_ids(some) async for some in in_steps([*self.stored.values()])]
        changed = [*islice(reversed(self.stored.values()), self._changes - before)]
        return [*lines, encode_ids(changed[::-1])] if changed else lines

    # --- requests ---

    async def initialise(
        self, producer: Producer, timeout_ms: int, new_id: Callable[[], Awaitable[int]]
    ) -> Transaction:
        """Fence the id's former producer, finish its transaction, and return the state for the new one."""

        def rule(current: Transaction | None) -> Transaction:
            if producer.name in self._finishing or (fresh < 0 and rules.needs_producer_id(current)):
                raise Refused(Reason.BUSY)  # a new producer id must not leave the old one's notice behind
            if current is None and len(self.stored) >= self._max_ids:
                if self._now() - self._warned_at >= WARNING_SECONDS:
                    self._warned_at = self._now()
                    log.warning("refusing the producer %r, because %s", producer.name, Reason.TOO_MANY_IDS.value)
                raise Refused(Reason.TOO_MANY_IDS)
            return rules.initialise(current, producer, timeout_ms, fresh, self._now_ms())

        await self.start()
        for _ in range(2):
            await self.finished(producer.name)
            fresh = await new_id() if rules.needs_producer_id(self.stored.get(producer.name)) else -1
            if (result := await self._change(producer.name, rule)).state is State.EMPTY:
                await self.publish(producer.name)
                return result
        raise Refused(Reason.BUSY)

    async def extend(self, producer: Producer, participants: Collection[Participant], connected_at: float) -> None:
        """Add participants to the producer's transaction. On return, they admit its batches and offsets."""

        def rule(current: Transaction | None) -> Transaction:
            extended = rules.extend(current, producer, participants, self._now_ms())
            seen, last = self._unfinished.get(producer.name, (self._now(), self._loaded))
            self._unfinished[producer.name] = seen, Activity(self._now(), max(connected_at, last.connected_at))
            return extended

        await self.start()
        if (current := self.stored.get(producer.name)) is not None and current.is_aborting:
            await self.finished(producer.name)
        await self._change(producer.name, rule)
        await self.publish(producer.name)

    async def end(self, producer: Producer, commit: bool, connected_at: float) -> None:
        """Commit or abort, and return once the decision is durable."""
        await self.start()
        _, activity = self._unfinished.get(producer.name, (0, self._loaded))
        await self._change(
            producer.name, lambda t: rules.end(t, producer, commit, self._now_ms(), activity, connected_at)
        )

    def abort(self, name: str) -> None:
        """Abort an open transaction, and fence its producer."""
        self._store(rules.fence(self.stored[name], self._now_ms()))

    async def finished(self, name: str) -> None:
        """Wait briefly until an id's state is published, and any abort is finished."""
        if (task := self._finishing.get(name)) is not None:
            await asyncio.wait([task], timeout=WAIT_SECONDS)

    # --- timeouts ---

    async def abort_overdue(self) -> None:
        """Abort the transactions that have exceeded their timeout by the cluster's clock, or by the monotonic one."""
        await self.start()
        now = self._context.ledgers.clock.cached()
        for each in (each for each in self.unfinished if each.state is State.OPEN):
            seen_ms = (self._now() - self._unfinished[each.name][0]) * 1000
            if max(seen_ms, now.earliest - each.time_ms) > each.timeout_ms:
                log.warning("aborting the transaction of %r after its timeout of %d ms", each.name, each.timeout_ms)
                self.abort(each.name)
            elif now.is_future(each.time_ms):  # it began while the time was unknown
                self._store(each._replace(time_ms=now.latest))

    async def expire(self, expiration_ms: int) -> None:
        """Forget long unused ids, and delete the notices of idle producers."""
        await self.start()
        now = self._context.ledgers.clock.cached()
        oldest, latest = now.earliest - expiration_ms, now.latest
        async for some in in_steps([*self.stored.values()]):
            idle = [each for each in some if not oldest <= each.time_ms <= latest and self._is_idle(each)]
            self.stored |= {each.name: each._replace(time_ms=latest) for each in idle if now.is_future(each.time_ms)}
            idle = [each for each in idle if each.producer_id not in self._notices]  # nobody else would delete that
            if expired := [each.name for each in idle if each.time_ms < oldest]:
                self._log({"transactions": [], "expired": expired})
        for producer_id, notice in [*self._notices.items()]:
            async with notice.writing:
                unused = self._now() - notice.used_at > NOTICE_SECONDS
                if unused and all(self.stored[each].producer_id != producer_id for each in self._busy()):
                    notice.transaction = notice.version = None
                    if node := await self._context.tree.get(
                        path := self._context.notices.path(producer_id), fresh=True
                    ):
                        await self._writer.commit(Delete(path, node.version))
                    if self._now() - notice.used_at > NOTICE_SECONDS:
                        del self._notices[producer_id]

    def _is_idle(self, seen: Transaction) -> bool:
        return self.stored.get(seen.name) is seen and not (seen.is_unfinished or seen.name in self._finishing)

    def _busy(self) -> list[str]:
        return [*self._unfinished, *self._finishing]

    # --- the log and the notices ---

    def _now_ms(self) -> int:
        return self._context.ledgers.clock.cached().latest

    async def _change(self, name: str, rule: Callable[[Transaction | None], Transaction]) -> Transaction:
        try:
            changed = rule(current := self.stored.get(name))
        except Refused:
            await self.confirm()  # most refusals end the producer
            raise
        if changed == current:
            await self.confirm()
        else:
            self._store(changed)
            await self._durable()
        return changed

    def _store(self, transaction: Transaction, **more: object) -> None:
        self._log({"transactions": [transaction], **more})
        self._changes += 1
        if not transaction.is_unfinished:
            self._unfinished.pop(transaction.name, None)
        self._finish_later(transaction.name)

    def _log(self, change: Change) -> None:
        self._check_open()
        self._latest = self._append(change)
        apply_transactions(self.stored, change)

    def _check_open(self) -> None:
        if self._closing:
            raise NotOwnerError("the transaction coordinator has stopped")

    async def _durable(self) -> None:
        if self._latest is not None:
            await shielded(self._latest)

    async def publish(self, name: str) -> Transaction | None:
        """Bring an id's notice up to date, and return the state that it shows."""
        if (wanted := self.stored.get(name)) is None:
            return None
        notice = self._notices.setdefault(wanted.producer_id, _Notice(0))
        notice.used_at, path = self._now(), self._context.notices.path(wanted.producer_id)
        async with notice.writing:
            current = self.stored.get(name)
            if current is not None and current.producer_id == wanted.producer_id and current != notice.transaction:
                await self._durable()
                version, notice.transaction, notice.version = notice.version, None, None
                if version is None and (node := await self._context.tree.get(path, fresh=True)) is not None:
                    version = node.version
                data = NOTICE.encode(current)
                written = await self._writer.commit(
                    Create(path, data) if version is None else Write(path, data, version)
                )
                notice.transaction, notice.version = current, written[path]
            return notice.transaction

    def _finish_later(self, name: str) -> None:
        self._check_open()
        if name not in self._finishing:
            self._finishing[name] = self._tasks.spawn(self._finish(name), name="finish")

    async def _finish(self, name: str) -> None:
        pauses = Pauses(RETRY)
        while self._writer.is_owner:
            try:
                if await self.publish(name) != (current := self.stored[name]):
                    continue
                if not current.is_aborting:
                    del self._finishing[name]
                    return
                await self._collect_reports(current)
            except BookKeeperError as error:
                await asyncio.sleep(pauses.next())
                if pauses.failures.bit_count() == 1:
                    log.warning("cannot yet store the transaction of %r: %s", name, error)

    async def announce_abort(self, aborted: Transaction) -> None:
        """Ask the participants to hide a transaction whose abort is published."""
        with suppress(RecordExists):
            await self._writer.commit(Create(self._aborts.path(aborted.key), self._aborts.new_record()))

    async def _collect_reports(self, aborted: Transaction) -> None:
        """Wait for further participants of an abort, and release them."""
        await self.announce_abort(aborted)
        waiting, done = set(aborted.participants), dict[Participant, Span]()
        async with aclosing(self._aborts.reports(aborted.key)) as changes:
            async for reports in changes:
                if done := {each: span for each, span in reports.items() if each in waiting}:
                    break
        hidden = []
        for each, span in done.items():
            if span != NOTHING and (stream := await stream_of(self._namespace, self._catalog, each)) is not None:
                with suppress(NoSuchLedgerError):
                    hidden.append(hidden_row(each, await stream.history.decisions.index.aborted(*span)))
        if len(done) == len(waiting):
            await self._writer.commit(Delete(self._aborts.path(aborted.key)))
        self._store(rules.release(self.stored[aborted.name], done), hidden=hidden)
