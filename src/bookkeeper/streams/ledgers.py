"""Creates, opens and deletes the ledgers of streams, compatibly with DistributedLog (spec streams §2.2, §13.1)."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from copy import copy
from dataclasses import dataclass, field, replace
from typing import Self

from ..client.arguments import LedgerShape
from ..client.client import BookKeeper
from ..client.cluster_clock import ClusterClock
from ..client.context import Placement
from ..client.deletion import fence_segment
from ..client.placement.machines import usable
from ..client.reader import LedgerReader
from ..client.writer import LedgerAdvWriter, LedgerWriter
from ..errors import BKError, NoSuchEntryError, NoSuchLedgerError, NoSuchLedgerOnMetadataError, VersionConflict
from ..metadata.api import Versioned
from ..metadata.ledger_metadata import STREAM_MARK, LedgerMetadata
from ..metadata.update import remove_ledger, update_ledger
from ..metadata.versions import Version
from ..types import BookieId, DigestType, Quorums, WriteFlag
from .formats.segment import FIRST_NUMBERED, SegmentMetadata

log = logging.getLogger(__name__)

DIGEST = DigestType.CRC32
"""The default digest, and the only one that Java's stream readers support."""

MAX_TRAILING_CONTROLS = 8
"""Control entries that may follow a segment's last user record."""

MARK = STREAM_MARK
"""The key in a ledger's custom metadata that ties it to its intent record (`catalog.intents`) or staging token.
Its value is the *creator's id*, a random id of the client."""

LedgerCheck = Callable[[LedgerMetadata], bool]
"""Checks a ledger's metadata before deletion, since an application may have created another ledger with its id."""


def marked_with(mark: bytes) -> LedgerCheck:
    """Return a predicate that allows deleting a ledger only if its custom metadata has the creator's random id `mark`.
    An empty id, as recorded by old releases, matches any ledger."""
    return lambda record: not mark or record.custom_metadata.get(MARK) == mark


def stores(segment: SegmentMetadata) -> LedgerCheck:
    """Return a predicate that tests whether a ledger stores this segment, to avoid deleting one that reuses its id.

    Ledgers created by stream writers pass, as they never reuse ids. Other ledgers must end where the segment does.
    """

    def check(record: LedgerMetadata) -> bool:
        if MARK in record.custom_metadata or not segment.completed or segment.version < FIRST_NUMBERED:
            return True
        trailing = record.last_entry_id - segment.last_entry
        maybe_java = record.digest_type is DIGEST  # whose keep-alive entries have no bound
        return record.closed and trailing >= 0 and (maybe_java or trailing <= MAX_TRAILING_CONTROLS)

    return check if segment.survivors is None else is_marked


def is_marked(record: LedgerMetadata) -> bool:
    """Return whether a ledger was created for a stream, and not by an application that chose the same id."""
    return MARK in record.custom_metadata


def is_unused(record: LedgerMetadata) -> bool:
    """Return whether a ledger allocated for a future segment is safe to delete: its metadata shows no entries.

    A ledger with entries was used by a segment, even if outdated namespace metadata does not show that.
    """
    return record.last_entry_id < 0


def replaceable_read_only(placement: Placement, record: LedgerMetadata) -> list[BookieId]:
    """List the read-only bookies of a ledger's last ensemble, or none if a new ledger could not do without them."""
    found = [bookie for bookie in record.last_ensemble[1] if bookie in placement.read_only]
    try:
        if found:
            placement.new_ensemble(record.quorums, record.custom_metadata, found)
    except Exception:  # too few bookies, but a custom policy may raise anything
        return []
    return found


@dataclass(frozen=True, slots=True)
class Replication:
    """The ensemble size, quorums, password and digest type with which a stream's ledgers are created."""

    ensemble_size: int = 3
    """Bookies that a segment is spread over."""
    write_quorum: int = 3
    """Copies of each entry."""
    ack_quorum: int = 2
    """Copies that an append waits for."""
    password: bytes = field(default=b"", repr=False)
    """The ledger password (Java's `digestPw`), shared by all streams of a namespace."""
    digest: DigestType = DIGEST
    """The entry checksum. Java's stream readers support only CRC32."""


def replication_for(bookies: int) -> Replication | None:
    """Return smaller quorums for a test cluster that has too few bookies for the default ones, else None."""
    return Replication(bookies, bookies, bookies) if bookies < Replication().ensemble_size else None


class StreamLedgers:
    """Creates, opens and deletes the ledgers that store stream segments."""

    def __init__(self, client: BookKeeper, replication: Replication) -> None:
        self._client = client
        self._replication = replication
        self._custom_metadata: Mapping[str, bytes] = {}
        self._high_priority = False
        self.buggify = client.context.runtime.buggify
        self.clock = ClusterClock(client)
        self.mark = f"{client.context.runtime.random('stream mark').getrandbits(64):016x}"
        """Stored in the ledgers of `create_marked`."""
        self.staging_mark = f"staged-{self.mark}".encode()
        """Stored in the ledgers of `create_as`, which no intent may match."""

    @property
    def replication(self) -> Replication:
        return self._replication

    def like(self, replication: Replication, custom_metadata: Mapping[str, bytes]) -> Self:
        """Return a copy of this ledger factory that uses the given replication settings and custom metadata."""
        other = copy(self)
        other._replication, other._custom_metadata = replication, custom_metadata
        return other

    def for_receipts(self, key: str, write_quorum: int, ack_quorum: int) -> Self:
        """Return a copy whose ledgers have these quorums, and also this key in their custom metadata."""
        wanted = replace(
            self._replication, ensemble_size=write_quorum, write_quorum=write_quorum, ack_quorum=ack_quorum
        )
        return self.like(wanted, {**self._custom_metadata, key: b"1"})

    def prioritised(self, high_priority: bool) -> Self:
        """Return a copy whose `create_marked` uses full bookies too, if `high_priority` is set."""
        other = copy(self)
        other._high_priority = high_priority
        return other

    def check_open(self) -> None:
        """Raise `ClientClosedError` if the client was closed."""
        self._client._check_open()

    def wall_ms(self) -> int:
        return self._client.context.runtime.wall_ms()

    def is_blocked(self, ledger: LedgerWriter) -> bool:
        """Return whether a ledger has read-only bookies, and too few in the cluster are writable for its ack quorum."""
        placement, metadata = self._client.context.placement, ledger.metadata
        limit = placement.machine_limit(metadata.ensemble_size)
        return (
            self.has_read_only(ledger)
            and usable(placement.writable, placement.machines.of, limit) < metadata.ack_quorum
        )

    def has_read_only(self, ledger: LedgerWriter) -> bool:
        """Return whether a ledger's next entries would go to a read-only bookie."""
        return not set(ledger.metadata.last_ensemble[1]).isdisjoint(self._client.context.placement.read_only)

    def can_leave_read_only(self, ledger: LedgerWriter) -> bool:
        """Return whether other bookies could replace all the read-only ones of a ledger, and it has some."""
        return bool(replaceable_read_only(self._client.context.placement, ledger.metadata))

    @contextmanager
    def watch_read_only(self, changed: Callable[[], None]) -> Iterator[None]:
        """Call `changed` whenever a bookie may have become read-only."""
        listeners = self._client.context.placement.bookies.listeners
        listeners[changed] = None
        try:
            yield
        finally:
            del listeners[changed]

    async def reserve_id(self) -> int:
        """Allocate a ledger id without creating the ledger."""
        self.check_open()
        return await self._client._metadata(self._client.context.driver.ids.allocate())

    async def create_marked(self, ledger_id: int) -> LedgerWriter:
        """Create a segment's ledger and return its writer. The ledger's custom metadata gets this client's random id,
        so that cleanup cannot mistake another application's ledger for it."""
        wanted, client = self._replication, self._client
        quorums = Quorums(wanted.ensemble_size, wanted.write_quorum, wanted.ack_quorum)
        custom_metadata = {**self._custom_metadata, MARK: self.mark.encode()}
        shape = LedgerShape(
            quorums,
            wanted.password,
            wanted.digest,
            custom_metadata,
            allow_degraded=True,
            high_priority=self._high_priority,
        )
        return await client._create_writer(LedgerWriter, shape, ledger_id, WriteFlag.NONE)

    async def create_as(self, ledger_id: int) -> LedgerAdvWriter:
        """Create a ledger with a reserved id, and return a `LedgerAdvWriter`, which takes explicit entry ids."""
        wanted = self._replication
        return await self._client.create_ledger_adv(
            ledger_id=ledger_id,
            ensemble_size=wanted.ensemble_size,
            write_quorum=wanted.write_quorum,
            ack_quorum=wanted.ack_quorum,
            password=wanted.password,
            digest=wanted.digest,
            custom_metadata={**self._custom_metadata, MARK: self.staging_mark},
            allow_degraded=True,
        )

    async def metadata(self, ledger_id: int) -> LedgerMetadata:
        """Return a ledger's metadata, which may be stale only if it is closed. Raises `NoSuchLedgerOnMetadataError`."""
        found = await self._client.get_ledger_metadata(ledger_id)
        return found if found.closed else await self.fresh_metadata(ledger_id)

    async def fresh_metadata(self, ledger_id: int) -> LedgerMetadata:
        """Return a ledger's up-to-date metadata. Later reads by this client are at least as new."""
        return (await self.versioned_metadata(ledger_id)).value

    async def versioned_metadata(self, ledger_id: int) -> Versioned[LedgerMetadata]:
        """Like `fresh_metadata`, with the record's version."""
        return await self._client.get_versioned_metadata(ledger_id, fresh=True)

    async def add_mark(self, ledger_id: int) -> None:
        """Store this client's random id in a ledger that has no creator's id, such as Java's, if it still exists."""

        def with_mark(record: LedgerMetadata) -> LedgerMetadata:
            return replace(record, custom_metadata={**record.custom_metadata, MARK: self.mark.encode()})

        store = self._client.context.driver.ledgers
        with suppress(NoSuchLedgerOnMetadataError):
            found = await self.versioned_metadata(ledger_id)
            update = update_ledger(store, ledger_id, found, lambda record: not is_marked(record), with_mark)
            await self._client._metadata(update, ledger_id)

    async def size(self, ledger_id: int) -> int:
        """Return the length of a closed ledger in bytes; 0 if it was deleted."""
        try:
            return max((await self.metadata(ledger_id)).length, 0)
        except NoSuchLedgerOnMetadataError:
            return 0

    async def size_of(self, segment: SegmentMetadata) -> int:
        """Return the bytes that a completed segment occupies now."""
        return 0 if segment.stored_ledger_id is None else await self.size(segment.stored_ledger_id)

    async def size_up_to(self, ledger_id: int, entry_id: int | None = None) -> int:
        """Ask the bookies for a ledger's bytes up to an entry, by default the last confirmed one. Needs no password."""
        try:
            async with self._client.open_ledger_as_admin(ledger_id) as ledger:
                if entry_id is None and ledger.closed:
                    return ledger.length
                entry = await (ledger.read_last_entry() if entry_id is None else ledger.read_entry(entry_id))
                return entry.ledger_length
        except (NoSuchEntryError, NoSuchLedgerError):
            return 0

    async def delete(self, ledger_id: int, check: LedgerCheck | None = None) -> bool:
        """Delete a ledger if it exists. If the predicate `check` rejects its metadata, keep it and return False."""
        client = self._client
        if check is None:
            await client.delete_ledger(ledger_id, ignore_stream=True)
            return True
        self.check_open()
        return await client._metadata(remove_ledger(client.context.driver.ledgers, ledger_id, check), ledger_id)

    async def delete_released(self, ledger_id: int, creator_id: bytes, version: Version | None) -> bool:
        """Delete a ledger of a deleted stream, given the version of its metadata. Return False if it must stay for now.

        A ledger whose metadata has changed since is deleted only if it still has this creator's id.
        """
        store = self._client.context.driver.ledgers

        async def remove() -> None:
            if version is not None:
                with suppress(VersionConflict):
                    await store.remove(ledger_id, version)
                    return
            await remove_ledger(store, ledger_id, marked_with(creator_id))

        self.check_open()
        await self._client._metadata(remove(), ledger_id)
        return True

    async def fence(self, ledger_id: int) -> None:
        """Fence the writer of a segment that is about to be deleted. It may not know that it has lost the lock."""
        await self._client._metadata(fence_segment(self._client.context, ledger_id), ledger_id)

    async def close(self, ledger: LedgerWriter) -> None:
        """Close a ledger's writer, and only log a failure."""
        try:
            await ledger.close()
        except BKError as error:
            log.info("ledger %d could not be closed: %s", ledger.id, error)

    async def open(self, ledger_id: int) -> LedgerReader:
        """Open a ledger for reading, without fencing its writer."""
        return await self._client.open_ledger(ledger_id, password=self._replication.password)

    async def recover(self, ledger_id: int) -> LedgerReader:
        """Fence and close a ledger, and open it for reading."""
        return await self._client.recover_ledger(ledger_id, password=self._replication.password)
