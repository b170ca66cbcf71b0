"""The status that each machine publishes about its rotating metadata backups, for `doctor` and the metrics.

    <cluster directory>/backups/<series>    a JSON object with `"v": 1` and the fields of `BackupStatus`
    <cluster directory>/backup-request      the time in milliseconds at which a change last needed a backup at once

The records are not part of a backup. So a machine that finds its own record missing or outdated knows that the store
was restored.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from ...errors import NoSuchRecord
from ...record_format import RecordFormat
from ..api import MetadataDriver
from .bookie_records import cluster_directory

RETIRED_SECONDS = 7 * 86400
"""How long an overdue machine may be silent before it counts as retired, and its record is ignored."""


@dataclass(frozen=True, slots=True)
class BackupStatus:
    """One machine's report. Times are by its own clock, so one far in the future counts as old."""

    host: str
    directory: str
    number: int
    """The number of the latest backup that was started."""
    backup_ms: int | None
    """The start of the newest backup of this cluster in the directory, or None if there is none."""
    report_ms: int
    max_age_seconds: int
    """The age at which the newest backup is overdue."""
    error: str = ""
    """The reason why the latest attempt failed."""

    def age(self, now_ms: int) -> float | None:
        return None if self.backup_ms is None else abs(now_ms - self.backup_ms) / 1000

    def overdue(self, now_ms: int) -> bool:
        return (age := self.age(now_ms)) is None or age > self.max_age_seconds

    def active(self, now_ms: int) -> bool:
        return abs(now_ms - self.report_ms) / 1000 <= self.max_age_seconds

    def retired(self, now_ms: int) -> bool:
        return abs(now_ms - self.report_ms) / 1000 > self.max_age_seconds + RETIRED_SECONDS


@dataclass(frozen=True, slots=True)
class BackupSummary:
    """The state of a cluster's rotating backups. The defaults describe a cluster that keeps none."""

    newest: BackupStatus | None = None
    """The machine that has the newest backup."""
    age_seconds: float | None = None
    overdue: bool = False
    """Whether there are backups, but none is recent."""
    failing: tuple[BackupStatus, ...] = ()
    """The running machines that have no recent backup because their attempts fail."""


_FORMAT = RecordFormat(BackupStatus, "backup status")


def summarize(statuses: Sequence[BackupStatus], now_ms: int) -> BackupSummary:
    failing = tuple(each for each in statuses if each.error and each.active(now_ms) and each.overdue(now_ms))
    holders = [each for each in statuses if each.backup_ms is not None and not each.retired(now_ms)]
    if not holders:
        return BackupSummary(failing=failing)
    newest = min(holders, key=lambda each: each.age(now_ms) or 0)
    return BackupSummary(newest, newest.age(now_ms), all(each.overdue(now_ms) for each in holders), failing)


async def read_backup_summary(driver: MetadataDriver, now_ms: int) -> BackupSummary:
    """Read the state of the cluster's rotating backups. Raises `MetadataError`."""
    return summarize([*(await read_statuses(driver)).values()], now_ms)


async def read_statuses(driver: MetadataDriver) -> dict[str, BackupStatus]:
    """Read the current status of every series of backups, except unreadable ones. Raises `MetadataError`."""
    directory = await _directory(driver)
    if (listing := await driver.tree.children(directory)) is None or not listing.names:
        return {}
    nodes = await driver.tree.get_fresh([f"{directory}/{name}" for name in listing.names])
    decoded = (_FORMAT.decode_or_none(node.data) if node else None for node in nodes)
    return {name: status for name, status in zip(listing.names, decoded, strict=True) if status}


async def publish_status(driver: MetadataDriver, series: str, status: BackupStatus) -> None:
    """Store the status of a series. Raises `MetadataError`."""
    if await driver.tree.get(path := f"{await _directory(driver)}/{series}") is None:
        await driver.tree.make(path)
    await driver.tree.write(path, _FORMAT.encode(status))


async def remove_status(driver: MetadataDriver, series: str) -> None:
    """Delete the status of a retired machine's series, if it exists. Raises `MetadataError`."""
    with suppress(NoSuchRecord):
        await driver.tree.delete(f"{await _directory(driver)}/{series}")


async def request_backup(driver: MetadataDriver, now_ms: int) -> None:
    """Ask every machine that takes rotating backups for one now. Raises `MetadataError`."""
    await driver.tree.make(path := await request_path(driver))
    await driver.tree.write(path, b"%d" % now_ms)


async def request_path(driver: MetadataDriver) -> str:
    return f"{await cluster_directory(driver)}/backup-request"


async def _directory(driver: MetadataDriver) -> str:
    return f"{await cluster_directory(driver)}/backups"
