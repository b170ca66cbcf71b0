"""The blocking wrapper of the ledger client."""

from __future__ import annotations

import contextlib

from ..client import client as aio
from ..client import reader as aio_reader
from ..client import writer as aio_writer
from ..config import ClientConfiguration
from ..errors import ClientClosedError
from ..metadata.api import MetadataDriver
from ..runtime import Runtime
from ..runtime.loop_thread import LoopThread
from ..security.profiles import ProfilePath
from ..types import DigestType
from .blocking import Blocking, ClosedAtExit
from .ledger import LedgerAdvWriter, LedgerReader, LedgerWriter
from .ledger_calls import BookKeeperCalls
from .operations import Start


def connect(
    uri: str | None = None,
    *,
    profile: ProfilePath | None = None,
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
        return await aio.connect(uri, profile=profile, config=config, runtime=runtime, driver=driver)

    try:
        return BookKeeper(Blocking(thread)._call(start(), timeout), thread)
    except BaseException:
        thread.stop()
        raise


class BookKeeper(ClosedAtExit, BookKeeperCalls):
    """The blocking equivalent of `bookkeeper.BookKeeper`. Create one with `connect`.

    Calls accept a `timeout` in seconds (default: no limit) and raise `TimeoutError` when it expires.
    """

    def __init__(self, client: aio.BookKeeper, thread: LoopThread) -> None:
        super().__init__(client, thread)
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

    def open_ledger(
        self,
        ledger_id: int,
        *,
        password: bytes = b"",
        digest: DigestType | None = None,
        recover: bool = False,
        keep_update_metadata: bool = False,
        timeout: float | None = None,
    ) -> LedgerReader:
        """Open a ledger for reading. Its writer is not affected unless `recover` is set."""
        opening = self._client.open_ledger(
            ledger_id,
            password=password,
            digest=digest,
            recover=recover,
            keep_update_metadata=keep_update_metadata,
        )
        return LedgerReader(self._call(opening, timeout), self._thread)

    def open_ledger_as_admin(
        self,
        ledger_id: int,
        *,
        recover: bool = False,
        keep_update_metadata: bool = False,
        timeout: float | None = None,
    ) -> LedgerReader:
        """Open a ledger with the password and digest type stored in its metadata."""
        opening = self._client.open_ledger_as_admin(
            ledger_id, recover=recover, keep_update_metadata=keep_update_metadata
        )
        return LedgerReader(self._call(opening, timeout), self._thread)

    def _open_reader(self, start: Start[aio_reader.LedgerReader], timeout: float | None) -> LedgerReader:
        return LedgerReader(self._run(start, timeout), self._thread)

    def _open_writer(self, start: Start[aio_writer.LedgerWriter], timeout: float | None) -> LedgerWriter:
        return LedgerWriter(self._run(start, timeout), self._thread, self._client.context.config)

    def _open_adv_writer(self, start: Start[aio_writer.LedgerAdvWriter], timeout: float | None) -> LedgerAdvWriter:
        return LedgerAdvWriter(self._run(start, timeout), self._thread, self._client.context.config)
