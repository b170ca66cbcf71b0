"""The embedded metadata store: an SQLite file shared by the processes of one machine (spec metadata §12.6).

    sqlite:///absolute/path/metadata.db[?root=name]

`root` selects one of several clusters in the file, which must be on a local file system. A killed process loses its
registrations and locks at once. Each driver does its blocking work on one thread (`sqlite_file`), and queued
transactions share one commit.

Changes by other processes are detected by polling SQLite's data version every `poll_interval_ms`. A driver's own
changes are reported at once.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Generic, NamedTuple, TypeVar

from ....errors import ConfigurationError, MetadataError, ServiceUnavailable
from ....runtime import Runtime, TaskScope, Workers
from ....runtime.waiting.backoff import Backoff
from ...tree import TransactionLimits
from ...uri import ServiceUri
from ..records.driver import DEFAULT_SESSION_TIMEOUT_MS, RecordDriver
from ..records.store import SCAN_LIMIT, Changes, RecordStore, Transaction
from .file import LARGEST_RECORD, Call, SqliteFile

T = TypeVar("T")

Queue = deque[Call[Any]]
"""Transactions that wait for the worker thread. The loop appends, and the thread pops from the left."""

log = logging.getLogger(__name__)

FACTORY = "sqlite"
"""Name of this store in a cluster's layout."""

DEFAULT_ROOT = "ledgers"
DEFAULT_POLL_INTERVAL_MS = 50
LIMITS = TransactionLimits(operations=SCAN_LIMIT, bytes=LARGEST_RECORD)
"""A larger transaction would keep other processes waiting."""

BUSY_TIMEOUT_MS = 5_000
"""How long one transaction waits for those of other processes."""

MAX_BATCH = 128
"""The most transactions in one commit, which then locks the file for a few milliseconds."""

LONGEST_POLL_PAUSE_SECONDS = 5.0
"""The longest pause between polls while the file cannot be read."""

_BOOT_ID = "/proc/sys/kernel/random/boot_id"


class SqliteStore(RecordStore):
    """The asynchronous side of the SQLite store, which runs each operation on a worker thread."""

    def __init__(
        self,
        path: str,
        root: str,
        runtime: Runtime,
        *,
        poll_interval_ms: int = DEFAULT_POLL_INTERVAL_MS,
        boot_id: str | None = None,
    ) -> None:
        self._runtime = runtime
        self._poll_interval = poll_interval_ms / 1000
        self._file = SqliteFile(
            path,
            root,
            boot_id=_read_boot_id(runtime) if boot_id is None else boot_id,
            clock_ms=lambda: int(runtime.now() * 1000),
            wall_ms=runtime.wall_ms,
        )
        self._executor: Workers | None = None
        self._queues: tuple[Queue, Queue] = (deque(), deque())  # transactions that read, and that write
        self._scope = TaskScope(runtime, "metadata-sqlite")

    async def open(self, *, create: bool = False) -> None:
        if self._executor is None:
            self._executor = self._runtime.workers("metadata-sqlite")
        await self._executor.submit(partial(self._file.open, BUSY_TIMEOUT_MS, create=create))
        self._scope.spawn(self._poll(), name="poll")

    async def close(self) -> None:
        await self._scope.close()
        if self._executor is not None:
            executor, self._executor = self._executor, None
            try:
                await executor.submit(self._file.close)
            finally:
                await executor.close()

    async def run(self, name: str, transaction: Callable[[Transaction], T], *, write: bool = True) -> T:  # noqa: ARG002
        return await self._submit(_GroupCommit(Call(transaction), self._file, self._queues[write], write))

    async def start_session(self, timeout: float) -> int:
        return await self._submit(lambda: self._file.start_session(int(timeout * 1000)))

    async def renew_session(self, session: int, timeout: float) -> bool:
        return await self._submit(lambda: self._file.renew_session(session, int(timeout * 1000)))

    async def end_session(self, session: int) -> None:
        await self._submit(lambda: self._file.end_session(session))

    async def _submit(self, call: Callable[[], T]) -> T:
        """Run `call` on the worker thread. Changes are reported even if it fails or the caller is cancelled."""
        if self._executor is None:
            raise ServiceUnavailable("the metadata driver is not open")
        response: asyncio.Future[T] = asyncio.get_running_loop().create_future()

        def done(outcome: _Outcome | None, error: BaseException | None) -> None:
            assert outcome is not None, error
            if outcome.changes is None or outcome.changes:
                self.on_changes(outcome.changes)
            if response.done():
                return
            if outcome.error is not None:
                response.set_exception(outcome.error)
            else:
                response.set_result(outcome.result)

        if isinstance(call, _GroupCommit):
            call.enqueue()
        self._executor.post(_step, (call, self._file), done)
        return await response

    async def _poll(self) -> None:
        """Poll for changes by other processes until cancelled. While the file is unreadable, back off and log once."""
        backoff = Backoff(self._poll_interval, max(LONGEST_POLL_PAUSE_SECONDS, self._poll_interval))
        failures = 0
        while True:
            await asyncio.sleep(backoff.pause(failures))
            try:
                await self._submit(self._file.poll)
            except MetadataError as error:
                if not failures:
                    log.warning("cannot poll the metadata file for changes: %s", error)
                failures += 1
            else:
                failures = 0


class _GroupCommit(Generic[T]):
    """Runs a transaction in one commit with those queued behind it, unless an earlier batch has included it.

    The executor runs these in queue order, so a transaction that has not run yet is at the head of the queue.
    """

    __slots__ = ("_call", "_file", "_queue", "_write")

    def __init__(self, call: Call[T], file: SqliteFile, queue: Queue, write: bool) -> None:
        self._call = call
        self._file = file
        self._queue = queue
        self._write = write

    def enqueue(self) -> None:
        """Queue the transaction. Call this on the event loop, before posting it to the executor."""
        self._queue.append(self._call)

    def __call__(self) -> T:
        queue = self._queue
        if not self._call.done:
            assert queue[0] is self._call
            self._file.run([queue.popleft() for _ in range(min(len(queue), MAX_BATCH))], write=self._write)
        return self._call.outcome()


class _Outcome(NamedTuple):
    """The result or error of a call on the worker thread, and the changes observed during it."""

    result: Any
    error: BaseException | None
    changes: Changes


def _step(call: Callable[[], Any], file: SqliteFile) -> _Outcome:
    try:
        result = call()
    except BaseException as error:
        return _Outcome(None, error, file.take_changes())
    return _Outcome(result, None, file.take_changes())


def _read_boot_id(runtime: Runtime) -> str:
    """Return the kernel's boot id, or "" if there is none. Sessions then end only by their locks and deadlines."""
    try:
        with runtime.files.open(_BOOT_ID) as file:
            return file.pread(64, 0).decode().strip()
    except OSError:
        return ""


class SqliteDriver(RecordDriver):
    """The metadata driver for a `sqlite://` URI. Raises `ConfigurationError` for an unknown parameter."""

    def __init__(
        self,
        uri: ServiceUri,
        runtime: Runtime,
        *,
        session_timeout_ms: int = DEFAULT_SESSION_TIMEOUT_MS,
        poll_interval_ms: int = DEFAULT_POLL_INTERVAL_MS,
        retry_ms: int | None = None,
        owner: str | None = None,
        store_mark_time: bool = True,
    ) -> None:
        unknown = [name for name in uri.parameters if name != "root"]
        if unknown:
            raise ConfigurationError(
                f"metadata service address {uri}: unknown parameter {unknown[0]}; only root is valid"
            )
        root = uri.parameters.get("root") or DEFAULT_ROOT
        super().__init__(
            SqliteStore(uri.path, root, runtime, poll_interval_ms=poll_interval_ms),
            runtime,
            factory=FACTORY,
            session_timeout_ms=session_timeout_ms,
            retry_ms=retry_ms,
            owner=owner,
            store_mark_time=store_mark_time,
            limits=LIMITS,
        )
