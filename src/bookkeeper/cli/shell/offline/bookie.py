"""Safety checks for offline commands: the bookie is stopped, and its directories and cluster match its cookies."""

from __future__ import annotations

import fcntl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from ....administration.context import require_cluster
from ....bookie.file_names import LEDGERS, LOCATIONS, VERSION_FILE, current
from ....bookie.host.directories import Directories
from ....bookie.host.identity import Identity, identify
from ....bookie.host.mounts import check_mounts
from ....bookie.repair.assignment import has_bookie
from ....bookie.storage.index_files.catalog import CATALOG
from ....config import ServerConfiguration
from ....errors import BookieError, CookieNotFound, CorruptMetadata, InvalidCookieError
from ....metadata import configured_service_uri
from ....metadata.api import MetadataDriver, Mode
from ....metadata.formats.cookie import Cookie, parse_cookie
from ....metadata.ledger_metadata import LedgerMetadata
from ....metadata.walking import records
from ....runtime import Runtime
from ....types import BookieId
from ...directory_lock import exclusive
from ...output import execute, print_notice, progress_bar
from ...session import driver_of

T = TypeVar("T")

SHOWN_CHARACTERS = 60
"""The number of trailing characters of a file name shown in a progress line."""


@dataclass(frozen=True)
class OfflineBookie:
    """The settings, identity and metadata store of the bookie that an offline command works on."""

    config: ServerConfiguration
    driver: MetadataDriver
    identity: Identity

    @property
    def directories(self) -> Directories:
        return Directories.of(self.config)

    async def check_stopped(self) -> None:
        """Raise `BookieError` if the bookie is registered, or runs unregistered and holds its index open."""
        for mode in (Mode.WRITABLE, Mode.READ_ONLY):
            here = (await self.driver.discovery.list(mode)).value
            for name in self.identity.candidates:
                if name in here:
                    raise BookieError(
                        f"{name} is running: stop it first (a killed bookie stays registered for zkTimeout)"
                    )
        for root in self.directories.all:
            for database in (LEDGERS, LOCATIONS, CATALOG):
                _check_unlocked(Path(current(root), database))

    def check_directories(self, runtime: Runtime) -> None:
        """Raise unless the ledger and index directories are mounted, and configured in the order that cookies list."""
        config = self.config
        expected = Cookie.build(
            self.identity.bookie_id,
            journal_dirs=config.journalDirectories,
            ledger_dirs=config.ledgerDirectories,
            index_dirs=config.indexDirectories,
            instance_id=None,
        )
        for root in (*self.directories.ledger, *self.directories.index):
            path = f"{current(root)}/{VERSION_FILE}"
            if not runtime.files.exists(path):
                raise InvalidCookieError(f"there is no cookie {path}: check the settings and the disk's mount")
            cookie = parse_cookie(runtime.files.read_bytes(path))
            if (cookie.ledger_dirs, cookie.index_dirs) != (expected.ledger_dirs, expected.index_dirs):
                raise InvalidCookieError(f"list ledgerDirectories and indexDirectories as in {path}, in that order")
        check_mounts(runtime, config)

    async def check_removal(self, runtime: Runtime, *, of_cookie: bool) -> None:
        """Check that it is safe to delete a bookie's files: the bookie must be stopped.

        Set `of_cookie` if the bookie's cookie in the metadata store will be deleted too. The files must then belong to
        the connected cluster, or a different bookie's cookie would be deleted.
        """
        await self.check_stopped()
        if of_cookie and await self.cookies():
            await check_cluster(runtime, self.config, self.driver)

    async def cookies(self) -> dict[BookieId, bytes]:
        """Return the cookies in the metadata store under every id that this bookie may have used."""
        found = {}
        for name in self.identity.candidates:
            with suppress(CookieNotFound):
                found[name] = (await self.driver.cookies.read(name)).value
        return found

    async def ledgers(self) -> dict[int, LedgerMetadata]:
        """Return the metadata of all ledgers that have this bookie in an ensemble. Raises like `all_ledgers`."""
        return {
            each: record async for each, record in self.all_ledgers() if has_bookie(record, self.identity.bookie_id)
        }

    async def all_ledgers(self) -> AsyncIterator[tuple[int, LedgerMetadata]]:
        """Yield the cluster's ledgers by ascending id. Raises `MetadataError`, and `CorruptMetadata` for unreadable
        metadata, which might name the bookie."""
        async for ledger_id, record in records(self.driver.ledgers):
            if isinstance(record, CorruptMetadata):
                raise record
            yield ledger_id, record


def execute_exclusively(config: ServerConfiguration, work: Callable[[Runtime], Awaitable[T]]) -> T:
    """Run a command's coroutine while holding the exclusive lock on the bookie's files."""

    async def locked(runtime: Runtime) -> T:
        with exclusive(config):
            return await work(runtime)

    return execute(locked)


def _check_unlocked(database: Path) -> None:
    """Raise `BookieError` if another process, such as a Java bookie, holds this RocksDB database's lock."""
    with suppress(FileNotFoundError, NotADirectoryError), (database / "LOCK").open("rb") as lock:
        try:
            fcntl.lockf(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except (BlockingIOError, PermissionError):
            raise BookieError(f"another process has {database} open: stop the bookie first") from None


async def check_cluster(runtime: Runtime, config: ServerConfiguration, driver: MetadataDriver) -> None:
    """Raise unless the metadata store holds the cluster that the cookies in the bookie's directories name."""
    address = configured_service_uri(config)
    await require_cluster(driver, address)
    instance_id = await driver.admin.instance_id()
    for root in Directories.of(config).all:
        try:
            cookie = parse_cookie(runtime.files.read_bytes(f"{current(root)}/{VERSION_FILE}"))
        except (FileNotFoundError, CorruptMetadata):
            continue  # a new or damaged directory: the others decide
        if cookie.instance_id not in (None, instance_id):
            raise InvalidCookieError(
                f"{root} belongs to the cluster with instance id {cookie.instance_id}, but {address} has instance id "
                f"{instance_id}: check metadataServiceUri; nothing was changed"
            )


def announce_files(config: ServerConfiguration, what: str) -> None:
    """Print what a command is about to change and in which of the bookie's directories, even with --force."""
    print_notice(f"target: {what} in {', '.join(Directories.of(config).all)}")


@asynccontextmanager
async def open_bookie(
    runtime: Runtime, config: ServerConfiguration, *, any_cluster: bool = False
) -> AsyncIterator[OfflineBookie]:
    """Connect to a bookie's metadata store, and yield an `OfflineBookie` for commands that work on the bookie's files.

    Unless `any_cluster` is set, check that the bookie's cookies belong to the cluster in that store. Raises
    `ConfigurationError`, `MetadataError`, `InvalidCookieError`.
    """
    identity = await identify(runtime, config)
    async with driver_of(configured_service_uri(config), runtime, config) as driver:
        if not any_cluster:
            await check_cluster(runtime, config, driver)
        yield OfflineBookie(config, driver, identity)


async def on_a_worker(runtime: Runtime, doing: str, work: Callable[[Callable[[str], None]], T]) -> T:
    """Run blocking `work` on a thread, and pass it the callback of a `progress_line`."""
    workers = runtime.workers(doing)
    try:
        async with progress_line(doing) as on_progress:
            return await workers.submit(work, on_progress)
    finally:
        await workers.close()


@asynccontextmanager
async def progress_line(what: str) -> AsyncIterator[Callable[[str], None]]:
    """Show a progress line on a terminal. Yields a thread-safe function that sets the current item."""
    with progress_bar() as bar:
        task = bar.add_task(what, total=None)
        yield lambda name: bar.update(task, description=f"{what} {name[-SHOWN_CHARACTERS:]}")
