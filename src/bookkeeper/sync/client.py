"""The blocking wrapper of the ledger client."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping

from ..client import client as aio
from ..client.client import BookieInfo
from ..client.deprecated import recover_argument
from ..config import ClientConfiguration
from ..errors import ClientClosedError
from ..metadata.api import MetadataDriver, Versioned
from ..metadata.ledger_metadata import LedgerMetadata
from ..protocol.availability import Availability
from ..runtime import Runtime
from ..runtime.loop_thread import LoopThread
from ..types import BookieId, DigestType, WriteFlag
from .blocking import Blocking, ClosedAtExit
from .iterator import BlockingIterator
from .ledger import LedgerAdvWriter, LedgerReader, LedgerWriter


def connect(
    uri: str | None = None,
    *,
    config: ClientConfiguration | None = None,
    runtime: Runtime | None = None,
    driver: MetadataDriver | None = None,
    timeout: float | None = None,
) -> BookKeeper:
    """Connect to a cluster. Use the client in a `with` block, or call `close`.

    Arguments and errors are those of `bookkeeper.connect`. Raises `TimeoutError` after `timeout` seconds.
    """
    thread = LoopThread("bookkeeper-sync")

    async def start() -> aio.BookKeeper:
        return await aio.connect(uri, config=config, runtime=runtime, driver=driver)

    try:
        return BookKeeper(Blocking(thread)._call(start(), timeout), thread)
    except BaseException:
        thread.stop()
        raise


class BookKeeper(ClosedAtExit, Blocking):
    """The blocking equivalent of `bookkeeper.BookKeeper`. Create one with `connect`.

    Calls accept a `timeout` in seconds (default: no limit) and raise `TimeoutError` when it expires.
    """

    def __init__(self, client: aio.BookKeeper, thread: LoopThread) -> None:
        super().__init__(thread)
        self._client = client

    def __repr__(self) -> str:
        return repr(self._client)

    @property
    def service_uri(self) -> str:
        """The URI of the metadata store, or a placeholder if `connect` was given only a driver."""
        return self._client.service_uri

    def close(self, *, timeout: float | None = None) -> None:
        """Close the client and stop its thread. Does not close the ledgers of open writers. Idempotent.

        After a timeout, closing continues in the background; call it again to wait.
        """
        self._may_wait()
        if not self._thread.ended:
            with contextlib.suppress(ClientClosedError):  # another thread was faster
                self._call_started(self._client.close(), timeout)
        self._thread.stop()

    def create_ledger(
        self,
        *,
        ensemble_size: int = 3,
        write_quorum: int = 2,
        ack_quorum: int = 2,
        password: bytes = b"",
        digest: DigestType = DigestType.CRC32C,
        custom_metadata: Mapping[str, bytes] | None = None,
        write_flags: WriteFlag = WriteFlag.NONE,
        allow_degraded: bool = False,
        timeout: float | None = None,
    ) -> LedgerWriter:
        """Create a ledger and return its writer."""
        opening = self._client.create_ledger(
            ensemble_size=ensemble_size,
            write_quorum=write_quorum,
            ack_quorum=ack_quorum,
            password=password,
            digest=digest,
            custom_metadata=custom_metadata,
            write_flags=write_flags,
            allow_degraded=allow_degraded,
        )
        return LedgerWriter(self._call(opening, timeout), self._thread, self._client.context.config)

    def create_ledger_adv(
        self,
        *,
        ledger_id: int | None = None,
        ensemble_size: int = 3,
        write_quorum: int = 2,
        ack_quorum: int = 2,
        password: bytes = b"",
        digest: DigestType = DigestType.CRC32C,
        custom_metadata: Mapping[str, bytes] | None = None,
        write_flags: WriteFlag = WriteFlag.NONE,
        allow_degraded: bool = False,
        timeout: float | None = None,
    ) -> LedgerAdvWriter:
        """Create a ledger whose entry ids are chosen by the caller."""
        opening = self._client.create_ledger_adv(
            ledger_id=ledger_id,
            ensemble_size=ensemble_size,
            write_quorum=write_quorum,
            ack_quorum=ack_quorum,
            password=password,
            digest=digest,
            custom_metadata=custom_metadata,
            write_flags=write_flags,
            allow_degraded=allow_degraded,
        )
        return LedgerAdvWriter(self._call(opening, timeout), self._thread, self._client.context.config)

    def reserve_ledger(
        self,
        *,
        ensemble_size: int = 3,
        write_quorum: int = 2,
        ack_quorum: int = 2,
        password: bytes = b"",
        digest: DigestType = DigestType.CRC32C,
        custom_metadata: Mapping[str, bytes] | None = None,
        timeout: float | None = None,
    ) -> int:
        """Create a ledger without a writer and return its id, for a later `claim_ledger`."""
        reserving = self._client.reserve_ledger(
            ensemble_size=ensemble_size,
            write_quorum=write_quorum,
            ack_quorum=ack_quorum,
            password=password,
            digest=digest,
            custom_metadata=custom_metadata,
        )
        return self._call(reserving, timeout)

    def claim_ledger(
        self,
        ledger_id: int,
        *,
        password: bytes = b"",
        write_flags: WriteFlag = WriteFlag.NONE,
        timeout: float | None = None,
    ) -> LedgerWriter:
        """Become the writer of a reserved ledger. Only one claim ever succeeds."""
        opening = self._client.claim_ledger(ledger_id, password=password, write_flags=write_flags)
        return LedgerWriter(self._call(opening, timeout), self._thread, self._client.context.config)

    def open_ledger(
        self,
        ledger_id: int,
        *,
        password: bytes = b"",
        digest: DigestType | None = None,
        recover: bool = False,
        keep_update_metadata: bool = False,
        recovery: bool | None = None,
        timeout: float | None = None,
    ) -> LedgerReader:
        """Open a ledger for reading. Its writer is not affected unless `recover` is set."""
        opening = self._client.open_ledger(
            ledger_id,
            password=password,
            digest=digest,
            recover=recover_argument(recover, recovery),
            keep_update_metadata=keep_update_metadata,
        )
        return LedgerReader(self._call(opening, timeout), self._thread)

    def open_ledger_as_admin(
        self,
        ledger_id: int,
        *,
        recover: bool = False,
        keep_update_metadata: bool = False,
        recovery: bool | None = None,
        timeout: float | None = None,
    ) -> LedgerReader:
        """Open a ledger with the password and digest type stored in its metadata."""
        opening = self._client.open_ledger_as_admin(
            ledger_id, recover=recover_argument(recover, recovery), keep_update_metadata=keep_update_metadata
        )
        return LedgerReader(self._call(opening, timeout), self._thread)

    def recover_ledger(
        self,
        ledger_id: int,
        *,
        password: bytes = b"",
        digest: DigestType | None = None,
        keep_update_metadata: bool = False,
        timeout: float | None = None,
    ) -> LedgerReader:
        """Fence the ledger's writer, close the ledger and open it for reading."""
        return self.open_ledger(
            ledger_id,
            password=password,
            digest=digest,
            recover=True,
            keep_update_metadata=keep_update_metadata,
            timeout=timeout,
        )

    def delete_ledger(self, ledger_id: int, *, timeout: float | None = None) -> None:
        """Delete a ledger, if it exists. Bookies reclaim its space at a later garbage collection."""
        self._call(self._client.delete_ledger(ledger_id), timeout)

    def list_ledgers(self, *, timeout: float | None = None) -> BlockingIterator[int]:
        """Iterate over all ledger ids in ascending order. `timeout` applies to each item."""
        return BlockingIterator(self._thread, self._client.list_ledgers, timeout)

    def get_ledger_metadata(
        self, ledger_id: int, *, fresh: bool = False, timeout: float | None = None
    ) -> LedgerMetadata:
        """Return a ledger's metadata without opening the ledger."""
        return self._call(self._client.get_ledger_metadata(ledger_id, fresh=fresh), timeout)

    def get_versioned_metadata(
        self, ledger_id: int, *, fresh: bool = False, timeout: float | None = None
    ) -> Versioned[LedgerMetadata]:
        """Like `get_ledger_metadata`, but include the version in the store."""
        return self._call(self._client.get_versioned_metadata(ledger_id, fresh=fresh), timeout)

    def is_closed(self, ledger_id: int, *, timeout: float | None = None) -> bool:
        """Return whether the ledger is closed. Raises `NoSuchLedgerOnMetadataError`."""
        return self._call(self._client.is_closed(ledger_id), timeout)

    def writable_bookies(self, *, timeout: float | None = None) -> set[BookieId]:
        """Return the bookies that are registered as writable."""
        return self._call(self._client.writable_bookies(), timeout)

    def readonly_bookies(self, *, timeout: float | None = None) -> set[BookieId]:
        """Return the bookies that are registered as read-only."""
        return self._call(self._client.readonly_bookies(), timeout)

    def all_bookies(self, *, timeout: float | None = None) -> set[BookieId]:
        """Return all bookies of the cluster, including stopped ones."""
        return self._call(self._client.all_bookies(), timeout)

    def bookie_space(self, bookie: BookieId, *, timeout: float | None = None) -> BookieInfo | None:
        """Return the disk space of one bookie, or None if it does not respond."""
        return self._call(self._client.bookie_space(bookie), timeout)

    def check_bookie(self, bookie: BookieId, *, timeout: float | None = None) -> BookieInfo:
        """Return the disk space of one bookie, or raise the reason why it cannot be asked, such as `SecurityError`."""
        return self._call(self._client.check_bookie(bookie), timeout)

    def bookie_info(self, *, timeout: float | None = None) -> dict[BookieId, BookieInfo]:
        """Return the disk space of each registered bookie that responds."""
        return self._call(self._client.bookie_info(), timeout)

    def list_entries_of(self, ledger_id: int, bookie: BookieId, *, timeout: float | None = None) -> Availability:
        """Return the ids of the ledger's entries that one bookie stores."""
        return self._call(self._client.list_entries_of(ledger_id, bookie), timeout)

    def metadata_service_available(self, *, timeout: float | None = None) -> bool:
        """Return whether the metadata store responds."""
        return self._call(self._client.metadata_service_available(), timeout)
