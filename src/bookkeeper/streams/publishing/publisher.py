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

A run has one *token* record per staged ledger. The transaction that publishes the ledger deletes its token, and fails
if that is gone.

Each transaction gets a *receipt* (`catalog.receipts`): a small ledger from which a restore of older metadata repeats
it. Its first entry, the *label*, describes the transaction and is stored before the commit. After the commit, a second
entry *confirms* the receipt. A publisher may die in between, so a client that finds its publish done stores an *extra
receipt*, which says so. Receipts expire, but a *pinned* one stays as long as it describes its sink's latest publish.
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
from ...metadata.tree import Node, Operation
from ...metadata.versions import Version
from ...runtime.concurrency import gather_bounded
from ..catalog.locks import LogLock
from ..catalog.sinks import fits_one_publish, is_confirmed, note_confirmed, sink_path, store_marker
from ..catalog.staging import Run, add_part, begin_run, open_run, part_path, run_path, take_run, take_tokens
from ..context import NamespaceContext
from ..dlsn import DLSN
from ..errors import EpochConflictError, StagingLostError
from ..formats.label import Kind, Label, LedgerLabel, StreamLabel, as_written
from ..formats.segment import SegmentMetadata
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


class _AttachedToStream(NamedTuple):
    """One stream's share of `_Attached`."""

    span: tuple[int, int]
    """The first and last segment number."""
    label: StreamLabel
    were_there: bool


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
        """Make sure that these streams are locked, and return all locked streams by name.

        Locks are taken in the order of the names, to avoid a deadlock with another publisher.
        """
        holds_all = self._held.keys() >= set(names)
        if not holds_all:
            await self.aclose()  # start afresh, because taking only the missing locks could break that order
            for name in sorted(names):
                self._context.check_writable()
                stream = await Stream.load(self._context, name)
                lock = await stream.lock(self._timeout)
                self._releases.push_async_callback(lock.release)
                self._held[name] = _Locked(stream, lock)
        return self._held

    @asynccontextmanager
    async def restarting(self) -> AsyncIterator[None]:
        """If the block meets a concurrent change or a lost session, release the locks and raise `Conflict`.

        That makes `transact` run the whole transaction again, which then loads and locks the streams afresh.
        """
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
        """The originals of the drafts that this publisher has stored in parts, for `_read_part`.

        A part omits `max_time`, the bound on a draft's timestamps that speeds up searches by time. Equality ignores
        that field too, so a draft that is read back from a part is the key of its original.
        """
        self._ledger_labels: dict[int, LedgerLabel] = {}
        """The ledgers that have passed `_check_ledgers`, by id, each with its metadata for a receipt."""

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
        """Append ledgers to streams, retrying after conflicts, and return the segments that they have become.

        `run` is the path of their staging run. `Namespace.publish_segments` describes the other arguments and errors.
        """
        request = _Request(drafts, key, run, reset=reset, supersede=supersede, force=force)
        self._check_request(request)
        async with aclosing(_StreamLocks(self._context, lock_timeout)) as locks:
            published = await self._transact(partial(self._attempt, request, locks))
            if published is not None:
                return published

            # None means that the publish was too large for one transaction. It is committed as a list of parts, whose
            # segments must still be appended.
            assert key is not None  # only a publish with a key is split
            await self._publish_parts(key.sink, locks)
            marker, _ = await self.load(key.sink)  # the marker now has the segment numbers of all parts
        if marker is None:
            raise StreamConflictError(f"sink {key.sink} was deleted during its publish")
        if marker.epoch != key.epoch:
            raise StreamConflictError(f"epoch {key.epoch} is published, but another process has continued {key.sink}")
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
        """Commit the changes that `function` adds to a transaction, and return its result.

        After a conflict it runs again, up to a limit. Raises `StreamConflictError` if no attempt could commit.
        """
        try:
            return await transact(self._tree, function)
        except RecordRefused as error:
            raise StreamConflictError(f"the metadata store keeps refusing the publish: {error}") from error

    async def load(self, sink: str) -> tuple[Marker | None, Version | None]:
        """Return a sink's marker, and the version of the record that holds it. Raises `StreamMetadataError`.

        The marker is None if the sink has published nothing. The version is None too if the record does not exist.
        """
        await self._context.gate.enter()  # a restored marker may be out of date until the store is rolled forward
        path = sink_path(self._namespace, sink)
        node = await self._tree.get(path, fresh=True)
        if node is None:
            return None, None
        return _marker_in(node, path), node.version

    async def _read_sink(self, tx: TreeTransaction, name: str) -> _Sink:
        """Read a sink's marker in a transaction, whose commit then fails if the marker has changed."""
        await self._context.gate.enter()  # a restored marker may be out of date until the store is rolled forward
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
        """Add a publish to the transaction `tx`, unless the sink has it already, and return the result.

        None means that the transaction commits it as parts, which the caller must then publish. Raises `Conflict` to
        make the transaction start again, and `EpochConflictError` if the key conflicts with the sink's latest publish.
        """
        sink = None
        if request.key is not None:
            sink = await self._read_sink(tx, request.key.sink)
            decision = decide(sink.marker, request.key, reset=request.reset)
            if decision is Decision.FINISH_FIRST:  # the sink's latest publish has parts left
                await self._publish_parts(sink.name, locks)
                raise Conflict(f"sink {sink.name} had an unfinished publish")  # decide again, with the new marker
            if decision is Decision.DONE:  # the sink has published this very batch
                assert sink.marker is not None
                return await self._acknowledge_repetition(request.drafts, sink.name, sink.marker)

        # The batch is new to its sink (`Decision.PUBLISH`), or the publish has no sink.
        await self._check_ledgers(request.drafts)
        locked = await locks.acquire(request.drafts)
        async with locks.restarting():
            return await self._append(tx, request, sink, locked)

    async def _acknowledge_repetition(self, drafts: Drafts, sink: str, marker: Marker) -> Published:
        """Return the result of a batch that the sink has published before, after storing an extra receipt for it.

        Raises `EpochConflictError` if the drafts name a stream that the published batch did not have.
        """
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
            self._ledger_labels[draft.ledger_id] = LedgerLabel.of(found)  # for the receipt; also marks it as checked

        unchecked = [draft for draft in _flatten(drafts) if draft.ledger_id not in self._ledger_labels]
        await gather_bounded(check, unchecked, CHECKED_AT_ONCE)

    async def _append(
        self, tx: TreeTransaction, request: _Request, sink: _Sink | None, locked: Mapping[str, _Locked]
    ) -> Published | None:
        """Add the new segments, the sink's marker and the end of the staging run to `tx`, and return the result.

        If that is too much for one transaction, make `tx` commit the drafts as parts instead, and return None. If the
        ledgers are segments already, `_acknowledge_existing` decides the result.

        A caller that passes a `sink` must have checked in its marker that this batch is new. Without a sink, the call
        may be a repetition, which only the streams' segments can show.
        """
        # Add the changes to the streams.
        now_ms = self._runtime.wall_ms()
        caller_checked_marker = sink is not None
        attached = await self._attach(tx, request.drafts, locked, now_ms, is_new_batch=caller_checked_marker)
        if attached.were_there:
            return await self._acknowledge_existing(tx, attached, sink)
        if request.supersede:
            await self._supersede(tx, attached, locked, force=request.force)

        # Record the publish in the sink's marker, end the staging run, and delete the tokens of the published ledgers.
        staging_run = None if request.run is None else await open_run(self._tree, request.run)
        marker = None
        if sink is not None:
            marker = self._new_marker(request, sink, staging_run, attached.spans, now_ms)
            store_marker(tx, sink.path, marker)
        if staging_run is not None:  # the commit fails if the garbage collector has ended the run or deleted a token
            take_run(tx, staging_run)
            take_tokens(tx, staging_run.path, _staged_ids(request.drafts))

        # These changes usually fit into one transaction, which then needs only its receipt.
        operations = await tx.operations()
        if _fits_one_transaction(tx, operations):
            label = self._label(attached.labels, sink, marker)
            if request.supersede:
                label = replace(label, overwrites=True)
            await tx.hold(self._receipt(label, request.drafts))  # stored now, and confirmed after the commit
            return Published(already=False, streams=attached.spans)

        # The changes do not fit, so replace them with a commit of parts.
        _check_can_split(request, attached, operation_count=len(operations))
        assert sink is not None  # the publish has a key, and so a sink and a marker
        assert marker is not None
        tx.discard()  # the changes above have only served to validate and measure the publish
        await self._commit_parts(tx, request.drafts, sink, marker, staging_run, attached.labels)
        return None

    async def _acknowledge_existing(self, tx: TreeTransaction, existing: _Attached, sink: _Sink | None) -> Published:
        """Return the result of a publish whose ledgers are segments already, and store an extra receipt for it.

        That is a valid repetition only without a sink. With one, `_attempt` has seen in the marker that this batch is
        new, so another batch has published the ledgers, and `IncorrectParameterError` is raised.
        """
        if sink is not None:
            raise IncorrectParameterError("these ledgers are segments already, from another epoch")
        # The first publisher may have died before confirming its own receipt.
        await tx.hold(self._receipt(self._label(existing.labels)))  # stored now, and confirmed when `tx` ends
        return Published(already=True, streams=existing.spans)

    async def _attach(
        self,
        tx: TreeTransaction,
        drafts: Drafts,
        locked: Mapping[str, _Locked],
        now_ms: int,
        *,
        is_new_batch: bool = False,
        is_committed: bool = False,
    ) -> _Attached:
        """Make `tx` append the drafts to their streams as segments. Return their numbers and the streams' labels.

        If an earlier publish has appended them all, return those segments instead, with `were_there` set. A publish
        is atomic, so finding them in only some of the streams raises `IncorrectParameterError`.

        - `is_new_batch`: the caller has checked in the sink's marker that this batch is not a repetition.
        - `is_committed`: the drafts are one part of a publish that is already committed.
        """
        appended = _Attached()
        existing = _Attached(were_there=True)
        for name, stream_drafts in sorted(drafts.items()):
            in_stream = await self._attach_to_stream(
                tx, stream_drafts, locked[name], now_ms, is_new_batch=is_new_batch, is_committed=is_committed
            )
            group = existing if in_stream.were_there else appended
            group.spans[name] = in_stream.span
            group.labels.append(in_stream.label)

        if existing.spans and appended.spans:
            names = ", ".join(existing.spans)
            raise IncorrectParameterError(f"the ledgers for {names} are segments already, the others not")
        return existing if existing.spans else appended

    async def _attach_to_stream(
        self,
        tx: TreeTransaction,
        drafts: Sequence[SegmentDraft],
        locked: _Locked,
        now_ms: int,
        *,
        is_new_batch: bool,
        is_committed: bool,
    ) -> _AttachedToStream:
        """Make `tx` append drafts to one stream, unless they are its segments already. Return the segments' numbers
        and the stream's label in either case. `_attach` describes the flags."""
        stream, lock = locked
        label = await stream.settings.describe(stream.records)  # its identity and settings, without segments so far
        segment_store = stream.segments.owned(lock)  # the view through which the lock's holder can change segments
        # Detecting a repetition takes the whole segment list. The newest segments suffice if the batch is new and its
        # ledgers are staged: had another batch published one, its token would be gone, and the commit would fail.
        if is_new_batch and all(draft.staged for draft in drafts):
            segment_store.read_only_newest(len(drafts))  # lets `load` omit the older segments
        await recover_stream(segment_store, now_ms)  # completes any open segment, since the new ones must come after it
        state = await segment_store.load()

        existing_span = already_there(state, drafts)
        if existing_span is not None:
            return _found_in_stream(state.segments, existing_span, label)

        # `place` gives the drafts their segment numbers and txids. A committed publish must finish, so it ignores the
        # limit on segments, and `place` increases txids that are too low instead of refusing them.
        if not is_committed:
            segment_store.check_capacity(len(drafts))
        new_segments = place(state, drafts, now_ms, decided=is_committed)
        await segment_store.attach(tx, new_segments)  # leaves their final metadata in `segment_store.attached`
        predecessor = state.segments[-1] if state.segments else None
        span = segment_store.attached[0].number, segment_store.attached[-1].number
        return _AttachedToStream(span, label.with_segments(predecessor, *segment_store.attached), were_there=False)

    async def _supersede(
        self, tx: TreeTransaction, attached: _Attached, locked: Mapping[str, _Locked], *, force: bool
    ) -> None:
        """Make `tx` truncate each stream's records before its first new segment.

        If a subscriber has not acknowledged them all, raise `UnsafeOperationError`, or with `force` only warn.
        """
        for name, (first_number, _) in sorted(attached.spans.items()):
            stream = locked[name].stream
            first_position = DLSN(first_number, 0, 0)
            if force:
                await stream.warn_of_unread(first_position)
            else:
                await stream.refuse_overwrite_of_unread(first_position)
            await stream.truncation().supersede(tx, first_number)

    def _new_marker(
        self, request: _Request, sink: _Sink, staging_run: Run | None, spans: Mapping[str, tuple[int, int]], now_ms: int
    ) -> Marker:
        """Return the marker that records this publish as done. `spans` has each stream's first and last new segment.

        A marker names two runs. `staged` is the staging run in which the ledgers were written. `run` is a new id for
        this attempt, and also names the run that stores its parts if it needs any.
        """
        assert request.key is not None
        return Marker(
            epoch=request.key.epoch,
            run=self.new_run(),
            staged=None if staging_run is None else staging_run.name,
            fingerprint=request.key.fingerprint,
            query=request.key.query,
            streams=spans,
            time=now_ms,
            targets=extended(sink.marker, spans),  # the streams of all the sink's batches, including this one
        )

    # --- receipts ---

    def _label(self, streams: list[StreamLabel], sink: _Sink | None = None, marker: Marker | None = None) -> Label:
        """Describe a transaction for its receipt.

        Pass `sink` and `marker` if the transaction stores that marker. The label then has both it and, in `follows`,
        the marker that it replaces. A restore takes `follows` as evidence that the earlier publish was committed.
        """
        label = Label(Kind.RECEIPT, self._namespace, streams, ledgers=[])  # `_receipt` adds the ledgers
        if sink is None or marker is None:
            return label
        return replace(label, sink=sink.name, marker=encode_marker(marker).decode(), follows=sink.marker_text)

    @asynccontextmanager
    async def _receipt(
        self, label: Label, drafts: Drafts | None = None, *, pinned: bool = True, about_streams: Collection[str] = ()
    ) -> AsyncIterator[None]:
        """Store a receipt with this label before the block, and confirm it if the block succeeds.

        The receipt is replicated like the stream with the highest ack quorum, so that it is as durable as the records.
        If it concerns no stream, as for an empty batch, it is instead stored after the block, and a failure is ignored.

        - `drafts`: their ledgers are added to the label.
        - `pinned`: keep the receipt for as long as it describes the sink's latest publish.
        - `about_streams`: the names of the streams that decide the replication, if the label has no streams.
        """
        context = self._context
        drafts = drafts or {}
        ledger_labels = await gather_bounded(self._ledger_label, _flatten(drafts), CHECKED_AT_ONCE)
        label = replace(label, ledgers=ledger_labels)
        pin = self._pin(label) if pinned else []  # with an empty pin, the receipt expires as usual

        if label.streams:
            policies = [policy_of(stream) for stream in label.streams]
        else:
            policies = [await context.settings(name).policy() for name in about_streams]

        if policies:
            safest = max(policies, key=lambda policy: context.ledgers_for(policy).replication.ack_quorum)
            async with context.receipts(safest).around(label, pin):
                yield
        else:
            # A batch without streams must succeed without bookies, and can be repeated without harm. So its receipt
            # is stored afterwards, and only if that is possible.
            yield
            with suppress(BookKeeperError):
                receipts = await context.default_receipts()
                await receipts.store(label, pin)

    async def _ledger_label(self, draft: SegmentDraft) -> LedgerLabel:
        known = self._ledger_labels.get(draft.ledger_id)
        return known or LedgerLabel.of(await self._ledgers.metadata(draft.ledger_id))

    def _pin(self, label: Label) -> list[str]:
        """Return the pin for a label's receipt: `[path of the sink's record, run id of the label's marker]`.

        The receipt does not expire while that record contains that id, which is until the sink's next publish. A label
        without a sink gets an empty list, which means no pin.
        """
        # An extra receipt stores no new marker. It has the marker of the publish that it is about in `follows`.
        marker_text = label.marker or label.follows
        if not label.sink or not marker_text:
            return []
        path = sink_path(self._namespace, label.sink)
        return [path, decode_marker(marker_text.encode(), path).run]

    async def confirm(self, sink: str, marker: Marker) -> None:
        """Store an extra receipt, which shows a restore that the publish in `marker` was committed.

        Call this before acknowledging a publish that another attempt has committed. That attempt may have died before
        confirming its own receipt, which then shows only that the publish may have happened.
        """
        if not marker.streams:
            return  # it has added no segments that a restore could lose
        path = sink_path(self._namespace, sink)
        # Pin only one extra receipt per publish, or they would pile up: an idle ingest job calls this at each start.
        # `is_confirmed` reads a note under the sink's record, which says that this publish has such a pinned receipt.
        needs_pin = not await is_confirmed(self._tree, path, marker.run)

        # The label describes no change. A restore takes any marker in a label's `follows` as committed.
        label = replace(self._label(streams=[]), sink=sink, follows=encode_marker(marker).decode())
        async with self._receipt(label, pinned=needs_pin, about_streams=marker.streams):
            pass  # there is nothing to commit between storing the receipt and confirming it

        # Write that note, unless parts remain: the marker then changes again, and its final state needs a pin too.
        if needs_pin and marker.state is State.DONE:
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
        """Store the drafts as parts in a new run, and make `tx` commit a marker that lets any client publish those.

        `tx` adds no segments. `marker` describes the finished publish, and `streams` has the label of each stream.
        """
        parts_run = run_path(sink.path, marker.epoch, marker.run)
        parts = await self._store_parts(drafts, parts_run, marker)

        # The marker lists no segments yet: each part adds its own.
        unfinished = replace(marker, state=State.PUBLISHING, streams={}, parts=len(parts))
        store_marker(tx, sink.path, unfinished)

        # End the run of the parts and that of the ledgers, so that the garbage collector can no longer abandon them.
        take_run(tx, await open_run(self._tree, parts_run))
        if staging_run is not None:
            take_run(tx, staging_run)

        # This receipt lists the encoded parts and no new segments. Each part's own receipt lists its segments.
        streams_without_segments = [replace(stream, segments=[]) for stream in streams]
        label = self._label(streams_without_segments, sink, unfinished)
        label = replace(label, parts=[part.decode() for part in parts])
        await tx.hold(self._receipt(label, drafts))  # stored now, and confirmed after the commit

    async def _store_parts(self, drafts: Drafts, parts_run: str, marker: Marker) -> list[bytes]:
        """Begin a run at the path `parts_run`, store the drafts in it as parts, and return those.

        This happens outside the transaction. Until that commits, no marker points to the parts. `marker` is not stored
        here: it gives the run its query id and first heartbeat, and its size limits that of a part.
        """
        await begin_run(self._tree, parts_run, marker.query, marker.time)
        # A part omits each draft's `max_time`, so keep the originals for `_read_part`.
        self._own_drafts = {draft: draft for draft in _flatten(drafts)}
        parts = self._encode_parts(drafts, parts_run, marker)
        for number, part in enumerate(parts):
            await add_part(self._tree, parts_run, number, part)
        return parts

    def _encode_parts(self, drafts: Drafts, parts_run: str, marker: Marker) -> list[bytes]:
        """Split drafts into parts that each fit one transaction. A part is a JSON list of [stream name, draft] pairs.

        The part size is the largest of a few candidates at which every part fits. An oversized part would fail only
        after the commit point, and would then block its sink.

        The path `parts_run` and the whole publish's `marker` serve only to estimate the size of a part's transaction,
        which writes the marker and deletes tokens under a run's path.
        """
        rows = []
        for name, stream_drafts in sorted(drafts.items()):
            rows += [(name, draft.to_json()) for draft in stream_drafts]
        stream_of_each_row = [name for name, _ in rows]
        marker_bytes = len(encode_marker(marker))
        # `fits` takes one stream name per segment, and returns whether one transaction can append those segments.
        fits = partial(fits_one_publish, self._tree.limits, self._namespace, parts_run, marker_bytes=marker_bytes)
        for size in (SEGMENTS_PER_TRANSACTION, *SMALLER_PARTS):
            row_ranges = [slice(start, start + size) for start in range(0, len(rows), size)]
            if all(fits(stream_of_each_row[row_range]) for row_range in row_ranges):
                return [json.dumps(rows[row_range]).encode() for row_range in row_ranges]
        raise RecordTooLarge("the metadata store's transactions are too small for one segment")

    async def finish(self, sink: str, lock_timeout: float | None) -> bool:
        """Publish the remaining parts of a sink's latest publish, and return whether there were any.

        Raises `NotOwnerError` if a writer holds one of the streams for longer than `lock_timeout` seconds.
        """
        async with aclosing(_StreamLocks(self._context, lock_timeout)) as locks:
            return await self._publish_parts(sink, locks)

    async def _publish_parts(self, sink: str, locks: _StreamLocks) -> bool:
        """Publish a sink's remaining parts one by one, and return whether there were any."""
        had_parts = False
        while await self._publish_part(sink, locks):
            had_parts = True
        return had_parts

    async def _publish_part(self, sink: str, locks: _StreamLocks) -> bool:
        """Publish a sink's next part in one transaction. Return False if it has none left."""
        return await self._transact(partial(self._append_part, sink, locks))

    async def _append_part(self, sink_name: str, locks: _StreamLocks, tx: TreeTransaction) -> bool:
        """Make `tx` append a sink's next part and advance its marker. Return False if no part is left.

        Raises `Conflict`, which makes the transaction start again, if another client has published that part meanwhile.
        """
        sink = await self._read_sink(tx, sink_name)
        marker = sink.marker
        if marker is None or marker.state is State.DONE:
            return False
        parts_run = run_path(sink.path, marker.epoch, marker.run)
        drafts = await self._read_part(parts_run, number=marker.next)  # the first part that is not published yet
        locked = await locks.acquire(drafts)
        async with locks.restarting():
            attached = await self._attach(tx, drafts, locked, self._runtime.wall_ms(), is_committed=True)
        if attached.were_there:
            raise Conflict(f"another client has published part {marker.next} of sink {sink_name}")

        advanced = _after_part(marker, attached.spans)
        store_marker(tx, sink.path, advanced)
        if marker.staged is not None:  # the name of the run in which the ledgers were staged
            # Delete the tokens of this part's ledgers, or the garbage collector would delete those as unpublished.
            staging_run = run_path(sink.path, marker.epoch, marker.staged)
            take_tokens(tx, staging_run, _staged_ids(drafts))
        label = self._label(attached.labels, sink, advanced)
        await tx.hold(self._receipt(label, drafts))  # stored now, and confirmed after the commit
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
                draft = self._own_drafts.get(stored, stored)  # prefer the original, which still has its `max_time`
                drafts.setdefault(name, []).append(draft)
        except (ValueError, TypeError) as error:
            raise StreamMetadataError(f"{path} has no drafts: {error}") from None
        return drafts


def _fits_one_transaction(tx: TreeTransaction, operations: Sequence[Operation]) -> bool:
    """Return whether these operations are within both the publisher's own limit and those of the store."""
    is_within_own_limit = len(operations) <= OPERATIONS_PER_SEGMENT * SEGMENTS_PER_TRANSACTION
    return is_within_own_limit and tx.limits.fits(operations)


def _check_can_split(request: _Request, attached: _Attached, *, operation_count: int) -> None:
    """Raise `RecordTooLarge` if a publish that is too large for one transaction cannot be done in parts either."""
    if request.supersede:  # parts become visible one by one, so they cannot replace the old records atomically
        raise RecordTooLarge(
            f"{', '.join(attached.spans)}: the old segments cannot be truncated in the publishing transaction: "
            f"with {operation_count} changes it is too large. Truncate and purge first, then append"
        )
    if request.key is None:  # parts need a sink's marker, from which another client can finish them
        raise RecordTooLarge("too many segments for one transaction: pass a key with a sink and an epoch")


def _found_in_stream(
    segments: Sequence[SegmentMetadata], span: tuple[int, int], label: StreamLabel
) -> _AttachedToStream:
    """Describe the segments numbered `span`, which an earlier publish has appended to a stream with these `segments`.

    The label is for an extra receipt, and gets no new segments. It names the last published one as a segment that the
    stream already has, which shows a restore that the earlier publish was committed.
    """
    _, last_number = span
    # A merge may have absorbed that segment since. `as_written` recovers its original metadata from the merged one.
    holder = next(segment for segment in segments if segment.last_number >= last_number)
    last_published = as_written(holder, last_number)
    return _AttachedToStream(span, label.with_segments(previous=last_published), were_there=True)


def _marker_in(node: Node, path: str) -> Marker | None:
    return decode_marker(node.data, path) if node.data else None


def _after_part(marker: Marker, spans: Mapping[str, tuple[int, int]]) -> Marker:
    """Return a marker as it is after its next part has added these first and last segments to the streams."""
    streams = dict(marker.streams)
    for name, (first_number, last_number) in spans.items():
        if name in marker.streams:  # an earlier part has added the stream's first segment
            first_number, _ = marker.streams[name]
        streams[name] = first_number, last_number
    next_part = marker.next + 1
    state = State.DONE if next_part == marker.parts else State.PUBLISHING
    return replace(marker, next=next_part, state=state, streams=streams)


def _flatten(drafts: Drafts) -> list[SegmentDraft]:
    return [draft for stream_drafts in drafts.values() for draft in stream_drafts]


def _staged_ids(drafts: Drafts) -> list[int]:
    """Return the ids of the ledgers that a staging run tracks."""
    return [draft.ledger_id for draft in _flatten(drafts) if draft.staged]
