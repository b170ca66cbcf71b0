"""Remembers a consumer's partitions between its fetches, so that idle ones cost almost nothing (spec broker §3.6).

A session is only a cache: a client that loses it sends all its partitions again. A client that asks for none gets one
without an id, which belongs to its connection. It still lists every partition, but only the changed ones are examined.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from weakref import WeakKeyDictionary

from ...runtime import Runtime
from ..access.authorizer import LONG_NAME, Access
from ..encoding import wire
from ..errors import Code, KafkaError
from ..network.messages import Message, Request
from ..network.pacing import ELEMENTS_PER_ITERATION, paced
from ..partitions.partition import Partition

FIRST_VERSION_WITH_TOPIC_IDS = 13
NO_SESSION, NEW_SESSION, MAX_EPOCH = -1, 0, (1 << 31) - 1

MAX_SLOTS = 100_000
"""The partitions in all sessions, at about 1 KB each. Further consumers are served without a session."""

IDLE_SECONDS = 120.0

REVIEW_SECONDS = 30.0
"""Every partition of a session is examined this often, which keeps it open."""


class Slot:
    """One partition of a session. It is either among the session's changed slots, or watches its partition."""

    __slots__ = ("_session", "_watched", "known_end", "result", "topic", "wanted")

    def __init__(self, session: Session, topic: str | bytes, wanted: wire.FetchPartition) -> None:
        self.topic, self.wanted = topic, wanted
        self.result: Message = {}
        """What the client was last told, without records."""
        self.known_end: int | None = None
        """The end of the log when a fetch of this consumer last examined it."""
        self._session = session
        self._watched: Partition | None = None

    def mark_changed(self) -> None:
        self._session.changed[self] = None
        self._session.wake.set()

    def watch(self, partition: Partition | None) -> None:
        if self._watched is not None:
            self._watched.on_next_change.pop(self.mark_changed, None)
        self._watched = partition
        if partition is not None:
            partition.on_next_change[self.mark_changed] = None


class Session:
    """The partitions of one consumer. It serves one request at a time."""

    def __init__(self, session_id: int, principal: str, by_id: bool) -> None:
        self.id, self.principal, self.by_id = session_id, principal, by_id
        self.next_epoch = 1
        self.slots: dict[tuple[str | bytes, int], Slot] = {}
        self.changed: dict[Slot, None] = {}
        """The slots that a fetch must examine, in order."""
        self.wake = asyncio.Event()
        self.used_at = 0.0
        self.size = 0
        """The slots that are counted against `MAX_SLOTS`."""
        self.must_end = False
        self._conditions: object = None
        self._review_at = 0.0

    async def apply(self, body: wire.FetchRequest, *, incremental: bool) -> None:
        """Take in a request's partitions. Unless it is incremental, they replace the others and set the order."""
        slots, changed, listed, count = self.slots, self.changed, {}, 0
        for topic in body["topics"]:
            name = topic["topic_id"] if self.by_id else topic["topic"]
            self.must_end |= len(name) > LONG_NAME
            for wanted in topic["partitions"]:
                if (slot := slots.get(key := (name, wanted["partition"]))) is None:
                    slot = slots[key] = Slot(self, name, wanted)
                    changed[slot] = None
                elif slot.wanted != wanted:
                    slot.wanted, changed[slot] = wanted, None
                listed[key] = slot
                if not (count := count + 1) % ELEMENTS_PER_ITERATION:
                    await asyncio.sleep(0)
        if incremental:
            await self._forget(
                (each["topic_id"] if self.by_id else each["topic"], index)
                for each in body["forgotten_topics_data"]
                for index in each["partitions"]
            )
            if not slots:  # it has ended, and Kafka then serves the request without a session
                await self.apply(body, incremental=False)
                self.must_end = True
            return
        if len(slots) > len(listed):
            await self._forget([key for key in slots if key not in listed])
        self.slots = listed
        if len(changed) > 1:
            self.changed = {slot: None for slot in listed.values() if slot in changed}

    async def _forget(self, keys: Iterable[tuple[str | bytes, int]]) -> None:
        def forget(key: tuple[str | bytes, int]) -> None:
            if (slot := self.slots.pop(key, None)) is not None:
                slot.watch(None)
                self.changed.pop(slot, None)

        await paced(forget, keys)

    def review(self, conditions: object, now: float) -> None:
        """Mark all slots as changed if that is due, or if `conditions` differ from those of their results."""
        if conditions != self._conditions or now >= self._review_at:
            self._conditions, self._review_at = conditions, now + REVIEW_SECONDS
            self.changed |= dict.fromkeys(self.slots.values())

    def take_changed(self) -> dict[Slot, None]:
        changed, self.changed = self.changed, {}
        return changed

    def close(self) -> None:
        for slot in self.slots.values():
            slot.watch(None)
        self.slots, self.changed = {}, {}


def is_incremental(request: Request[wire.FetchRequest]) -> bool:
    return request.body["session_epoch"] not in (NO_SESSION, NEW_SESSION)


class FetchSessions:
    """A broker's sessions. None is evicted for another, because consumers would then keep displacing each other."""

    def __init__(self, runtime: Runtime) -> None:
        self.slots = 0
        self._now, self._random = runtime.now, runtime.random("fetch sessions")
        self._idle: OrderedDict[int | Access, Session] = OrderedDict()
        """The sessions without a request in progress, by id or by connection, least recently used first."""
        self._ids: set[int] = set()
        self._issued: WeakKeyDictionary[Access, int] = WeakKeyDictionary()

    @asynccontextmanager
    async def use(self, request: Request[wire.FetchRequest]) -> AsyncIterator[Session]:
        """Provide a request's session, whose id is 0 if the client cannot continue it. Raises `KafkaError`."""
        incremental = is_incremental(request)
        session, keep = self._continue(request) if incremental else self._start(request), False
        try:
            await session.apply(request.body, incremental=incremental)
            size = len(session.slots) + 1
            if fits := size > 1 and not session.must_end and self.slots - session.size + size <= MAX_SLOTS:
                self.slots, session.size = self.slots - session.size + size, size
            else:
                self._ids.discard(session.id)
                session.id = 0
            yield session
            keep = fits
        finally:
            if keep:
                assert (session.id or request.access) not in self._idle
                self._idle[session.id or request.access], session.used_at = session, self._now()
            else:
                self._close(session)

    def _find(self, request: Request[wire.FetchRequest]) -> Session | None:
        session = self._idle.get(request.body["session_id"])
        return session if session is not None and session.principal == request.access.principal else None

    def _continue(self, request: Request[wire.FetchRequest]) -> Session:
        if (session := self._find(request)) is None:
            raise KafkaError(Code.FETCH_SESSION_ID_NOT_FOUND)
        if request.body["session_epoch"] != session.next_epoch:
            raise KafkaError(Code.INVALID_FETCH_SESSION_EPOCH)
        if session.by_id != (request.version >= FIRST_VERSION_WITH_TOPIC_IDS):
            raise KafkaError(Code.FETCH_SESSION_TOPIC_ID_ERROR)
        session.next_epoch = session.next_epoch % MAX_EPOCH + 1
        return self._idle.pop(session.id)

    def _start(self, request: Request[wire.FetchRequest]) -> Session:
        access, by_id = request.access, request.version >= FIRST_VERSION_WITH_TOPIC_IDS
        if (named := self._find(request)) is not None:
            self._close(self._idle.pop(named.id))
        if request.body["session_epoch"] == NO_SESSION:
            session = self._idle.pop(access, None) or Session(0, access.principal, by_id)
            session.by_id = by_id
            return session
        if (unused := self._idle.get(self._issued.get(access, 0))) is not None and unused.next_epoch == 1:
            self._close(self._idle.pop(unused.id))  # a client may ask for a new session in every fetch
        while (session_id := self._random.randint(1, MAX_EPOCH)) in self._ids:
            pass
        self._ids.add(session_id)
        self._issued[access] = session_id
        return Session(session_id, access.principal, by_id)

    def _close(self, session: Session) -> None:
        self._ids.discard(session.id)
        self.slots -= session.size
        session.close()

    async def expire(self) -> None:
        while self._idle and self._now() - next(iter(self._idle.values())).used_at > IDLE_SECONDS:
            self._close(self._idle.popitem(last=False)[1])
            await asyncio.sleep(0)
