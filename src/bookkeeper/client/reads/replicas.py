"""Reads and checks each replica of an entry separately, for scrubbing, repair and diagnosis.

Intact replicas can have different digests, because recovery and Java's re-replication rewrite an entry with another
LAC. So replicas are compared by payload and length only.

A bookie can serve an entry that its index has lost, by reading on from the previous entry in the entry log. Use
`Replicas.listed` to check the index itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from ...errors import BKError, DigestMismatchError, ExplainedCode, ProtocolError, TooManyRequestsError, from_code
from ...metadata.ledger_metadata import LedgerMetadata
from ...protocol.availability import Availability, decode_availability
from ...protocol.digest import Digest
from ...protocol.entry import HEADER_SIZE
from ...protocol.messages import (
    BatchReadRequest,
    BatchReadResponse,
    GetListOfEntriesRequest,
    GetListOfEntriesResponse,
    ReadRequest,
    ReadResponse,
    Response,
)
from ...protocol.stripe import Stripe
from ...quorum.distribution import Distribution
from ...types import BookieId
from ..context import ClientContext
from ..wire.calls import EntryResult, ReadCall, ReadSink
from ..wire.results import (
    BOOKIE_UNAVAILABLE,
    DATA_UNKNOWN,
    EXPLICIT_NEGATIVES,
    OK,
    READ,
    TIMEOUT,
    TOO_MANY_REQUESTS,
    result_code,
)
from .fetch import batch_reads_enabled, send_batch_read, stripe_servers
from .striped import StripedRead

BATCH_BYTES = 1 << 20
"""The size limit of a batch read."""

LIST_SECONDS = 600.0
"""The timeout for listing a ledger's entries, which makes the bookie scan its index."""

SINGLE_READS = 512
"""The maximum number of single-entry reads in flight to one bookie."""

RETRY_SECONDS = 0.5
"""The pause before the one retry after a transient failure."""

_TRANSIENT = (BOOKIE_UNAVAILABLE, TIMEOUT, TOO_MANY_REQUESTS)


class CopyStatus(StrEnum):
    """What is wrong with a replica."""

    DAMAGED = "digest_mismatch"
    MISSING = "missing"
    DIVERGENT = "divergent"
    """The replica's digest is valid, but its payload or length differs from that of most other replicas."""
    UNREACHABLE = "unreachable"
    """The bookie gave no usable response, which says nothing about the replica."""
    UNREADABLE = "unreadable"
    """The bookie responded that it cannot read its replica, or may have lost it. Callers detect this case with
    `Reply.unreadable`; `Reply.status` reports it as `UNREACHABLE`."""


class Problem(NamedTuple):
    """A faulty replica of an entry."""

    entry_id: int
    bookie: BookieId
    status: CopyStatus
    detail: str


class Reply(NamedTuple):
    """The result code of a read from one bookie, and on success the unverified bytes."""

    code: int
    body: bytes = b""

    @property
    def ok(self) -> bool:
        return self.code == OK

    @property
    def status(self) -> CopyStatus:
        """For a failed read: `MISSING` if the bookie reported that it lacks the entry, otherwise `UNREACHABLE`."""
        return CopyStatus.MISSING if self.code in EXPLICIT_NEGATIVES else CopyStatus.UNREACHABLE

    @property
    def transient(self) -> bool:
        """Whether a retry may succeed."""
        return self.code in _TRANSIENT

    @property
    def hung_up(self) -> bool:
        """Whether the connection failed, as when a bookie is down or does not support the request type."""
        return self.code == BOOKIE_UNAVAILABLE

    @property
    def unreadable(self) -> bool:
        """Whether the bookie responded that it cannot read its copy, or may have lost it."""
        return self.code in (READ, DATA_UNKNOWN)

    @property
    def detail(self) -> str:
        """The error message, starting in lower case."""
        text = str(from_code(self.code).args[0])
        return text[:1].lower() + text[1:]


class Copy(NamedTuple):
    """A verified replica of an entry."""

    length: int
    """The cumulative ledger length: the total size in bytes of the payloads up to and including this one."""
    payload: bytes
    digest: bytes
    """The stored digest; empty for a ledger without digests."""
    last_confirmed: int


class Flaw(NamedTuple):
    """The reason why a replica is unusable."""

    status: CopyStatus
    detail: str


@dataclass(frozen=True)
class Diagnosis:
    """The state of all replicas of an entry that could not be read."""

    lost: bool
    """Whether the entry is lost: every bookie responded, and none has an intact replica."""
    reasons: list[tuple[str, str]]
    """For each bookie that was asked for the entry: its id, and a description of the state of its replica."""


class Replicas:
    """Read-only access to the individual replicas of one ledger. It never fences."""

    def __init__(self, context: ClientContext, metadata: LedgerMetadata, digest: Digest) -> None:
        self._context = context
        self.metadata = metadata
        self._ledger_id = metadata.ledger_id
        self._digest = digest
        self.distribution = Distribution(metadata.ensemble_size, metadata.write_quorum, metadata.ack_quorum)

    @property
    def in_batches(self) -> bool:
        """Whether the client's settings allow batch reads."""
        return batch_reads_enabled(self._context)

    def bookies(self, entry_id: int) -> list[BookieId]:
        """The bookies of the entry's write set."""
        ensemble = self.metadata.ensemble_at(entry_id)
        return list(dict.fromkeys(ensemble[index] for index in self.distribution.write_set(entry_id)))

    async def one(self, bookie: BookieId, entry_id: int) -> Reply:
        """Read an entry from one bookie, without a retry."""
        try:
            response = await self._context.bookies.request(bookie, ReadRequest(self._ledger_id, entry_id))
        except BKError as error:
            return Reply(ExplainedCode(error.code, error.args[0]))
        assert isinstance(response, ReadResponse)
        return Reply(result_code(response.status, READ), response.entry or b"")

    async def batch(self, bookie: BookieId, first: int, count: int) -> Reply:
        """Read up to `count` consecutive entries from one bookie, retrying once after a transient failure."""
        reply = await self.batch_once(bookie, first, count, BATCH_BYTES)
        if reply.transient:
            await asyncio.sleep(RETRY_SECONDS)
            reply = await self.batch_once(bookie, first, count, BATCH_BYTES)
        return reply

    async def batch_once(self, bookie: BookieId, first: int, count: int, max_bytes: int) -> Reply:
        """Read up to `count` consecutive entries from one bookie, without a retry, as int32-size-prefixed entries."""
        future: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()

        def on_reply(code: int, response: Response | None) -> None:
            if not future.done():
                future.set_result(Reply(code, bytes(response.body) if isinstance(response, BatchReadResponse) else b""))

        send_batch_read(self._context, bookie, BatchReadRequest(self._ledger_id, first, 0, count, max_bytes), on_reply)
        return await future

    async def share(self, index: int, first: int, last: int) -> dict[int, bytes]:
        """Batch-read a range of a striped fragment from the bookie at an ensemble index, which must store `first`.
        Returns its leading entries by id, unverified; none after an error, or if it lacks striped reads."""
        ensemble = self.metadata.ensemble_at(first)
        if index not in stripe_servers(self._context, ensemble):
            return {}
        orders = {each: (index,) for each in range(len(ensemble)) if self.distribution.has_entry(each, index)}
        read = StripedRead(self._context, self._ledger_id, ensemble, orders, range(first, last + 1), BATCH_BYTES)
        try:
            entries = await read.run()
        except BKError:
            return {}
        return dict(zip(Stripe.of(len(ensemble), orders).ids(first, len(entries)), entries, strict=True))

    async def each(self, bookie: BookieId, entry_ids: Sequence[int]) -> AsyncIterator[tuple[int, Reply]]:
        """Read entries from one bookie with pipelined requests, retrying transient failures once.

        Requests go out in groups of `SINGLE_READS`. If a whole group still fails with transient errors, the remaining
        entries are reported with that group's first error and are not requested.
        """
        for start in range(0, len(entry_ids), SINGLE_READS):
            wanted = entry_ids[start : start + SINGLE_READS]
            replies = await self._together(bookie, wanted)
            again = [entry_id for entry_id, reply in replies.items() if reply.transient]
            if again:
                await asyncio.sleep(RETRY_SECONDS)
                replies |= await self._together(bookie, again)
            for entry_id in wanted:
                yield entry_id, replies[entry_id]
            if all(reply.transient for reply in replies.values()):
                for entry_id in entry_ids[start + SINGLE_READS :]:
                    yield entry_id, replies[wanted[0]]
                return

    async def _together(self, bookie: BookieId, entry_ids: Sequence[int]) -> dict[int, Reply]:
        bookies = self._context.bookies
        collector = _Collector(len(entry_ids))
        try:
            bookies.read_entries(self._ledger_id, entry_ids, ReadCall(bookie, collector))
        except TooManyRequestsError as error:
            return dict.fromkeys(entry_ids, Reply(error.code))
        await collector.done
        return collector.replies

    async def listed(self, bookie: BookieId, *, in_limbo: bool = False) -> Availability | None:
        """Ask a bookie which entry ids of this ledger are in its index. Returns None if the request fails.

        A bookie that may have lost entries refuses, unless `in_limbo` is set."""
        request = GetListOfEntriesRequest(self._ledger_id, 1 if in_limbo else None)
        try:
            response = await self._context.bookies.request(bookie, request, timeout=LIST_SECONDS)
            assert isinstance(response, GetListOfEntriesResponse)
            code = result_code(response.status, READ)
            if code != OK:
                return Availability([]) if code in EXPLICIT_NEGATIVES else None
            return decode_availability(response.availability or b"")
        except (BKError, ProtocolError):
            return None

    def examine(self, entry_id: int, reply: Reply) -> Copy | Flaw:
        """Verify a reply's digest and ids. Returns the intact replica, or the reason why it is unusable."""
        if not reply.ok:
            return Flaw(reply.status, reply.detail)
        entry = reply.body
        try:
            lac, length, payload = self._digest.verify(self._ledger_id, entry_id, entry)
        except DigestMismatchError as error:
            return Flaw(CopyStatus.DAMAGED, str(error.args[0]))
        return Copy(length, payload, entry[HEADER_SIZE : HEADER_SIZE + self._digest.size], lac)

    async def compare(self, entry_id: int, bookies: Sequence[BookieId]) -> list[Problem]:
        """Read these bookies' replicas, and report those that are faulty or differ from the majority."""
        problems: list[Problem] = []
        contents: dict[tuple[int, bytes], list[BookieId]] = {}
        for bookie in bookies:
            reply = await self.one(bookie, entry_id)
            found = self.examine(entry_id, reply)
            if isinstance(found, Copy):
                contents.setdefault((found.length, found.payload), []).append(bookie)
            else:  # the caller has just read it, so an error now proves nothing
                status = found.status if reply.ok else CopyStatus.UNREACHABLE
                problems.append(Problem(entry_id, bookie, status, found.detail))
        most = max(contents.values(), key=len, default=[])
        for group in contents.values():
            if group is not most:
                detail = f"differs from the copy of {most[0]}"
                problems += [Problem(entry_id, bookie, CopyStatus.DIVERGENT, detail) for bookie in group]
        return problems

    async def diagnose(self, entry_id: int) -> Diagnosis:
        """Read all replicas of an entry to find out why it is unreadable."""
        bookies = self.bookies(entry_id)
        replies = await asyncio.gather(*(self.one(bookie, entry_id) for bookie in bookies))
        reasons: list[tuple[str, str]] = []
        lost = True
        for bookie, reply in zip(bookies, replies, strict=True):
            found = self.examine(entry_id, reply)
            if isinstance(found, Copy):
                lost = False
                reasons.append((bookie, "good now"))
            elif found.status is CopyStatus.DAMAGED:
                reasons.append((bookie, f"damaged, {found.detail.removeprefix('the ')}"))
            else:
                lost = lost and found.status is CopyStatus.MISSING
                reasons.append((bookie, found.detail))
        return Diagnosis(lost, reasons)


class _Collector(ReadSink):
    """Collects the replies of one `ReadCall`."""

    def __init__(self, count: int) -> None:
        self.replies: dict[int, Reply] = {}
        self._count = count
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def on_results(self, _call: ReadCall, results: list[EntryResult]) -> None:
        for entry_id, code, entry, _ in results:
            self.replies[entry_id] = Reply(code, entry or b"")
        if len(self.replies) == self._count and not self.done.done():
            self.done.set_result(None)
