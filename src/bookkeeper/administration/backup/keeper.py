"""Takes rotating backups for as long as it runs. A bad store never displaces the last good backup.

Each poll opens its own session, so nothing depends on a store that has since been replaced. A store is treated as one
of three kinds:

- **Refused**: it has no cluster, an incomplete restore, neither ledgers nor bookies, or another instance id than the
  backups. Nothing is written or deleted.
- **Suspect**: it was restored, or has lost more than half of its ledgers, streams or bookies. Clients may be using it,
  so it is backed up. But the last backup before is protected, and a restore makes the operator choose between them.
- **Trusted**: any other.

A restore with the store's own tools may suspend garbage collection late or never. So each backup's number is published
before it starts: a store with a lower number than the newest file has gone back in time. A full store refuses the
number. It is backed up all the same, and the directory records the number that the store must still have.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from functools import partial

from ...config import ServerConfiguration
from ...errors import BookKeeperError, text_of
from ...metadata import open_driver
from ...metadata.api import MetadataDriver, Mode
from ...metadata.cluster_state.backup_file import BackupError, Header
from ...metadata.cluster_state.backup_status import (
    BackupStatus,
    publish_status,
    read_statuses,
    remove_status,
    request_path,
)
from ...metadata.cluster_state.restores import RestoreRecords
from ...metadata.stores.records.store import StoreRefused
from ...metadata.tree import Node
from ...runtime import NO_SPACE, Runtime, TaskScope, guarded
from ...runtime.waiting.backoff import Backoff, Pauses
from ..context import AdminContext
from .access import AccessKeeper
from .directory import BackupDirectory
from .export import write_backup
from .files import BackupInfo
from .namespaces import select_namespaces
from .rotation import Entry
from .schedule import max_age_seconds, rest_seconds

log = logging.getLogger(__name__)

POLL = Backoff(first=2.0, longest=60.0)
"""The pauses between polls. They start short after a change, because the bookies of a cluster start together."""

JITTER = 0.2
"""The largest share by which an interval is shortened, so that machines drift apart."""

FIRST_DELAY_SHARE = 0.1
"""The longest delay of the first backup, as a share of `rest_seconds`. It staggers machines that start together."""

CONFIRMATIONS = 12
"""The number of backups after which a large deletion counts as intended: an hour at the default interval."""

SMALL_LOSS = 10
"""A loss of fewer ledgers, streams or bookies is suspect only if none is left."""


@dataclass(frozen=True, slots=True)
class _Store:
    """The result of one poll of the metadata store."""

    instance_id: str
    bookies: int
    suspended: bool
    """Whether garbage collection is suspended after a restore."""
    number: int
    """The latest backup of this series that the store knows to have started, or 0."""
    machines: int
    """The number of machines that take backups, including this one."""
    request: Node | None
    """The latest request for a backup, by a change that has no receipt."""


class BackupKeeper:
    """Keeps rotating backups of the store at `uri` in `directory`. The caller holds `exclusive_directory`.

    `namespaces` is as for `Admin.backup`. A simulation passes `new_driver`.
    """

    def __init__(
        self,
        runtime: Runtime,
        settings: ServerConfiguration,
        uri: str,
        directory: str,
        interval: float,
        namespaces: Sequence[str] | None = None,
        new_driver: Callable[[], MetadataDriver] | None = None,
    ) -> None:
        self._runtime, self._settings, self._uri = runtime, settings, uri
        self._interval, self._namespaces = interval, namespaces
        self._timeout = settings.client_settings().metadataTimeoutSec
        self._new_driver = new_driver or partial(open_driver, uri, runtime, settings)
        self._random = runtime.random("backup schedule")
        self._worker = runtime.workers("backup")
        self._directory = BackupDirectory(runtime, self._worker, directory)
        self._polls = Pauses(POLL)
        self._due: float | None = None  # None until the first poll has succeeded
        self._not_before = -math.inf
        self._covered: tuple[int, bool] | None = None  # the bookies and the suspension at the newest backup
        self._answered: Node | None = None  # the request at the newest backup
        self._seen: Node | None = None  # the request at the last poll
        self._error = ""
        self._skipped: list[str] = []
        self._retired_since: dict[BackupStatus, float] = {}

    async def run(self) -> None:
        """Take backups, and copy the ACLs and users, until cancelled. Failures are logged, published and retried."""
        tasks = TaskScope(self._runtime, "backups")
        tasks.spawn(AccessKeeper(self._runtime, self._directory.path, self._new_driver).run(), name="access copy")
        try:
            while True:
                with guarded("backing up the metadata"):
                    try:
                        await self.poll()
                        self._error = ""
                    except (BookKeeperError, OSError) as error:
                        if text_of(error) != self._error:
                            log.warning("no backup was taken, and it will be retried: %s", text_of(error))
                        self._error = text_of(error)
                until_due = max(self._due or -math.inf, self._not_before) - self._runtime.now()
                await self._pause(min(self._polls.next(), until_due if until_due > 0 else self._interval))
        finally:
            await tasks.close()
            await self.aclose()

    async def _pause(self, seconds: float) -> None:
        """Wait this long, or until a client asks for a backup."""
        end, driver = self._runtime.now() + seconds, self._new_driver()
        await asyncio.sleep(min(seconds, POLL.first))  # a burst of requests shares a backup
        try:
            with guarded("waiting for a request for a backup"), suppress(BookKeeperError, OSError):
                async with asyncio.timeout(end - self._runtime.now()):
                    if seconds > POLL.first and not self._error:
                        await driver.open()
                        async with aclosing(driver.tree.watch(await request_path(driver))) as requests:
                            async for request in requests:
                                if request != self._seen:
                                    return
        finally:
            await driver.close()
        await asyncio.sleep(end - self._runtime.now())

    async def aclose(self) -> None:
        await self._worker.close()

    async def poll(self) -> None:
        """Take a backup if one is due. Raises `BookKeeperError` and `OSError`."""
        self._directory.discard()  # of a process that was killed
        driver = self._new_driver()
        context = AdminContext(self._runtime, self._settings, self._uri, driver, self._timeout)
        try:
            async with context.store_timeout():
                await driver.open()
                await context.require_cluster()
                try:
                    await self._directory.scan()
                    if self._is_due(store := await self._read_store(driver)):
                        await self._back_up(driver, store)
                except (BookKeeperError, OSError) as error:
                    with suppress(BookKeeperError):
                        await self._publish(driver, await self._read_store(driver), text_of(error))
                    raise
        finally:
            self._directory.discard()
            await driver.close()

    async def _read_store(self, driver: MetadataDriver) -> _Store:
        instance_id, now = await driver.admin.instance_id() or "", self._runtime.wall_ms()
        bookies = len((await driver.discovery.list_all()).value)
        suspended = await RestoreRecords(driver, instance_id).hold() is not None
        statuses = await read_statuses(driver)
        own = statuses.pop(self._directory.series, None)
        machines = 1 + sum(each.active(now) for each in statuses.values())
        request = await driver.tree.get(await request_path(driver), fresh=True)
        return _Store(instance_id, bookies, suspended, own.number if own else 0, machines, request)

    # --- when ---

    def _is_due(self, store: _Store) -> bool:
        """Return whether the interval has passed, or the store has changed in a way that should not wait for it.

        A bookie that a backup lacks cannot start after the restore until its cookie is repaired.
        """
        now = self._runtime.now()
        if self._due is None:
            self._due = now + self._resume_schedule(store)
            self._not_before = now + self._random.uniform(0, FIRST_DELAY_SHARE) * self._rest(store)
        self._seen = store.request
        if store.request not in (None, self._answered):
            self._due = now
        changed = self._covered != (store.bookies, store.suspended) or self._went_back(store)
        return now >= self._not_before and (changed or now >= self._due or self._directory.newest is None)

    def _resume_schedule(self, store: _Store) -> float:
        """Return the rest of the interval that an earlier process began, so that restarts cause no backups."""
        newest = self._directory.newest
        if newest is None or newest.entry != self._directory.entries[0]:
            return 0.0
        self._covered = newest.info.bookies, store.suspended and newest.entry.suspect
        if store.request and store.request.data.isdigit() and int(store.request.data) < newest.info.time_ms:
            self._answered = store.request
        age = (self._runtime.wall_ms() - newest.info.time_ms) / 1000
        return self._period(store) - age if age >= 0 else 0.0

    def _rest(self, store: _Store) -> float:
        size = self._directory.newest.size if self._directory.newest else 0
        return rest_seconds(max(size, self._directory.attempted_bytes), store.machines)

    def _period(self, store: _Store) -> float:
        return max(self._interval, self._rest(store))

    # --- taking one ---

    async def _back_up(self, driver: MetadataDriver, store: _Store) -> None:
        directory, started = self._directory, self._runtime.now()
        if not await self._has_contents(driver, store):
            return
        if directory.newest and self._went_back(store):
            await directory.protect(directory.newest.entry)  # first, because publishing erases the evidence
        number = 1 + (directory.entries[0].number if directory.entries else store.number)
        store = await self._announce(driver, store, number)
        try:
            info = await self._write(driver, store)
        finally:
            share = 1 - self._random.uniform(0, JITTER)
            self._not_before = started + share * self._rest(store)
        after = await self._read_store(driver)
        if after.number < min(number, store.number) or after.instance_id != store.instance_id:
            raise BackupError("the metadata store was restored or wiped during the backup")
        doubt = await self._doubt(driver, after, number, info)
        if doubt and directory.trusted:
            await directory.protect(directory.trusted.entry)
        entry = Entry(directory.series, number, info.time_ms, suspect=bool(doubt))
        await directory.commit(entry, info)
        log.info("wrote %s with %d ledgers and %d streams", entry.name, info.ledgers, info.streams)
        if doubt and directory.trusted:
            log.warning("that backup is suspect, because %s; %s is kept", doubt, directory.trusted.entry.name)
        if self._covered != (covered := (store.bookies, store.suspended)):
            self._polls.reset()
        self._covered, self._answered, self._due = covered, store.request, started + share * self._period(store)
        await directory.rotate()
        with suppress(StoreRefused):
            await self._publish(driver, store, "")
            await self._remove_retired(driver)

    async def _announce(self, driver: MetadataDriver, store: _Store, number: int) -> _Store:
        """Publish a new backup's number, unless the store refuses changes. Return the store's state afterwards."""
        announced = replace(store, number=max(number, store.number))
        try:
            await self._publish(driver, announced, self._error)
        except StoreRefused as error:
            if self._directory.published is None:
                log.warning("backups continue, but `doctor` and the metrics will not show them: %s", error)
            self._directory.set_published(store.number)
            return store
        self._directory.set_published(None)
        return announced

    async def _remove_retired(self, driver: MetadataDriver) -> None:
        """Delete the status of retired machines. A wrong clock makes any look retired, so it must stay unchanged."""
        now, wall_ms = self._runtime.now(), self._runtime.wall_ms()
        retired = {series: each for series, each in (await read_statuses(driver)).items() if each.retired(wall_ms)}
        self._retired_since = {each: self._retired_since.get(each, now) for each in retired.values()}
        for series, status in retired.items():
            if now - self._retired_since[status] > status.max_age_seconds:
                await remove_status(driver, series)

    async def _write(self, driver: MetadataDriver, store: _Store) -> BackupInfo:
        time_ms = self._runtime.wall_ms()
        header = Header(instance_id=store.instance_id, time_ms=time_ms, layout=await driver.layout.read())
        included, skipped = await select_namespaces(driver.tree, self._uri, store.instance_id, self._namespaces)
        if skipped and skipped != self._skipped:
            log.warning("skipping namespaces that are bound to another cluster or address: %s", ", ".join(skipped))
        self._skipped = skipped
        try:
            return await self._directory.write(partial(write_backup, driver, header, included))
        except OSError as error:
            if error.errno in NO_SPACE:
                self._directory.discard()
                await self._directory.rotate(verify_again=True)
            raise

    async def _publish(self, driver: MetadataDriver, store: _Store, error: str) -> None:
        newest, runtime = self._directory.newest, self._runtime
        status = BackupStatus(
            host=runtime.hostname(),
            directory=self._directory.path,
            number=store.number,
            backup_ms=newest.info.time_ms if newest and newest.info.instance_id == store.instance_id else None,
            report_ms=runtime.wall_ms(),
            max_age_seconds=max_age_seconds(self._period(store)),
            error=error,
        )
        await publish_status(driver, self._directory.series, status)

    # --- judging the store ---

    async def _has_contents(self, driver: MetadataDriver, store: _Store) -> bool:
        """Return False for a new cluster without bookies. Raises `BackupError` if the store is refused."""
        newest, path = self._directory.newest, self._directory.path
        if newest and newest.info.instance_id != store.instance_id:
            raise BackupError(
                f"the store holds cluster {store.instance_id}, but {path} has backups of {newest.info.instance_id}; "
                "restore that cluster, or move its backups away if it was replaced on purpose"
            )
        if store.bookies:
            return True
        async with aclosing(driver.ledgers.ranges()) as ranges:
            has_ledgers = await anext(ranges, None) is not None
        if newest and not has_ledgers:
            raise BackupError(f"the store has neither bookies nor ledgers; if it lost them, restore it from {path}")
        return has_ledgers

    def _went_back(self, store: _Store) -> bool:
        newest, published = self._directory.newest, self._directory.published
        if newest is None or (published is not None and store.number >= published):
            return False
        return store.number < newest.entry.number

    async def _doubt(self, driver: MetadataDriver, store: _Store, number: int, info: BackupInfo) -> str:
        """Return the reason why the new backup with this number is suspect, or an empty string."""
        previous, trusted = self._directory.newest, self._directory.trusted
        if store.suspended:
            return "garbage collection is suspended after a restore"
        if trusted and number - trusted.entry.number <= CONFIRMATIONS and (loss := _large_loss(trusted.info, info)):
            return loss
        if previous and previous.entry.protected:
            return "the store has gone back to an earlier state"
        if previous and previous.entry.suspect and not any([(await driver.discovery.list(m)).value for m in Mode]):
            return "no bookie is running that could check the store"
        return ""


def _large_loss(before: BackupInfo, now: BackupInfo) -> str:
    for kind, old, new in (
        ("ledgers", before.ledgers, now.ledgers),
        ("streams", before.streams, now.streams),
        ("bookies", before.bookies, now.bookies),
    ):
        if 2 * new < old and (new == 0 or old - new >= SMALL_LOSS):
            return f"the number of {kind} has fallen from {old:,} to {new:,}"
    return ""
