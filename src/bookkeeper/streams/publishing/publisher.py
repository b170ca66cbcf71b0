"""Appends closed ledgers (*drafts*) to streams as segments, exactly once. This is a *publish* (spec streams §15.7).

The publisher locks and recovers the target streams. One transaction then creates the segments, and updates the streams'
highest segment number and txid, the sink's *marker* (the record of its latest publish) and the staging *run* (the
record that lists the drafts). Any concurrent change fails the whole transaction, and the publisher starts again. So
safety depends neither on the locks nor on when a client crashes.

A publish too large for one transaction first stores its list of drafts in *parts*. The commit point is a transaction
that takes the run and points the marker to the parts. Each part then becomes visible in its own transaction. After a
crash, the sink's next publisher or the garbage collector first publishes the remaining parts.

If a transaction's response is lost, the marker shows whether it committed. A publish that names no sink has no marker,
and checks instead whether one of its ledgers has become a segment.

Each transaction gets a receipt (`catalog.receipts`), from which a restore repeats it. A client that finds its publish
done confirms that in another receipt, because the first publisher may have died before it could.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple, TypeVar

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
from ...metadata.transactions import Conflict, TreeTransaction, transact
from ...metadata.tree import Node
from ...metadata.versions import Version
from ...runtime.concurrency import gather_bounded
from ..catalog.locks import LogLock
from ..catalog.sinks import fits_one_publish, is_confirmed, note_confirmed, sink_path, store_marker
from ..catalog.staging import Run, add_part, begin_run, open_run, part_path, run_path, take_run, take_tokens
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

T = TypeVar("T")

SEGMENTS_PER_TRANSACTION = 1000
"""The limit on segments per transaction, even if the store allows more."""

OPERATIONS_PER_SEGMENT = 3

SMALLER_PARTS = 300, 100, 30, 10, 3, 1
"""The numbers of segments per part that are tried if the store's transactions cannot hold the limit."""

CHECKED_AT_ONCE = 50
"""Ledgers whose metadata is read concurrently."""

MAX_DRAFTS = 20_000
"""The limit per publish, because ZooKeeper limits a listing to 1 MB."""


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
class _Request:
    """The arguments of a publish, as `Namespace.publish_segments` describes them."""

    drafts: Drafts
    key: PublishKey | None
    run: str | None
    """The path of the staging run."""
    reset: bool
    supersede: bool
    force: bool


@dataclass(slots=True)
class _Attached:
    """The segments that a transaction appends to streams, or that it has found there."""

    spans: dict[str, tuple[int, int]] = field(default_factory=dict)
    """The first and last segment number in each stream."""
    labels: list[StreamLabel] = field(default_factory=list)
    """What a receipt says of each stream."""
    were_there: bool = False
    """Whether an earlier publish has appended them."""


class _Sink(NamedTuple):
    """What a transaction has read of a sink."""

    name: str
    path: str
    marker: Marker | None
    marker_text: str | None
    """The marker as it is stored, which a receipt repeats."""


class _Locked(NamedTuple):
    stream: Stream
    lock: LogLock


class _StreamLocks:
    """The write locks that a publisher holds from one transaction to the next, so that no writer gets in between."""

    def __init__(self, context: NamespaceContext, timeout: float | None) -> None:
        self._context = context
        self._timeout = timeout
        self._releases = AsyncExitStack()
        self._held: dict[str, _Locked] = {}

    async def acquire(self, names: Collection[str]) -> Mapping[str, _Locked]:
        """Return these streams with their locks, which are taken in the order of the names to avoid a deadlock."""
        if not self._held.keys() >= set(names):
            await self.aclose()
            for name in sorted(names):
                self._context.check_writable()
                stream = await Stream.load(self._context, name)
                lock = await stream.lock(self._timeout)
                self._releases.push_async_callback(lock.release)
                self._held[name] = _Locked(stream, lock)
        return self._held

    @asynccontextmanager
    async def restarting(self) -> AsyncIterator[None]:
        """If the block meets a concurrent change or a lost session, release the locks and restart the transaction."""
        try:
            yield
        except (RecordRefused, NotOwnerError, LockError, StreamStateError) as error:
            await self.aclose()
            raise Conflict(str(error)) from error

    async def aclose(self) -> None:
        self._held = {}
        await self._releases.aclose()


class Publisher:
    """Appends closed ledgers as segments to the streams of one namespace, exactly once."""

    def __init__(self, context: NamespaceContext) -> None:
        self._context = context
        self._tree = context.tree
        self._namespace = context.path
        self._ledgers = context.ledgers
        self._runtime = context.runtime
        self._own_drafts: dict[SegmentDraft, SegmentDraft] = {}
        """The drafts of this client's publish in parts. The stored ones equal them, but lack `max_time`."""
        self._ledger_labels: dict[int, LedgerLabel] = {}
        """The metadata of the ledgers that were checked, by id."""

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
        request = _Request(drafts, key, run, reset=reset, supersede=supersede, force=force)
        self._check_request(request)
        async with aclosing(_StreamLocks(self._context, lock_timeout)) as locks:
            published = await self._transact(partial(self._attempt, request, locks))
            if published is not None:
                return published
            assert key is not None
            await self._publish_parts(key.sink, locks)
            marker, _ = await self.load(key.sink)
        if marker is None:
            raise StreamConflictError(f"sink {key.sink} was deleted during its publish")
        return Published(already=False, streams=marker.streams)

    def _check_request(self, request: _Request) -> None:
        """Raise `IncorrectParameterError` if the arguments of a publish do not fit together."""
        every_draft = _flatten(request.drafts)
        if request.run is None and any(draft.staged for draft in every_draft):
            raise IncorrectParameterError("these drafts belong to a run: pass it as staging")
        if request.run is not None and request.key is not None:
            epoch_prefix = run_path(sink_path(self._namespace, request.key.sink), request.key.epoch, name="")
            if not request.run.startswith(epoch_prefix):
                raise IncorrectParameterError(f"run {request.run} belongs to another sink or epoch")
        check_drafts(request.drafts)
        if not request.drafts and request.key is None:
            raise IncorrectParameterError("there is nothing to publish: pass drafts or a key")
        count = len(every_draft)
        if count > MAX_DRAFTS:
            raise IncorrectParameterError(f"at most {MAX_DRAFTS} segments can be published together, not {count}")

    async def _transact(self, function: Callable[[TreeTransaction], Awaitable[T]]) -> T:
        try:
            return await transact(self._tree, function)
        except RecordRefused as error:
            raise StreamConflictError(f"the metadata store keeps refusing the publish: {error}") from error

    async def load(self, sink: str) -> tuple[Marker | None, Version | None]:
        """Return the record of a sink's latest commit, and its metadata version. Raises `StreamMetadataError`."""
        await self._context.gate.enter()
        path = sink_path(self._namespace, sink)
        node = await self._tree.get(path, fresh=True)
        if node is None:
            return None, None
        return _marker_in(node, path), node.version

    async def _read_sink(self, tx: TreeTransaction, name: str) -> _Sink:
        """Like `load`, for a transaction that fails if the marker changes."""
        await self._context.gate.enter()
        path = sink_path(self._namespace, name)
        node = await tx.get(path)
        if node is None or not node.data:
            return _Sink(name, path, marker=None, marker_text=None)
        return _Sink(name, path, _marker_in(node, path), node.data.decode())

    def new_run(self) -> str:
        """Return a random id for one attempt to write or commit a batch of segments."""
        return f"{self._runtime.random('publish').getrandbits(64):016x}"

    # --- the transaction that commits a publish ---

    async def _attempt(self, request: _Request, locks: _StreamLocks, tx: TreeTransaction) -> Published | None:
        """Commit a publish, unless the sink has it already. Return None if its parts are still to be published."""
        sink = None
        if request.key is not None:
            sink = await self._read_sink(tx, request.key.sink)
            decision = decide(sink.marker, request.key, reset=request.reset)
            if decision is Decision.FINISH_FIRST:
                await self._publish_parts(sink.name, locks)
                raise Conflict(f"sink {sink.name} had an unfinished publish")
            if decision is Decision.DONE:
                assert sink.marker is not None
                return await self._acknowledge_repetition(request.drafts, sink.name, sink.marker)

        await self._check_ledgers(request.drafts)
        locked = await locks.acquire(request.drafts)
        async with locks.restarting():
            return await self._append(tx, request, sink, locked)

    async def _acknowledge_repetition(self, drafts: Drafts, sink: str, marker: Marker) -> Published:
        """Return the result of a batch that the sink has published before, if that covered the same streams."""
        other_streams = sorted(set(drafts) - set(marker.streams))
        if other_streams:
            raise EpochConflictError(
                f"sink {sink} has published epoch {marker.epoch} without stream {other_streams[0]}; use a separate "
                "sink for each write"
            )
        await self.confirm(sink, marker)
        return Published(already=True, streams=marker.streams)

    async def _check_ledgers(self, drafts: Drafts) -> None:
        """Check that each draft's ledger is closed at the expected last entry, unless an earlier attempt has done so.

        Raises `IncorrectParameterError` if one is not, and `StagingLostError` if one was deleted as abandoned.
        """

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
            self._ledger_labels[draft.ledger_id] = LedgerLabel.of(found)

        unchecked = [draft for draft in _flatten(drafts) if draft.ledger_id not in self._ledger_labels]
        await gather_bounded(check, unchecked, CHECKED_AT_ONCE)

    async def _append(
        self, tx: TreeTransaction, request: _Request, sink: _Sink | None, locked: Mapping[str, _Locked]
    ) -> Published | None:
        """Append the drafts in this transaction. If they do not fit, commit them as parts instead and return None."""
        now_ms = self._runtime.wall_ms()
        attached = await self._attach(tx, request.drafts, locked, now_ms, has_marker=sink is not None)
        if attached.were_there and sink is not None:
            raise IncorrectParameterError("these ledgers are segments already, from another epoch")
        if attached.were_there:
            await tx.hold(self._receipt(self._label(attached.labels)))
            return Published(already=True, streams=attached.spans)
        if request.supersede:
            await self._supersede(tx, attached, locked, force=request.force)

        run = None if request.run is None else await open_run(self._tree, request.run)
        marker = None
        if sink is not None:
            marker = self._new_marker(request, sink, run, attached.spans, now_ms)
            store_marker(tx, sink.path, marker)
        if run is not None:
            take_run(tx, run)
            take_tokens(tx, run.path, _staged_ids(request.drafts))

        operations = await tx.operations()
        is_short = len(operations) <= OPERATIONS_PER_SEGMENT * SEGMENTS_PER_TRANSACTION
        if is_short and tx.limits.fits(operations):
            label = replace(self._label(attached.labels, sink, marker), overwrites=request.supersede or None)
            await tx.hold(self._receipt(label, request.drafts))
            return Published(already=False, streams=attached.spans)
        if request.supersede:
            raise RecordTooLarge(
                f"{', '.join(attached.spans)}: the old segments cannot be truncated in the publishing transaction: "
                f"with {len(operations)} changes it is too large. Truncate and purge first, then append"
            )
        if sink is None or marker is None:
            raise RecordTooLarge("too many segments for one transaction: pass a key with a sink and an epoch")
        tx.discard()
        await self._commit_parts(tx, request.drafts, sink, marker, run, attached.labels)
        return None

    async def _attach(
        self,
        tx: TreeTransaction,
        drafts: Drafts,
        locked: Mapping[str, _Locked],
        now_ms: int,
        *,
        has_marker: bool = False,
        is_committed: bool = False,
    ) -> _Attached:
        """Recover the streams and append the drafts as segments, unless they are segments already.

        - `has_marker`: the sink's marker detects a repeated publish.
        - `is_committed`: this is a part of a committed publish, which limits can no longer refuse.
        """
        added = _Attached()
        found = _Attached(were_there=True)
        for name, stream_drafts in sorted(drafts.items()):
            stream, lock = locked[name]
            description = await stream.settings.describe(stream.records)
            store = stream.segments.owned(lock)
            if has_marker and all(draft.staged for draft in stream_drafts):
                store.read_only_newest(len(stream_drafts))  # the marker and the tokens detect a repeated publish
            await recover_stream(store, now_ms)
            state = await store.load()

            existing_span = already_there(state, stream_drafts)
            if existing_span is not None:
                _, last_number = existing_span
                last_segment = next(segment for segment in state.segments if segment.last_number >= last_number)
                found.spans[name] = existing_span
                found.labels.append(description.with_segments(as_written(last_segment, last_number)))
                continue

            if not is_committed:
                store.check_capacity(len(stream_drafts))
            await store.attach(tx, place(state, stream_drafts, now_ms, decided=is_committed))
            predecessor = state.segments[-1] if state.segments else None
            added.spans[name] = store.attached[0].number, store.attached[-1].number
            added.labels.append(description.with_segments(predecessor, *store.attached))

        if found.spans and added.spans:
            names = ", ".join(found.spans)
            raise IncorrectParameterError(f"the ledgers for {names} are segments already, the others not")
        return found if found.spans else added

    async def _supersede(
        self, tx: TreeTransaction, attached: _Attached, locked: Mapping[str, _Locked], *, force: bool
    ) -> None:
        """Truncate the records that the streams had before. Without `force`, all subscribers must have read them."""
        for name, (first_number, _) in sorted(attached.spans.items()):
            stream = locked[name].stream
            first_position = DLSN(first_number, 0, 0)
            if force:
                await stream.warn_of_unread(first_position)
            else:
                await stream.refuse_overwrite_of_unread(first_position)
            await stream.truncation().supersede(tx, first_number)

    def _new_marker(
        self, request: _Request, sink: _Sink, run: Run | None, spans: Mapping[str, tuple[int, int]], now_ms: int
    ) -> Marker:
        assert request.key is not None
        return Marker(
            epoch=request.key.epoch,
            run=self.new_run(),
            staged=None if run is None else run.name,
            fingerprint=request.key.fingerprint,
            query=request.key.query,
            streams=spans,
            time=now_ms,
            targets=extended(sink.marker, spans),
        )

    # --- receipts ---

    def _label(self, streams: list[StreamLabel], sink: _Sink | None = None, marker: Marker | None = None) -> Label:
        """Describe a transaction for its receipt: the streams, and the sink's marker after and before it."""
        label = Label(Kind.RECEIPT, self._namespace, streams, [])
        if sink is None or marker is None:
            return label
        return replace(label, sink=sink.name, marker=encode_marker(marker).decode(), follows=sink.marker_text)

    @asynccontextmanager
    async def _receipt(self, label: Label, drafts: Drafts | None = None, *, pinned: bool = True) -> AsyncIterator[None]:
        """Store a receipt for what the block commits, with as many replicas as the safest of the streams has.

        A `pinned` receipt stays as long as it describes the sink's latest publish.
        """
        context = self._context
        drafts = drafts or {}
        ledger_labels = await gather_bounded(self._ledger_label, _flatten(drafts), CHECKED_AT_ONCE)
        label = replace(label, ledgers=ledger_labels)
        pin = self._pin(label) if pinned else []
        if label.streams:
            policies = [policy_of(stream) for stream in label.streams]
        else:
            policies = [await context.settings(name).policy() for name in drafts]

        if policies:
            safest = max(policies, key=lambda policy: context.ledgers_for(policy).replication.ack_quorum)
            async with context.receipts(safest).around(label, pin):
                yield
        else:
            yield
            with suppress(BookKeeperError):  # an empty epoch needs no bookies, and can be repeated without harm
                receipts = await context.default_receipts()
                await receipts.store(label, pin)

    async def _ledger_label(self, draft: SegmentDraft) -> LedgerLabel:
        known = self._ledger_labels.get(draft.ledger_id)
        return known or LedgerLabel.of(await self._ledgers.metadata(draft.ledger_id))

    def _pin(self, label: Label) -> list[str]:
        """Return the path of the label's sink, and the run that its marker names while this is its latest publish."""
        marker_text = label.marker or label.follows
        if not label.sink or not marker_text:
            return []
        path = sink_path(self._namespace, label.sink)
        return [path, decode_marker(marker_text.encode(), path).run]

    async def confirm(self, sink: str, marker: Marker) -> None:
        """Store a receipt for a publish that another attempt has committed. Call this before acknowledging it.

        Only the first one is pinned, because an idle ingest job confirms the same publish at each start.
        """
        if not marker.streams:
            return
        path = sink_path(self._namespace, sink)
        is_first = not await is_confirmed(self._tree, path, marker.run)
        label = replace(self._label([]), sink=sink, follows=encode_marker(marker).decode())
        streams_without_drafts: Drafts = dict.fromkeys(marker.streams, ())
        async with self._receipt(label, streams_without_drafts, pinned=is_first):
            pass
        if is_first and marker.state is State.DONE:
            await note_confirmed(self._tree, path, marker.run)

    # --- publishing in parts ---

    async def _commit_parts(
        self,
        tx: TreeTransaction,
        drafts: Drafts,
        sink: _Sink,
        marker: Marker,
        staging_run: Run | None,
        streams: Sequence[StreamLabel],
    ) -> None:
        """Store the drafts as parts in a new run, and commit a marker that lets any client publish those."""
        parts_run = run_path(sink.path, marker.epoch, marker.run)
        await begin_run(self._tree, parts_run, marker.query, marker.time)
        self._own_drafts = {draft: draft for draft in _flatten(drafts)}
        parts = self._encode_parts(drafts, parts_run)
        for number, part in enumerate(parts):
            await add_part(self._tree, parts_run, number, part)

        unfinished = replace(marker, state=State.PUBLISHING, streams={}, parts=len(parts))
        store_marker(tx, sink.path, unfinished)
        take_run(tx, await open_run(self._tree, parts_run))
        if staging_run is not None:
            take_run(tx, staging_run)
        streams_without_segments = [replace(stream, segments=[]) for stream in streams]
        label = self._label(streams_without_segments, sink, unfinished)
        await tx.hold(self._receipt(replace(label, parts=[part.decode() for part in parts]), drafts))

    def _encode_parts(self, drafts: Drafts, run: str) -> list[bytes]:
        """Split drafts into parts that each fit one transaction, as JSON lists of stream names with a draft each."""
        rows = []
        for name, stream_drafts in sorted(drafts.items()):
            rows += [(name, draft.to_json()) for draft in stream_drafts]
        names = [name for name, _ in rows]
        for size in (SEGMENTS_PER_TRANSACTION, *SMALLER_PARTS):
            if fits_one_publish(self._tree.limits, self._namespace, run, names[:size]):
                return [json.dumps(rows[start : start + size]).encode() for start in range(0, len(rows), size)]
        raise RecordTooLarge("the metadata store's transactions are too small for one segment")

    async def finish(self, sink: str, lock_timeout: float | None) -> bool:
        """Publish the remaining parts of a sink's latest publish, and return whether there were any.

        Raises `NotOwnerError` if a writer holds one of the streams for longer than `lock_timeout` seconds.
        """
        async with aclosing(_StreamLocks(self._context, lock_timeout)) as locks:
            return await self._publish_parts(sink, locks)

    async def _publish_parts(self, sink: str, locks: _StreamLocks) -> bool:
        had_parts = False
        while await self._publish_part(sink, locks):
            had_parts = True
        return had_parts

    async def _publish_part(self, sink: str, locks: _StreamLocks) -> bool:
        """Publish a sink's next part in one transaction. Return False if it has none left."""
        return await self._transact(partial(self._append_part, sink, locks))

    async def _append_part(self, sink_name: str, locks: _StreamLocks, tx: TreeTransaction) -> bool:
        sink = await self._read_sink(tx, sink_name)
        marker = sink.marker
        if marker is None or marker.state is State.DONE:
            return False
        drafts = await self._read_part(run_path(sink.path, marker.epoch, marker.run), marker.next)
        locked = await locks.acquire(drafts)
        async with locks.restarting():
            attached = await self._attach(tx, drafts, locked, self._runtime.wall_ms(), is_committed=True)
        if attached.were_there:
            raise Conflict(f"another client has published part {marker.next} of sink {sink_name}")

        advanced = _after_part(marker, attached.spans)
        store_marker(tx, sink.path, advanced)
        if marker.staged is not None:
            take_tokens(tx, run_path(sink.path, marker.epoch, marker.staged), _staged_ids(drafts))
        await tx.hold(self._receipt(self._label(attached.labels, sink, advanced), drafts))
        return True

    async def _read_part(self, run: str, number: int) -> Drafts:
        """Return the drafts of one part. Raises `Conflict` if it is gone, as after another client has published all."""
        path = part_path(run, number)
        node = await self._tree.get(path, fresh=True)
        if node is None:
            raise Conflict(f"the part {path} of a publish is missing")
        drafts: dict[str, list[SegmentDraft]] = {}
        try:
            for name, fields in json.loads(node.data):
                stored = SegmentDraft.from_json(fields)
                drafts.setdefault(name, []).append(self._own_drafts.get(stored, stored))
        except (ValueError, TypeError) as error:
            raise StreamMetadataError(f"{path} has no drafts: {error}") from None
        return drafts


def _marker_in(node: Node, path: str) -> Marker | None:
    return decode_marker(node.data, path) if node.data else None


def _after_part(marker: Marker, spans: Mapping[str, tuple[int, int]]) -> Marker:
    """Return a marker as it is after its next part has added these first and last segments to the streams."""
    streams = dict(marker.streams)
    for name, span in spans.items():
        earliest_span = marker.streams.get(name, span)
        streams[name] = earliest_span[0], span[1]
    next_part = marker.next + 1
    state = State.DONE if next_part == marker.parts else State.PUBLISHING
    return replace(marker, next=next_part, state=state, streams=streams)


def _flatten(drafts: Drafts) -> list[SegmentDraft]:
    return [draft for stream_drafts in drafts.values() for draft in stream_drafts]


def _staged_ids(drafts: Drafts) -> list[int]:
    """Return the ids of the ledgers that a staging run tracks."""
    return [draft.ledger_id for draft in _flatten(drafts) if draft.staged]
