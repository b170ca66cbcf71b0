"""Looks at streams and ledgers in the cluster: what can be read of them now (spec streams §17.4).

What is closed cannot change, so it is looked up once. Of what is still written a quorum of its bookies is asked for the
last entry confirmed; its writer is not disturbed.
"""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect_left
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from operator import attrgetter

from ...client.client import BookKeeper
from ...errors import BookKeeperError, NoSuchLedgerOnMetadataError, StreamNotFoundError
from ...streams.archive import find_txid, with_copies
from ...streams.dlsn import DLSN
from ...streams.errors import StalePositionError, TruncatedError
from ...streams.formats.keyed import Codec
from ...streams.formats.segment import SegmentMetadata, Truncation
from ...streams.namespace import Namespace
from ...streams.reading.cursor import numbered
from ...streams.reading.history import History
from ...streams.reading.seek import check_retained
from ...streams.reading.starts import SequenceId
from ...streams.retention.offloaded import Offloaded, OffloadIndex
from ...streams.rows.schema import StreamSchema
from ...streams.segments import SegmentStore
from ...streams.tags import check_position
from ...streams.topics import TopicNotFoundError, Topics
from ..errors import OptionError, StreamLossError
from ..options import ReadOptions
from ..planning import AT_ONCE, Snapshot, closed_metadata, gather_bounded, snapshot_of
from .spans import Log, Place, Span
from .stream_options import StreamOptions, check_count
from .subscription import Subscription

log = logging.getLogger(__name__)

RECOVERY_INTERVAL = 5.0


@dataclass(frozen=True, slots=True)
class Seen:
    """What a span is made of."""

    snapshot: Snapshot | None
    """Of its ledger; None: it is read from the archive."""
    segment: SegmentMetadata | None
    """None: a raw ledger."""
    copy: Offloaded | None = None
    """In the archive."""


@dataclass(frozen=True, slots=True)
class Deferred:
    """Collects the bounds of a batch read that its tasks compare."""

    ending: bool
    txids: dict[str, int] = field(default_factory=dict)
    """By the address of a file on S3, because only tasks get the session's credentials."""
    times: dict[str, int] = field(default_factory=dict)
    """By keyed stream, because its records' times are unordered."""


async def subscribed_streams(topics: Topics, wanted: Subscription, *, required: bool = False) -> list[str]:
    """Return the streams of the topics' partitions. With `required`, a missing topic raises `TopicNotFoundError`."""
    found = await topics.find(wanted.names or list(filter(wanted.has_topic, await topics.names())))
    if required and (missing := sorted(set(wanted.names) - {topic.name for topic in found})):
        raise TopicNotFoundError(f"there is no topic {missing[0]}; create it, or set waitForStream")
    return [stream for topic in found for stream in topic.streams]


async def schemas_of(
    namespace: Namespace, options: StreamOptions, *, unused: bool = False
) -> dict[str, StreamSchema | None]:
    """Return the schema of each stream of a read. `unused`: include those with neither a schema nor records."""
    names = list(options.logs)
    if options.topics is not None:
        names = await subscribed_streams(Topics(namespace), options.topics)
    elif not names:
        names = [name async for name in namespace.list(recursive=True) if options.reads_stream(name)]
    check_count(names)
    used = await gather_bounded(namespace._last_segment, names, AT_ONCE)
    schemas = await gather_bounded(namespace.schema, names, AT_ONCE)
    return {name: schema for name, last, schema in zip(names, used, schemas, strict=True) if last or schema or unused}


class Sight:
    """What is known of the logs of one query. The same ledgers are not looked up twice, once they are closed."""

    def __init__(
        self, client: BookKeeper, namespace: Namespace | None, reads: ReadOptions, read_from: str = "auto"
    ) -> None:
        """`namespace`: None for raw ledgers. `read_from`: as in `StreamOptions`."""
        self._client = client
        self._namespace = namespace
        self._topics = None if namespace is None else Topics(namespace)
        self._reads = reads
        self._read_from = read_from
        self._stores: dict[str, SegmentStore] = {}
        self._indexes: dict[str, OffloadIndex] = {}
        self._next_recovery: dict[str, float] = {}
        self._closed: dict[int, Snapshot] = {}
        self.seen: dict[int, Seen] = {}
        """By ledger; of the last look at each log."""

    async def look(self, name: str, since: Place | None) -> Log | None:
        """A log as it is now. `since`: what is before was read, and is not looked at.

        Raises `StreamNotFoundError`, `NoSuchLedgerOnMetadataError` for what is not there, unless something of it was
        read before; then `StreamLossError` or, with failOnDataLoss=false, None.
        """
        try:
            if self._namespace is None:
                return await self._look_at_ledger(name)
            return await self._look_at_stream(self._namespace, name, since)
        except (StreamNotFoundError, NoSuchLedgerOnMetadataError) as error:
            if since is None:
                if self._topics is not None and name in await self._topics.stored() and await self._topics.get(name):
                    raise StreamNotFoundError(f"{name} is a topic, not a stream; use subscribe={name}") from None
                raise
            self.lose(name, f"it no longer exists: {error}")
            return None

    def lose(self, name: str, why: str) -> None:
        """Something that was to be read is not there. Raises `StreamLossError` unless that is allowed."""
        if self._reads.fail_on_data_loss:
            raise StreamLossError(name, why)
        log.warning("%s: %s; skipping the missing data", name, why)

    def forget(self, names: Collection[str], kept: set[int]) -> None:
        """Keep only these streams and ledgers in mind."""
        self._stores = {name: store for name, store in self._stores.items() if name in names}
        self._indexes = {name: index for name, index in self._indexes.items() if name in names}
        self._next_recovery = {name: time for name, time in self._next_recovery.items() if name in names}
        self._closed = {ledger: snapshot for ledger, snapshot in self._closed.items() if ledger in kept}
        self.seen = {ledger: seen for ledger, seen in self.seen.items() if ledger in kept}

    async def wait_for(self, names: Iterable[str], timeout: float, pause: float) -> None:
        """Until there are streams of these names, or the time is over; who looks at them then says what is missing.

        - `pause`: seconds between two looks.
        """
        assert self._namespace is not None  # ledgers are not waited for
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                for name in names:
                    while not await self._namespace.exists(name):
                        log.info("waiting for stream %s to be created", name)
                        await asyncio.sleep(pause)

    async def wait_for_topics(self, names: Sequence[str], timeout: float, pause: float) -> None:
        """Like `wait_for`."""
        assert self._topics is not None
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while len(await self._topics.find(names)) < len(names):
                    log.info("waiting for the topics %s to be created", ", ".join(names))
                    await asyncio.sleep(pause)

    async def partitions(self, wanted: Subscription, *, required: bool) -> list[str]:
        """See `subscribed_streams`."""
        assert self._topics is not None
        return await subscribed_streams(self._topics, wanted, required=required)

    async def names(self) -> list[str]:
        """All streams of the namespace."""
        assert self._namespace is not None  # only streams can have a pattern
        return [name async for name in self._namespace.list(recursive=True)]

    async def keyed(self, name: str) -> bool:
        """Whether the records of a stream have keys; those of a ledger have none."""
        return self._namespace is not None and await self._namespace.codec(name) is Codec.KV1

    async def schema(self, name: str) -> StreamSchema | None:
        assert self._namespace is not None
        return await self._namespace.schema(name)

    async def history(self, name: str) -> History:
        assert self._namespace is not None
        return await self._namespace._history(name)

    async def overwritten_before(self, name: str) -> int:
        """Return the first segment of a stream's last overwrite; 0 if there was none."""
        assert self._namespace is not None
        mark = await (await self._namespace._catalog(name)).mark()
        return 0 if mark is None else mark.superseded

    async def find_time(self, name: str, millis: int) -> DLSN | None:
        """Scan a keyed stream for the first record that shows at least this time."""
        assert self._namespace is not None
        async with self._namespace.open_reader(name, tail=False, skip_truncated=True) as reader:
            async for record in reader:
                if (record.txid if (own := record.timestamp) is None else own) >= millis:
                    return record.position
        return None

    async def is_retained(self, name: str, place: Place) -> bool:
        """Return whether the stream provably still has every record from a position on."""
        assert self._namespace is not None
        live = await self._segments(self._namespace, name)
        segments = with_copies(live, await self._copies(self._namespace, name, live))
        try:
            await check_retained(await self.history(name), segments, DLSN(*place.where))
        except TruncatedError:
            return False
        return bool(segments)

    async def checked(self, name: str, position: DLSN) -> DLSN:
        """Return a position that the user saved. One from a lost history is a loss, and gives the first new record."""
        try:
            check_position(await (await self.history(name)).segments(), position)
        except StalePositionError as error:
            self.lose(name, str(error))
            return DLSN.parse(error.first_available)
        return position

    async def find_sequence_id(self, name: str, wanted: int) -> DLSN:
        """Raises `StreamLossError` if the record was truncated, `IncorrectParameterError` if it is not written yet."""
        assert self._namespace is not None
        try:
            async with self._namespace.open_reader(name, SequenceId(wanted), tail=False) as reader:
                return await reader.locate()
        except TruncatedError as error:
            self.lose(name, str(error))
            return DLSN.parse(error.first_available)

    async def subscribe(self, subscriber: str, name: str, position: DLSN) -> None:
        """Store where a subscriber of a stream is; what fails is told in the log."""
        assert self._namespace is not None  # ledgers have no subscribers
        try:
            await self._namespace.subscriptions(name).commit(subscriber, position)
        except BookKeeperError as error:
            log.warning("%s: cannot store the position of subscriber %s: %s", name, subscriber, error)

    async def find(self, name: str, txid: int, deferred: Deferred | None = None) -> DLSN:
        """Where the first record of a stream is with this transaction id or a higher one, or would be. Raises
        `StreamNotFoundError`, `ArchiveError`. With `deferred`, a position on S3 is widened to its whole segment."""
        assert self._namespace is not None  # ledgers have no transaction ids
        segments = await self._segments(self._namespace, name)
        copies = await self._copies(self._namespace, name, segments)
        for segment in with_copies(segments, copies):
            copy = copies.get(segment.number)
            if copy is not None and segment.last_txid >= txid and self._in_archive(segment, copy, segments):
                if txid <= segment.first_txid:
                    return DLSN(segment.number, segment.first.entry, segment.first.slot)
                if deferred is not None and copy.uri.startswith(("s3://", "s3a://")):
                    deferred.txids[copy.uri] = txid
                    return DLSN(segment.number, copy.entries if deferred.ending else 0, 0)
                found = await find_txid(self._client.context.runtime, copy, txid)
                if found is not None:
                    return found
        return await self._namespace.position_for(name, txid=txid)

    async def _segments(self, namespace: Namespace, name: str) -> Sequence[SegmentMetadata]:
        """Of a stream. Only those that are new are read, if it was looked at before."""
        store = self._stores.get(name)
        if store is None:
            store = self._stores[name] = await namespace.segment_store(name)
        return (await store.load()).segments

    async def _copies(
        self, namespace: Namespace, name: str, live: Sequence[SegmentMetadata]
    ) -> Mapping[int, Offloaded]:
        """In the archive, by the segments' numbers."""
        if self._read_from == "ledger":
            return {}
        index = self._indexes.get(name)
        if index is None:
            index = self._indexes[name] = namespace.offloads(name)
        copies = dict(await index.load())
        for segment in live:
            if segment.number in copies and copies[segment.number].segment.ledger_id != segment.ledger_id:
                del copies[segment.number]
        return copies

    def _in_archive(self, segment: SegmentMetadata, copy: Offloaded | None, live: Sequence[SegmentMetadata]) -> bool:
        """Whether a segment is read there. If its ledger is gone, it is in any case. `live`: in order."""
        return copy is not None and (self._read_from == "archive" or not _is_among(segment, live))

    async def _look_at_ledger(self, name: str) -> Log:
        snapshot = await self._snapshot(int(name))
        self.seen[int(name)] = Seen(snapshot, None)
        return Log(name, (_span(0, snapshot),))

    async def _look_at_stream(self, namespace: Namespace, name: str, since: Place | None) -> Log:
        live = await self._segments(namespace, name)
        if live and not live[-1].completed and await self._recovered(namespace, name):
            live = await self._segments(namespace, name)
        copies = await self._copies(namespace, name, live)
        segments = with_copies(live, copies)
        if any(segment.number == 0 for segment in segments):
            raise OptionError(f"stream {name} has segments in DistributedLog's format 1, which Spark cannot read")
        least = since.number if since is not None else 0
        archived = {s.number for s in segments if self._in_archive(s, copies.get(s.number), live)}
        wanted = [
            s
            for s in segments
            if s.number >= least and s.number not in archived and s.truncation is not Truncation.TRUNCATED
        ]
        found = await self._snapshots(wanted)
        spans = []
        for segment in segments:
            snapshot, copy = found.get(segment.ledger_id), copies.get(segment.number)
            gone = segment.ledger_id in found and snapshot is None and segment.completed
            if snapshot is not None:
                self.seen[segment.ledger_id] = Seen(snapshot, numbered(segments, segment))
                spans.append(_span(segment.number, snapshot, segment))
            elif copy is not None and segment.number >= least and (gone or segment.number in archived):
                self.seen[segment.ledger_id] = Seen(None, segment, copy)
                spans.append(_archived(copy))
            elif gone:
                self.lose(name, f"ledger {segment.ledger_id} of segment {segment.number} no longer exists")
                own = since is not None and since.number == segment.number
                spans.append(Span(segment.number, segment.ledger_id, since.entry if own and since else 0, final=True))
            else:
                truncated = segment.truncation is Truncation.TRUNCATED and segment.number not in archived
                spans.append(Span(segment.number, segment.ledger_id, truncated=truncated))
        return Log(name, tuple(spans))

    async def _recovered(self, namespace: Namespace, name: str) -> bool:
        """Make the last records of a dead writer visible, checking each stream every few seconds."""
        now = self._client.context.runtime.now()
        if now < self._next_recovery.get(name, now):
            return False
        self._next_recovery[name] = now + RECOVERY_INTERVAL
        try:
            return await namespace.recover_abandoned(name)
        except BookKeeperError as error:
            log.warning("%s: cannot recover the last records of a writer that has died: %s", name, error)
            return False

    async def _snapshots(self, segments: Sequence[SegmentMetadata]) -> dict[int, Snapshot | None]:
        """By ledger; None: it is not there."""

        async def take(segment: SegmentMetadata) -> Snapshot | None:
            try:
                return await self._snapshot(segment.ledger_id, completed=segment.completed)
            except NoSuchLedgerOnMetadataError:
                return None

        taken = await gather_bounded(take, segments, AT_ONCE)
        return dict(zip((segment.ledger_id for segment in segments), taken, strict=True))

    async def _snapshot(self, ledger_id: int, *, completed: bool = False) -> Snapshot:
        known = self._closed.get(ledger_id)
        if known is not None:
            return known
        metadata = await (
            closed_metadata(self._client, ledger_id) if completed else self._client.get_ledger_metadata(ledger_id)
        )
        snapshot = await snapshot_of(self._client, metadata, self._reads)
        assert snapshot is not None  # openLedgers is lac
        if snapshot.metadata.closed:
            self._closed[ledger_id] = snapshot
        return snapshot


def _span(number: int, snapshot: Snapshot, segment: SegmentMetadata | None = None) -> Span:
    closed = snapshot.metadata.closed
    return Span(
        number,
        snapshot.ledger_id,
        snapshot.last + 1,
        closed and (segment is None or segment.completed or snapshot.last >= 0),
        snapshot.bytes,
        segment.records if segment is not None and segment.completed else None,
        first_entry=segment.first.entry if segment is not None else 0,
        first_slot=segment.first.slot if segment is not None else 0,
    )


def _archived(copy: Offloaded) -> Span:
    segment = copy.segment
    first = segment.first
    return Span(
        segment.number,
        segment.ledger_id,
        copy.entries,
        final=True,
        bytes=copy.bytes,
        records=copy.rows,
        first_entry=first.entry,
        first_slot=first.slot,
    )


def _is_among(segment: SegmentMetadata, live: Sequence[SegmentMetadata]) -> bool:
    """Whether it is one of these, which are in order."""
    place = bisect_left(live, segment.order, key=attrgetter("order"))
    return place < len(live) and live[place] == segment
