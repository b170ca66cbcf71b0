"""Appends closed ledgers (*drafts*) to streams as segments, exactly once. This is a *publish* (spec streams §15.7).

The publisher locks and recovers the target streams. One transaction then creates the segments, and updates the streams'
highest segment number and txid, the sink's *marker* (the record of its latest publish) and the *run* (the record that
lists the drafts). Any concurrent change fails the whole transaction, and the publisher starts again. So safety depends
neither on the locks nor on when a client crashes.

A publish too large for one transaction first stores its list of drafts in parts, called an *intent*. The commit point
is a transaction that claims the run and points the marker to the intent. Each part then becomes visible in its own
transaction. After a crash, the sink's next publisher or the garbage collector first finishes the intent.

If a transaction's response is lost, the marker shows whether it committed. A publish that names no sink has no marker,
and checks instead whether one of its ledgers has become a segment.

Each transaction gets a receipt (`segments.receipts`), from which a restore repeats it. A client that finds its publish
done confirms that in another receipt, because the first publisher may have died before it could.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace

from ...errors import (
    BookKeeperError,
    IncorrectParameterError,
    LockError,
    NoSuchLedgerOnMetadataError,
    NotOwnerError,
    RecordRefused,
    RecordTooLarge,
    StreamConflictError,
    StreamMetadataError,
    StreamStateError,
)
from ...metadata.tree import Create, Delete, Operation, Write
from ...metadata.versions import Version
from ...runtime.concurrency import gather_bounded
from ..catalog.locks import LogLock
from ..catalog.staging import (
    MAX_ATTEMPTS,
    Run,
    RunState,
    begin_run,
    open_run,
    part_path,
    run_path,
    sink_path,
    token_path,
)
from ..context import NamespaceContext
from ..dlsn import DLSN
from ..errors import EpochConflictError, StagingLostError
from ..formats.label import Kind, Label, LedgerLabel, StreamLabel, as_written
from ..formats.sink_marker import Decision, Marker, PublishKey, State, decide, decode_marker, encode_marker
from ..segments.recovery import recover_stream
from ..settings import policy_of
from ..stream import Stream
from .drafts import Drafts, SegmentDraft, already_there, check_drafts, place
from .targets import extended

CONFIRMED = "confirmed"
"""Below a marker: the run of the last publish that has a pinned confirmation."""

SEGMENTS_PER_TRANSACTION = 1000
"""The limit on segments per transaction, even if the store allows more."""

CHECKED_AT_ONCE = 50
"""Ledgers whose metadata is read concurrently."""

MAX_DRAFTS = 20_000
"""The limit per publish, because ZooKeeper limits a listing to 1 MB."""

Locks = Mapping[str, tuple[Stream, LogLock]]
"""The target streams with their held locks, by name."""

REFUSALS = (RecordRefused, NotOwnerError, LockError, StreamStateError)
"""Errors after which a publish starts again: a concurrent change, or a lost session."""


@dataclass(frozen=True, slots=True)
class Published:
    """The result of `Namespace.publish_segments`, which commits separately written segments to their streams."""

    already: bool
    """Whether it had been published before, so that nothing changed."""
    streams: Mapping[str, tuple[int, int]]
    """The first and last new segment of each stream. After a publish in parts, other writers' segments may
    lie between.
    """


@dataclass(frozen=True, slots=True)
class _Attempt:
    """The arguments of one attempt to append staged ledgers to streams as segments."""

    drafts: Drafts
    key: PublishKey | None
    version: Version | None
    """The version of the marker on which the decision to publish rests."""
    run: str | None
    supersede: bool
    """Whether to truncate the streams' existing records."""
    force: bool
    """Whether to truncate them even if a subscriber has not read them."""
    previous: Marker | None


@dataclass(frozen=True, slots=True)
class _Intent:
    """The progress of a committed `publish_segments` call that adds its segments in several metadata transactions."""

    sink: str
    path: str
    """The marker's path."""
    marker: Marker
    version: Version

    @property
    def parts(self) -> str:
        """The metadata path under which this commit lists its new segments, with one child node per transaction."""
        return run_path(self.path, self.marker.epoch, self.marker.run)


class Publisher:
    """Appends closed ledgers as segments to the streams of one namespace, exactly once."""

    def __init__(self, context: NamespaceContext) -> None:
        self._tree = context.tree
        self._drafts: dict[SegmentDraft, SegmentDraft] = {}
        """The drafts of this client's publish in parts. The stored ones equal them, but lack `max_time`."""
        self._namespace = context.path
        self._context = context
        self._ledgers = context.ledgers
        self._runtime = context.runtime
        self._found: dict[str | None, str | None] = {}
        """The marker that was read last, by sink."""
        self._checked: dict[int, LedgerLabel] = {}

    async def publish(
        self,
        drafts: Drafts,
        key: PublishKey | None,
        run: str | None,
        *,
        reset: bool,
        lock_timeout: float | None,
        supersede: bool = False,
        force: bool = False,
    ) -> Published:
        """Append ledgers to streams, retrying after conflicts. Arguments and errors: `Namespace.publish_segments`."""
        self._check_run(drafts, key, run)
        check_drafts(drafts)
        if not drafts and key is None:
            raise IncorrectParameterError("there is nothing to publish: pass drafts or a key")
        count = sum(map(len, drafts.values()))
        if count > MAX_DRAFTS:
            raise IncorrectParameterError(f"at most {MAX_DRAFTS} segments can be published together, not {count}")
        refused: BookKeeperError | None = None
        for attempt in range(MAX_ATTEMPTS):
            marker, version = await self.load(key.sink) if key is not None else (None, None)
            decision = Decision.PUBLISH if key is None else decide(marker, key, reset=reset)
            if decision is Decision.FINISH_FIRST and key is not None:
                await self.finish(key.sink, lock_timeout)
                continue
            if decision is Decision.DONE and marker is not None and key is not None:
                if others := sorted(set(drafts) - set(marker.streams)):
                    raise EpochConflictError(
                        f"sink {key.sink} has published epoch {key.epoch} without stream {others[0]}; use a separate "
                        "sink for each write"
                    )
                await self.confirm(key.sink, marker)
                return Published(True, marker.streams)
            if attempt == 0:
                await self._check_ledgers(drafts)
            async with self._locked(drafts, lock_timeout) as locks:
                try:
                    done = await self._publish(_Attempt(drafts, key, version, run, supersede, force, marker), locks)
                except REFUSALS as error:
                    refused = error
                    continue
            if done is not None:
                return done
        raise StreamConflictError(f"{', '.join(drafts)}: too many concurrent changes: {refused}")

    def _check_run(self, drafts: Drafts, key: PublishKey | None, run: str | None) -> None:
        """Check that staged ledgers come with a staging run, and that the run matches the sink and epoch in `key`."""
        if run is None:
            if any(draft.staged for some in drafts.values() for draft in some):
                raise IncorrectParameterError("these drafts belong to a run: pass it as staging")
        elif key is not None and not run.startswith(run_path(sink_path(self._namespace, key.sink), key.epoch, "")):
            raise IncorrectParameterError(f"run {run} belongs to another sink or epoch")

    async def load(self, sink: str) -> tuple[Marker | None, Version | None]:
        """Return the record of a sink's latest commit, and its metadata version. Raises `StreamMetadataError`."""
        await self._context.gate.enter()
        path = sink_path(self._namespace, sink)
        node = await self._tree.get(path, fresh=True)
        if node is None:
            return None, None
        marker = decode_marker(node.data, path) if node.data else None
        self._found[sink] = node.data.decode() or None
        return marker, node.version

    @asynccontextmanager
    async def _locked(self, names: Iterable[str], timeout: float | None) -> AsyncIterator[Locks]:
        """Load and lock streams in the order of their names, so that two publishers cannot deadlock."""
        async with AsyncExitStack() as held:
            locks = {}
            for name in sorted(names):
                self._context.check_writable()
                stream = await Stream.load(self._context, name)
                lock = await stream.lock(timeout)
                held.push_async_callback(lock.release)
                locks[name] = stream, lock
            yield locks

    async def _check_ledgers(self, drafts: Drafts) -> None:
        """Before ledgers become segments, check that each is closed at the expected last entry. Raises
        `IncorrectParameterError` if one is not, and `StagingLostError` if one was deleted as abandoned."""

        async def check(draft: SegmentDraft) -> None:
            try:
                found = await self._ledgers.metadata(draft.ledger_id)
            except NoSuchLedgerOnMetadataError:
                if not draft.staged:
                    raise
                raise StagingLostError(f"ledger {draft.ledger_id} was deleted because its run was abandoned") from None
            if not found.closed or found.last_entry_id != draft.last_entry:
                end = f"closed with entry {found.last_entry_id}" if found.closed else "not closed"
                raise IncorrectParameterError(f"ledger {draft.ledger_id} is {end}, its draft says {draft.last_entry}")
            self._checked[draft.ledger_id] = LedgerLabel.of(found)

        every = [draft for some in drafts.values() for draft in some]
        for start in range(0, len(every), CHECKED_AT_ONCE):
            await asyncio.gather(*map(check, every[start : start + CHECKED_AT_ONCE]))

    async def confirm(self, sink: str, marker: Marker) -> None:
        """Store a receipt for a publish that another attempt has committed. Call this before acknowledging it.

        Only the first one is pinned, because an idle ingest job confirms the same publish at each start.
        """
        path, run = f"{sink_path(self._namespace, sink)}/{CONFIRMED}", marker.run.encode()
        node = await self._tree.get(path)
        first = node is None or node.data != run
        await self._commit(
            [],
            replace(self._label([], sink), follows=encode_marker(marker).decode()),
            dict.fromkeys(marker.streams, ()),
            pinned=first,
        )
        if first and marker.streams and marker.state is State.DONE:
            with suppress(RecordRefused):
                await self._tree.commit([Create(path, run) if node is None else Write(path, run)])

    def _label(self, streams: list[StreamLabel], sink: str | None = None, marker: Marker | None = None) -> Label:
        text = None if marker is None else encode_marker(marker).decode()
        return Label(Kind.RECEIPT, self._namespace, streams, [], sink, text, self._found.get(sink))

    async def _commit(
        self, operations: Sequence[Operation], label: Label, drafts: Drafts, *, pinned: bool = True
    ) -> None:
        """Commit a transaction with a receipt, which gets as many replicas as the safest of the streams."""

        async def describe(draft: SegmentDraft) -> LedgerLabel:
            return self._checked.get(draft.ledger_id) or LedgerLabel.of(await self._ledgers.metadata(draft.ledger_id))

        context, every = self._context, [draft for some in drafts.values() for draft in some]
        policies = [*map(policy_of, label.streams)] or [await context.settings(name).policy() for name in drafts]
        label = replace(label, ledgers=await gather_bounded(describe, every, CHECKED_AT_ONCE))
        pin = []
        if pinned and label.sink and (marker := label.marker or label.follows):
            pin = [path := sink_path(self._namespace, label.sink), decode_marker(marker.encode(), path).run]
        if policies:
            policy = max(policies, key=lambda each: context.ledgers_for(each).replication.ack_quorum)
            async with context.receipts(policy).around(label, pin):
                if operations:
                    await self._tree.commit(operations)
        elif operations:
            await self._tree.commit(operations)
            with suppress(BookKeeperError):  # an empty epoch needs no bookies, and can be repeated without harm
                await context.receipts(await context.defaults.own_policy()).store(label, pin)

    # --- one publish, by the owner of its streams ---

    async def _publish(self, order: _Attempt, locks: Locks) -> Published | None:
        """Make one attempt to append staged ledgers as segments to streams whose locks are held. Return the result, or
        None if the caller must try again. Raises `RecordRefused` on a metadata conflict."""
        now_ms = self._runtime.wall_ms()
        operations, streams, labels = await self._attach(
            order.drafts, locks, now_ms, decided=False, keyed=order.key is not None
        )
        if operations is None and order.key is None:
            await self._commit([], self._label(labels), {})
            return Published(True, streams)
        if operations is None:
            raise IncorrectParameterError("these ledgers are segments already, from another epoch")
        if order.supersede:
            for name, (first, _) in sorted(streams.items()):
                stream, _ = locks[name]
                if order.force:
                    await stream.warn_of_unread(DLSN(first, 0, 0))
                else:
                    await stream.refuse_overwrite_of_unread(DLSN(first, 0, 0))
                operations += await stream.truncation().supersede(first)
        run = await open_run(self._tree, order.run) if order.run is not None else None
        if order.key is not None and order.version is None:
            await self._tree.make(sink_path(self._namespace, order.key.sink))
            return None
        marker = self._marker(order, run, streams, now_ms)
        operations += self._closing(order, marker, run)
        if len(operations) <= 3 * SEGMENTS_PER_TRANSACTION and self._tree.limits.fits(operations):
            label = self._label(labels, order.key.sink if order.key else None, marker)
            await self._commit(operations, replace(label, overwrites=order.supersede or None), order.drafts)
            return Published(False, streams)
        if order.supersede:
            raise RecordTooLarge(
                f"{', '.join(streams)}: the old segments cannot be truncated in the publishing transaction: with "
                f"{len(operations)} changes it is too large. Truncate and purge first, then append"
            )
        if order.key is None or marker is None:
            raise RecordTooLarge("too many segments for one transaction: pass a key with a sink and an epoch")
        await self._intend(order, marker, run, [replace(each, segments=[]) for each in labels])
        await self.finish(order.key.sink, None, locks)
        done, _ = await self.load(order.key.sink)
        return Published(False, done.streams) if done is not None else None

    async def _attach(
        self, drafts: Drafts, locks: Locks, now_ms: int, *, decided: bool, keyed: bool = False
    ) -> tuple[list[Operation] | None, dict[str, tuple[int, int]], list[StreamLabel]]:
        """Return the metadata operations that append closed ledgers to streams as segments, each stream's first and
        last new segment number, and its label. The operations are None if the ledgers were already appended."""
        operations: list[Operation] = []
        placed: dict[str, tuple[int, int]] = {}
        before: dict[str, tuple[int, int]] = {}
        labels: list[StreamLabel] = []
        for name, some in sorted(drafts.items()):
            stream, lock = locks[name]
            description = await stream.settings.describe(stream.records)
            store = stream.segments.owned(lock)
            if not decided and keyed and all(draft.staged for draft in some):
                store.read_only_newest(len(some))  # the marker and the tokens detect a repeated publish
            await recover_stream(store, now_ms)
            state = await store.load()
            if (there := already_there(state, some)) is not None:
                before[name] = there
                holder = next(each for each in state.segments if each.last_number >= there[1])
                labels.append(description.with_segments(as_written(holder, there[1])))
                continue
            if not decided:
                store.check_capacity(len(some))
            operations += await store.attach(place(state, some, now_ms, decided=decided))
            segments = store.attached
            labels.append(description.with_segments(state.segments[-1] if state.segments else None, *segments))
            placed[name] = segments[0].number, segments[-1].number
        if before and placed:
            raise IncorrectParameterError(f"the ledgers for {', '.join(before)} are segments already, the others not")
        return (None, before, labels) if before else (operations, placed, labels)

    def _marker(
        self, order: _Attempt, run: Run | None, streams: Mapping[str, tuple[int, int]], now_ms: int
    ) -> Marker | None:
        if (key := order.key) is None:
            return None
        staged = run.name if run is not None else None
        marker = Marker(key.epoch, self.new_run(), staged, key.fingerprint, key.query, streams=streams, time=now_ms)
        return replace(marker, targets=extended(order.previous, streams))

    def new_run(self) -> str:
        """Return a random id for one attempt to write or commit a batch of segments."""
        return f"{self._runtime.random('publish').getrandbits(64):016x}"

    def _closing(self, order: _Attempt, marker: Marker | None, run: Run | None) -> list[Operation]:
        """Return a commit's final metadata operations, which store the sink's batch number and claim its ledgers."""
        closing: list[Operation] = []
        if order.key is not None and marker is not None and order.version is not None:
            closing.append(Write(sink_path(self._namespace, order.key.sink), encode_marker(marker), order.version))
        if run is not None:
            closing.append(run.becoming(RunState.TAKEN))
            closing += _token_deletions(order.drafts, run.path)
        return closing

    # --- publishing in parts ---

    async def _intend(self, order: _Attempt, marker: Marker, run: Run | None, streams: list[StreamLabel]) -> None:
        """Store and commit a plan for appending more segments than fit in one metadata transaction, so that any client
        can finish the work. Raises `RecordRefused` on a conflict."""
        assert order.key is not None
        assert order.version is not None
        sink = sink_path(self._namespace, order.key.sink)
        own = await begin_run(self._tree, sink, marker.epoch, marker.run, marker.query, marker.time)
        self._drafts = {draft: draft for some in order.drafts.values() for draft in some}
        parts = self._parts(order.drafts, own.path)
        for number, part in enumerate(parts):
            await self._tree.create(part_path(own.path, number), part)
        intent = replace(marker, state=State.PUBLISHING, streams={}, parts=len(parts))
        taken = [each.becoming(RunState.TAKEN) for each in (own, run) if each is not None]
        label = replace(self._label(streams, order.key.sink, intent), parts=[part.decode() for part in parts])
        await self._commit([Write(sink, encode_marker(intent), order.version), *taken], label, order.drafts)

    def _parts(self, drafts: Drafts, run: str) -> list[bytes]:
        """Split the segments to append into groups that each fit one metadata transaction; return each as JSON."""
        pairs = [(name, draft) for name, some in sorted(drafts.items()) for draft in some]
        size = next(
            size
            for size in (SEGMENTS_PER_TRANSACTION, 300, 100, 30, 10, 3, 1)
            if self._fits_transaction(pairs[:size], run)
        )
        portions = [pairs[start : start + size] for start in range(0, len(pairs), size)]
        return [json.dumps([[name, draft.to_json()] for name, draft in portion]).encode() for portion in portions]

    def _fits_transaction(self, pairs: Sequence[tuple[str, SegmentDraft]], run: str) -> bool:
        """Return whether publishing these segments certainly fits one metadata transaction."""
        longest = max(len(name) for name, _ in pairs)
        path = f"{self._namespace}/{'x' * longest}/<default>/ledgers/logrecs_{0:018d}"
        each: list[Operation] = [Create(path, bytes(200)), Delete(token_path(run, 0))]
        spare: list[Operation] = [Write(path, bytes(30)), Write(path, bytes(30)), Write(path, bytes(4096))]
        return self._tree.limits.fits(each * len(pairs) + spare * len({name for name, _ in pairs}))

    async def finish(self, sink: str, lock_timeout: float | None, locks: Locks | None = None) -> bool:
        """Complete a sink's commit that spans several metadata transactions; return whether it was incomplete.

        `locks` are the target streams' write locks, if the caller holds them. Raises `NotOwnerError` if another writer
        holds such a lock for longer than `lock_timeout` seconds.
        """
        worked, refusals = False, 0
        while refusals < MAX_ATTEMPTS:
            marker, version = await self.load(sink)
            if marker is None or version is None or marker.state is State.DONE:
                return worked
            worked = True
            found = _Intent(sink, sink_path(self._namespace, sink), marker, version)
            drafts = await self._part(found.parts, marker.next)
            if drafts is None:
                refusals += 1
                continue
            async with AsyncExitStack() as held:
                own = locks if locks is not None else await held.enter_async_context(self._locked(drafts, lock_timeout))
                try:
                    refusals = 0 if await self._publish_part(found, drafts, own) else refusals + 1
                except REFUSALS:
                    if locks is not None:
                        raise
                    refusals += 1
        raise StreamConflictError(f"sink {sink}: too many concurrent changes, or a part of its publish is missing")

    async def _part(self, run: str, number: int) -> dict[str, list[SegmentDraft]] | None:
        """Return, by stream, the ledgers to append in one step of a multi-transaction commit. Return None if another
        client has finished the commit and deleted its plan."""
        path = part_path(run, number)
        node = await self._tree.get(path, fresh=True)
        if node is None:
            return None
        drafts: dict[str, list[SegmentDraft]] = {}
        try:
            for name, draft in json.loads(node.data):
                stored = SegmentDraft.from_json(draft)
                drafts.setdefault(name, []).append(self._drafts.get(stored, stored))
        except (ValueError, TypeError) as error:
            raise StreamMetadataError(f"{path} has no drafts: {error}") from None
        return drafts

    async def _publish_part(self, intent: _Intent, drafts: Drafts, locks: Locks) -> bool:
        """Append the next group of segments of a multi-transaction commit. Return False if another client has already
        appended them. Raises `RecordRefused` on a conflict."""
        operations, streams, labels = await self._attach(drafts, locks, self._runtime.wall_ms(), decided=True)
        if operations is None:
            return False
        marker = intent.marker
        following = marker.next + 1
        reached = {name: (marker.streams.get(name, span)[0], span[1]) for name, span in streams.items()}
        counted = replace(
            marker,
            next=following,
            state=State.DONE if following == marker.parts else State.PUBLISHING,
            streams={**marker.streams, **reached},
        )
        operations.append(Write(intent.path, encode_marker(counted), intent.version))
        if marker.staged is not None:
            operations += _token_deletions(drafts, run_path(intent.path, marker.epoch, marker.staged))
        await self._commit(operations, self._label(labels, intent.sink, counted), drafts)
        return True


def _token_deletions(drafts: Drafts, run: str) -> list[Operation]:
    """Return the metadata deletions that keep cleanup from deleting staged ledgers once they have become segments."""
    return [Delete(token_path(run, draft.ledger_id)) for some in drafts.values() for draft in some if draft.staged]
