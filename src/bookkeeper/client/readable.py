"""The read operations of an open ledger (spec client §9, §14.2).

The cached last add confirmed (LAC) never decreases. It is updated from a closed ledger's metadata, LAC reads, and v3
responses. Reads of confirmed entries stop at the cached LAC, and never fetch a newer one by themselves.

Re-replication can move any ledger's entries to other bookies. So a failed read reloads the metadata, and is retried
once if the entry's ensemble has changed. Replica order, speculation and verification are in `reads`.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from abc import abstractmethod
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator
from functools import cached_property, partial
from operator import attrgetter
from typing import TYPE_CHECKING, TypeVar

from ..errors import (
    BKError,
    BookieRequestError,
    ClientClosedError,
    ConfigurationError,
    IncorrectParameterError,
    LedgerRecoveryError,
    MetadataError,
    NoSuchEntryError,
    NoSuchLedgerError,
    NoSuchLedgerOnMetadataError,
    ReadError,
    UnauthorizedError,
)
from ..metadata.api import Versioned
from ..metadata.ledger_metadata import LedgerMetadata
from ..protocol.digest import Digest
from ..runtime.waiting.backoff import Backoff, Pauses
from ..types import INVALID_ENTRY_ID
from ..version import install_hint
from .arguments import MAX_ENTRY_ID, entry_id_list
from .context import ClientContext
from .entry import EntrySpan, LastConfirmedAndEntry, LedgerEntry
from .handle import LedgerHandle
from .reads.batch import decode_spans, read_batch, read_packed, truncated
from .reads.entries import RangeRead, ScatteredRead, SingleReads
from .reads.feed import Feed
from .reads.fetch import LedgerReads
from .reads.lac import LacRead, TryLacRead
from .reads.long_poll import LongPollRead
from .reads.read_ahead import ReadAhead
from .wire.results import from_metadata_error

if TYPE_CHECKING:
    import pyarrow as pa

T = TypeVar("T")

TAIL_SHORTEST_POLL = 0.1
"""The shortest timeout in seconds of a long poll in `tail`, so that an idle ledger is not polled in a tight loop."""

MIN_BATCH_ENTRIES = 32
"""The fewest entries for which a range read uses batch requests."""

MAX_BATCH_ENTRY_BYTES = 16 << 10
"""A range read uses batch requests only if entries are known to be this small."""

TAIL_BACKOFF = Backoff(first=0.05, longest=5.0)
"""The backoff used while tailing a ledger, after an error or a long poll that returns early without a higher LAC."""

TAIL_UNWRITTEN_PAUSE = 0.25
"""The longest pause between polls of bookies that cannot wait for a ledger's first entry, such as Java's."""


class ReadableLedger(LedgerHandle):
    """Read operations shared by readers and writers. Properties return cached values and do no I/O."""

    _feeds: tuple[Feed, ...] = ()  # one for each running `tail`

    def __init__(
        self, context: ClientContext, metadata: Versioned[LedgerMetadata], digest: Digest, master_key: bytes
    ) -> None:
        super().__init__(context, metadata, digest, master_key)
        self._polls: dict[LongPollRead, None] = {}
        self._superseded = metadata.value  # before the last ensemble change; reads in flight may still use it
        self._deleted = False

    @cached_property
    def _reads(self) -> LedgerReads:  # created on demand, because most writers never read
        return LedgerReads(self._context, self._digest, lambda: self.metadata, self._raise_lac)

    @cached_property
    def _singles(self) -> SingleReads:
        return SingleReads(self._reads)

    @property
    @abstractmethod
    def last_add_confirmed(self) -> int:
        """The last entry known to be confirmed; -1 if none is."""

    @property
    @abstractmethod
    def length(self) -> int:
        """The ledger's total payload bytes, as far as this handle knows."""

    def _details(self) -> str:
        return f", last add confirmed {self.last_add_confirmed}"

    @abstractmethod
    def _raise_lac(self, lac: int, length: int) -> None:
        """Record a LAC that a bookie reported, with the ledger's length or 0 if that is unknown."""

    # --- entries ---

    async def read(self, first: int, last: int) -> list[LedgerEntry]:
        """Read the confirmed entries `first` to `last`, inclusive.

        The whole range is held in memory; use `entries` for long ranges. Digests are verified. If a replica is corrupt,
        unavailable or slow, the next one is tried.

        Raises `IncorrectParameterError` for an invalid range and `ReadError` beyond the LAC. If no replica can serve an
        entry, raises its error, such as `NoSuchEntryError`, `NoSuchLedgerError`, `DigestMismatchError`,
        `BookieUnavailableError`, `RequestTimeoutError` or `UnauthorizedError`.
        """
        if 0 <= first == last <= self.last_add_confirmed:  # two fewer coroutines save a tenth of the cost
            self._check_open()
            try:
                return [await self._singles.read(first)]
            except BKError as error:
                if not await self._has_moved(error):
                    raise
        self._check_range(first, last)
        self._check_confirmed(last)
        return await self._following_moves(self._read_range, first, last)

    async def read_entry(self, entry_id: int) -> LedgerEntry:
        """Read one confirmed entry. Raises the errors of `read`."""
        if not 0 <= entry_id <= self.last_add_confirmed:
            self._check_range(entry_id, entry_id)
            self._check_confirmed(entry_id)
        return await self._following_moves(self._singles.read, entry_id)

    async def read_entries(self, entry_ids: Iterable[int]) -> list[LedgerEntry]:
        """Read confirmed entries by id, and return them in the order of `entry_ids`, which may have repeats.

        This costs much less than a call of `read_entry` for each. The whole result is held in memory. Raises the errors
        of `read` if any of the entries cannot be read, and `WrongTypeError` if an id is not an integer.
        """
        self._check_open()
        wanted = entry_id_list(entry_ids)
        if wanted:
            if (least := min(wanted)) < 0:
                raise IncorrectParameterError(f"entry {least} is negative", ledger_id=self.id)
            self._check_confirmed(max(wanted))
        return await self._following_moves(lambda: ScatteredRead(self._reads, wanted).run())

    async def read_last_entry(self) -> LedgerEntry:
        """Refresh the LAC and read the last confirmed entry. Raises `NoSuchEntryError` if no entry is confirmed."""
        lac = await self._newest_lac()
        if lac < 0:
            raise NoSuchEntryError("the ledger has no confirmed entry", ledger_id=self.id)
        return await self.read_entry(lac)

    async def _newest_lac(self) -> int:
        """Fetch the current LAC from the bookies. A writer overrides this method, because it already knows its LAC."""
        return await self.read_last_add_confirmed()

    async def read_unconfirmed(self, first: int, last: int) -> list[LedgerEntry]:
        """Like `read`, but allow entries beyond the LAC, which may disappear if the writer fails.

        Raises `NoSuchEntryError` for an entry that has not been written.
        """
        self._check_range(first, last)
        self._check_open()
        self._check_encodable(last)
        return await self._following_moves(self._read_range, first, last)

    async def batch_read(self, start: int, *, max_count: int, max_size: int = 0) -> list[LedgerEntry]:
        """Read one or more consecutive confirmed entries, beginning at `start`.

        - `max_count`: the maximum number of entries; at least 1.
        - `max_size`: the approximate maximum of payload bytes; one entry is always returned. 0 means
          `nettyMaxFrameSizeBytes`.

        Uses batch requests if the bookies support them. Raises the errors of `read`.
        """
        self._check_batch(start, max_count)
        self._check_confirmed(start)
        count = min(max_count, self.last_add_confirmed - start + 1)
        read = partial(read_batch, self._reads, split=True)
        return truncated(await self._following_moves(read, start, count, max_size), max_size)

    async def batch_read_unconfirmed(self, start: int, *, max_count: int, max_size: int = 0) -> list[LedgerEntry]:
        """Read one or more consecutive entries from `start` on. Unlike `batch_read`, allow entries beyond the LAC,
        which may disappear if the writer fails; see `read_unconfirmed`."""
        self._check_batch(start, max_count)
        if max_size < 0:
            raise IncorrectParameterError(f"max_size {max_size} is negative", ledger_id=self.id)
        self._check_encodable(start)
        count = min(max_count, MAX_ENTRY_ID - int(start) + 1)
        return truncated(
            await self._following_moves(partial(read_batch, self._reads), start, count, max_size), max_size
        )

    def entries(
        self, first: int = 0, last: int | None = None, *, window: int = 1024, window_bytes: int = 4 << 20
    ) -> AsyncGenerator[LedgerEntry, None]:
        """Iterate over the entries `first` to `last`, reading ahead.

        - `last`: inclusive. Defaults to the cached LAC; use `tail` for entries that are confirmed later.
        - `window`: the maximum number of single-entry requests in flight.
        - `window_bytes`: the approximate number of bytes to read ahead.

        If you may leave the loop early, use `contextlib.aclosing` to stop the read-ahead. Raises the errors of `read`,
        after yielding the entries that precede the unreadable one.
        """
        last = self._end_of_range(first, last)
        read = partial(self._following_moves, partial(read_batch, self._reads))
        return ReadAhead(self._reads, read, attrgetter("entry_id"), len, window, window_bytes).entries(first, last)

    def read_arrow(
        self, first: int = 0, last: int | None = None, *, window: int = 1024, window_bytes: int = 4 << 20
    ) -> AsyncGenerator[pa.RecordBatch, None]:
        """Like `entries`, but yield Arrow record batches.

        The columns are `ledger_id`, `entry_id`, `payload`, `length` (cumulative payload bytes) and `last_confirmed`
        (the writer's LAC when it sent the entry). `payload` is binary and the others are int64. Batches vary in size
        and are never empty. Digests are verified.

        Raises `ConfigurationError` if the `arrow` extra is not installed.
        """
        last = self._end_of_range(first, last)
        with _needing_arrow():
            from .reads.arrow import last_entry_id, payload_bytes, read_record_batch
        read = partial(self._following_moves, partial(read_record_batch, self._reads))
        return ReadAhead(self._reads, read, last_entry_id, payload_bytes, window, window_bytes).entries(first, last)

    def _end_of_range(self, first: int, last: int | None) -> int:
        """Validate a possibly empty range and return its last entry, which defaults to the LAC."""
        if last is None:
            last = self.last_add_confirmed
        if first < 0 or last < INVALID_ENTRY_ID:
            raise IncorrectParameterError(f"invalid entry range {first} to {last}", ledger_id=self.id)
        self._check_confirmed(last)
        return last

    def __aiter__(self) -> AsyncGenerator[LedgerEntry, None]:
        """Iterate over all entries up to the cached LAC."""
        return self.entries()

    async def tail(
        self, first: int = 0, *, poll_timeout: float = 3.0, parallel: bool = False
    ) -> AsyncGenerator[LedgerEntry, None]:
        """Yield entries as they are confirmed, until the ledger is closed and fully read.

        Bookies push each entry as soon as the writer has confirmed it. Those without the push extension are polled. If
        they or the writer lack it, an entry becomes visible with the next append, or after `explicitLacInterval`.

        - `first`: the first entry id. It need not exist yet.
        - `poll_timeout`: the duration of each long poll in seconds, at least 0.1. It does not limit the total wait.
        - `parallel`: when polling, poll all replicas at once, for lower latency at the cost of more requests.

        Failed polls are retried with backoff, up to `tailRetryLimit` times in a row. Raises the errors of `read`, and
        `NoSuchLedgerOnMetadataError` if the ledger is deleted.
        """
        if first < 0:
            raise IncorrectParameterError(f"entry {first} is negative", ledger_id=self.id)
        if not poll_timeout >= 0:
            raise IncorrectParameterError(
                f"poll_timeout must be zero or more seconds, not {poll_timeout}", ledger_id=self.id
            )
        poll_timeout = max(poll_timeout, TAIL_SHORTEST_POLL)
        next_id, pauses, feed = first, _TailPauses(), Feed(self._reads, lambda: self.last_add_confirmed)
        with self._using(feed):
            while True:
                if next_id > self.last_add_confirmed:
                    if self.metadata.closed:
                        return
                    if self._deleted:
                        raise NoSuchLedgerOnMetadataError("the ledger was deleted", ledger_id=self.id)
                    if not await feed.await_news(next_id, poll_timeout) and next_id > self.last_add_confirmed:
                        polled = await self._await_progress(poll_timeout, parallel, pauses, feed)
                        if polled is not None and polled.entry_id == next_id:
                            feed.entries[next_id] = polled
                    continue
                if next_id in feed.entries or await feed.await_entry(next_id):
                    yield feed.take(next_id)
                    next_id += 1
                else:
                    async with contextlib.aclosing(self.entries(next_id, feed.leave_to_reader(next_id))) as confirmed:
                        async for entry in confirmed:
                            yield entry
                            next_id = entry.entry_id + 1

    @contextlib.contextmanager
    def _using(self, feed: Feed) -> Iterator[None]:
        self._feeds += (feed,)
        try:
            yield
        finally:
            self._feeds = tuple(each for each in self._feeds if each is not feed)
            feed.close()

    async def _await_progress(
        self, timeout: float, parallel: bool, pauses: _TailPauses, feed: Feed
    ) -> LedgerEntry | None:
        """Long-poll once, for up to `timeout` seconds, for the LAC to advance.

        Returns the entry after the old LAC if the poll's response included it.
        """
        polled: LedgerEntry | None = None
        now, lac, unwritten = self._context.runtime.now, self.last_add_confirmed, False
        started = now()
        if self.metadata.closed or self._deleted:
            return None
        if lac > pauses.lac:
            pauses.lac = lac
            pauses.reset()
        try:
            # Poll for the very next entry: a poll further ahead would miss earlier confirmations.
            polled = (await self._poll(lac + 1, timeout, parallel=parallel, feed=feed)).entry
            pauses.failed_polls = 0
        except ClientClosedError:
            raise
        except (NoSuchLedgerError, NoSuchEntryError):
            pauses.failed_polls, unwritten = 0, True
        except (BookieRequestError, LedgerRecoveryError) as error:
            pauses.failed_polls += 1
            if pauses.failed_polls > self._context.config.tailRetryLimit:
                raise error
        if self.last_add_confirmed == lac and not self.metadata.closed and now() - started < timeout / 2:
            # An immediate empty response suggests that the ledger was fenced or closed.
            if not unwritten or now() >= pauses.next_refresh:
                pauses.next_refresh = now() + TAIL_BACKOFF.longest
                await self.refresh_metadata()
            if self.last_add_confirmed == lac and not self.metadata.closed:
                await feed.pause(min(pauses.next(), TAIL_UNWRITTEN_PAUSE if unwritten else math.inf))
        return polled

    # --- last add confirmed ---

    async def read_last_add_confirmed(self) -> int:
        """Fetch the LAC from the bookies, update the cached value and return it.

        Raises `UnauthorizedError`, or the last bookie's error if too few respond.
        """
        return await self._read_lac(explicit=not self._context.bookies.v2_only)

    async def read_explicit_last_add_confirmed(self) -> int:
        """Fetch the LAC from the bookies, including the explicit LAC, update the cached value and return it. That takes
        a v3 request, which `read_last_add_confirmed` does not send with `protocol=v2`."""
        return await self._read_lac(explicit=True)

    async def _read_lac(self, *, explicit: bool) -> int:
        self._check_open()
        if not self.metadata.closed:
            found = await LacRead(self._reads, explicit=explicit).run()
            self._raise_lac(found, 0)
        return self.last_add_confirmed

    async def try_read_last_add_confirmed(self) -> int:
        """Ask the bookies for the LAC, and return the first value above the cached LAC, or else the cached LAC.

        Raises `UnauthorizedError`, or `LedgerRecoveryError` if no bookie sends a valid response.
        """
        self._check_open()
        if not self.metadata.closed:
            found = await TryLacRead(self._reads, self.last_add_confirmed).run()
            self._raise_lac(found, 0)
        return self.last_add_confirmed

    async def read_last_add_confirmed_and_entry(
        self, entry_id: int, *, poll_timeout: float, parallel: bool = False
    ) -> LastConfirmedAndEntry:
        """Wait until an entry is confirmed, then return the LAC and the entry.

        The entry is None if the poll expires, or if the ledger is closed before `entry_id`.

        - `poll_timeout`: the seconds to wait.
        - `parallel`: poll all replicas at once.

        Raises the errors of `read`.
        """
        if entry_id < 0:
            raise IncorrectParameterError(f"entry {entry_id} is negative", ledger_id=self.id)
        self._check_open()
        if self.metadata.closed and entry_id > self.last_add_confirmed:
            return LastConfirmedAndEntry(self.last_add_confirmed, None)
        if entry_id > self.last_add_confirmed:
            polled = await self._poll(entry_id, poll_timeout, parallel=parallel)
            if polled.entry is not None or entry_id > self.last_add_confirmed:
                return polled
        entry = await self.read_entry(entry_id)
        return LastConfirmedAndEntry(self.last_add_confirmed, entry)

    async def _poll(
        self, entry_id: int, timeout: float, *, parallel: bool, feed: Feed | None = None
    ) -> LastConfirmedAndEntry:
        tailing = feed is not None
        poll = LongPollRead(self._reads, entry_id, self.last_add_confirmed, timeout, parallel=parallel, tailing=tailing)
        self._polls[poll] = None
        if feed is not None:
            feed.on_push = poll.on_lac
        try:
            return await poll.run()
        finally:
            del self._polls[poll]
            if feed is not None:
                feed.on_push = None

    def _metadata_adopted(self, old: LedgerMetadata, new: LedgerMetadata) -> None:
        super()._metadata_adopted(old, new)
        if new.ensembles != old.ensembles:
            self._superseded = old
        for feed in self._feeds:
            feed.follow_metadata()
        if new.closed:
            for poll in self._polls:
                poll.end(new.last_entry_id)

    # --- metadata ---

    async def refresh_metadata(self) -> LedgerMetadata:
        """Reload the ledger's metadata and return it. Raises `MetadataStoreError`."""
        self._check_open()
        try:
            self._adopt_metadata(await self._context.driver.ledgers.read(self.id, fresh=True))
        except MetadataError as error:
            self._check_open()
            raise from_metadata_error(error, self.id) from error
        return self.metadata

    # --- internals ---

    def _check_open(self) -> None:
        self._context.owner_loop.check()
        if self._context.closed:
            raise ClientClosedError(ledger_id=self.id)

    def _check_range(self, first: int, last: int) -> None:
        if first < 0 or first > last:
            raise IncorrectParameterError(f"invalid entry range {first} to {last}", ledger_id=self.id)

    def _check_batch(self, start: int, max_count: int) -> None:
        if start < 0 or max_count < 1:
            raise IncorrectParameterError(f"cannot read {max_count} entries from {start} on", ledger_id=self.id)

    def _check_encodable(self, entry_id: int) -> None:
        """Raise `NoSuchEntryError` for an id too large to encode, which would also fail the reads sent with it."""
        if entry_id > MAX_ENTRY_ID:
            raise NoSuchEntryError("entry ids are below 2^63", ledger_id=self.id, entry_id=entry_id)

    def _check_confirmed(self, entry_id: int) -> None:
        if entry_id > self.last_add_confirmed:
            reason = "past the end of the closed ledger" if self.metadata.closed else "not confirmed"
            remedy = "" if self.metadata.closed else ", which a reader refreshes with read_last_add_confirmed()"
            raise ReadError(
                f"{reason}; the last add confirmed is {self.last_add_confirmed}{remedy}",
                ledger_id=self.id,
                entry_id=entry_id,
            )

    async def _following_moves(self, read: Callable[..., Awaitable[T]], *arguments: int) -> T:
        """Call `read`. If it fails and fresh metadata shows that the entry's ensemble has changed, retry once."""
        self._check_open()
        try:
            return await read(*arguments)
        except BKError as error:
            if not await self._has_moved(error):
                raise
        return await read(*arguments)

    async def _has_moved(self, error: BKError) -> bool:
        """Reload the metadata after a failed read. Returns whether the ensemble of the failed entry has changed."""
        entry_id = error.entry_id
        if entry_id is None or isinstance(error, ClientClosedError | UnauthorizedError) or not self._may_move(entry_id):
            return False
        tried = {self.metadata.ensemble_at(entry_id), self._superseded.ensemble_at(entry_id)}
        seconds = self._context.bookies.read_timeout
        with contextlib.suppress(BKError, TimeoutError):  # the read's own error is more informative
            async with asyncio.timeout(seconds if seconds > 0 and self.metadata.closed else None):
                await self.refresh_metadata()
        return tried != {self.metadata.ensemble_at(entry_id)}

    def _may_move(self, entry_id: int) -> bool:
        """Whether fresh metadata could show a new ensemble for the entry. False past a closed ledger's end."""
        return not self.metadata.closed or entry_id <= self.metadata.last_entry_id

    async def _read_range(self, first: int, last: int) -> list[LedgerEntry]:
        """Read a range, using batch reads for many small entries.

        If a batch returns few entries, the bookie probably lacks some, so the rest is read with one request per entry.
        """
        if first == last:
            return [await self._singles.read(first)]
        reads, config = self._reads, self._context.config
        entries: list[LedgerEntry] = []
        batched = 0 < reads.entry_size <= MAX_BATCH_ENTRY_BYTES and reads.can_batch(first)
        while batched and (count := min(last + 1 - first, config.readEntriesWindow)) >= MIN_BATCH_ENTRIES:
            batch = await read_batch(reads, first, count, config.readEntriesWindowBytes, split=True)
            batched = len(batch) >= MIN_BATCH_ENTRIES
            first += len(batch)
            entries += batch
        if first > last:
            return entries
        rest, error = await RangeRead(reads, first, last).run()
        if error is not None:
            raise error
        return entries + rest


@contextlib.contextmanager
def _needing_arrow() -> Iterator[None]:
    try:
        yield
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] not in ("numpy", "pyarrow"):
            raise
        raise ConfigurationError(f"read_arrow needs the package {error.name}: {install_hint('arrow')}") from None


async def read_spans(ledger: ReadableLedger, start: int, max_count: int, max_size: int) -> list[EntrySpan]:
    """As `batch_read_unconfirmed`, without a copy of the payloads. Each of them keeps the whole response in memory."""
    decode = partial(decode_spans, ledger._reads, max_count)
    return await ledger._following_moves(partial(read_packed, ledger._reads, decode=decode), start, max_count, max_size)


class _TailPauses(Pauses):
    """The backoff between empty polls while tailing a ledger. Also counts consecutive failed polls."""

    __slots__ = ("failed_polls", "lac", "next_refresh")

    def __init__(self) -> None:
        super().__init__(TAIL_BACKOFF)
        self.next_refresh = -math.inf
        self.lac = -1  # at the last poll
        self.failed_polls = 0

    def reset(self) -> None:
        super().reset()
        self.failed_polls = 0
