"""Tells the `doctor` diagnostic command which of a bookie's disks are filling up, and what occupies them.

The wire protocol reports only the ledger disks' combined size and free space. While a disk is almost full, the bookie
therefore keeps the metadata record `<RestoreStore.directory>/<instance id>/disks-<bookie id>`: a JSON object with
`"v": 1`, `"time_ms"` and `"disks"`, a list of `DiskReport`. A bookie that cannot start for lack of a disk keeps the
same record, with `"waiting"`: for each failed directory, the reason why it is not substituted.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections import Counter
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from typing import Any

from ...errors import MetadataError
from ...metadata.api import MetadataDriver
from ...metadata.restores import cluster_directory
from ...runtime import Files, Runtime
from ...types import BookieId
from ..file_names import JOURNAL_RESERVE, JOURNAL_SUFFIX, RESERVED_SPACE, current, log_ids
from .copying import size_of
from .disks import DiskMonitor, lacks_inodes
from .old_files import is_old

log = logging.getLogger(__name__)

PREFIX = "disks-"
FORMAT = 1
REFRESH_SECONDS = 60.0
STALE_MS = 30 * 60_000
"""The age in milliseconds at which a bookie's disk usage report in the metadata store is ignored as a leftover, for
example from before a switch to a Java bookie."""

ENTRY_LOGS, JOURNALS, INDEXES, RESERVED, OTHER = "entry logs", "journals", "indexes", "reserved", "other files"
OLD_FILES = "files from before a disk failure"


@dataclass(slots=True)
class DiskReport:
    """The space and contents of one of a bookie's file systems. Sizes are in bytes."""

    total: int
    free: int
    full: bool = False
    kinds: list[str] = field(default_factory=list)
    """The kinds of directory on this file system: "ledger", "index" or "journal"."""
    paths: list[str] = field(default_factory=list)
    contents: dict[str, int] = field(default_factory=dict)


async def read_reports(
    driver: MetadataDriver, bookies: Collection[BookieId], now_ms: int
) -> dict[BookieId, list[DiskReport]]:
    """Read the disk usage reports that these bookies published in the last `STALE_MS`. Raises `MetadataError`."""
    reports = {}
    for bookie, values in (await _records(driver, bookies, now_ms)).items():
        with suppress(KeyError, TypeError):
            if values["disks"]:
                reports[bookie] = [DiskReport(**disk) for disk in values["disks"]]
    return reports


async def read_waiting(
    driver: MetadataDriver, bookies: Collection[BookieId], now_ms: int
) -> dict[BookieId, dict[str, str]]:
    """Read which of these bookies wait for a failed directory, and why. Raises `MetadataError`."""
    found = await _records(driver, bookies, now_ms)
    return {bookie: values["waiting"] for bookie, values in found.items() if isinstance(values.get("waiting"), dict)}


async def _records(driver: MetadataDriver, bookies: Collection[BookieId], now_ms: int) -> dict[BookieId, Any]:
    directory = await cluster_directory(driver)
    listing = await driver.tree.children(directory)
    names = frozenset(listing.names if listing else ())
    found = {}
    for bookie in sorted(bookies):
        if f"{PREFIX}{bookie}" in names and (record := await driver.tree.get(f"{directory}/{PREFIX}{bookie}")):
            with suppress(ValueError, KeyError, TypeError):
                values = json.loads(record.data)
                if values["v"] == FORMAT and now_ms - values["time_ms"] < STALE_MS:
                    found[bookie] = values
    return found


async def publish_waiting(driver: MetadataDriver, bookie_id: BookieId, reasons: Mapping[str, str], now_ms: int) -> None:
    """Publish why a starting bookie waits for each failed directory. `publish_reports` withdraws that. Raises
    `MetadataError`."""
    await _store(driver, bookie_id, {"disks": [], "waiting": dict(reasons)}, now_ms)


async def publish_reports(runtime: Runtime, driver: MetadataDriver, bookie_id: BookieId, disks: DiskMonitor) -> None:
    """Keep the metadata store's report of this bookie's full and almost full disks up to date, until cancelled."""
    checked = asyncio.Event()
    disks.add_listener(lambda _: checked.set())
    worker = runtime.workers("disk-report")
    published, refresh_at = None, 0.0
    try:
        while True:
            await checked.wait()
            checked.clear()
            reports = _filling_disks(disks)
            state = [(report.paths, report.full, 100 * report.free // max(1, report.total)) for report in reports]
            if state == published and not (reports and runtime.now() >= refresh_at):
                continue
            try:
                for report in reports:
                    report.contents = await worker.submit(_contents, runtime.files, report)
                values = {"disks": [asdict(report) for report in reports]}
                await _store(driver, bookie_id, values if reports else {}, runtime.wall_ms())
                published, refresh_at = state, runtime.now() + REFRESH_SECONDS
            except (MetadataError, OSError) as error:
                log.debug("cannot publish the disk report, will retry: %s", error)
    finally:
        await worker.close()


def _filling_disks(disks: DiskMonitor) -> list[DiskReport]:
    by_device: dict[int, DiskReport] = {}
    filling = set()
    for watch in disks.watches:
        for root, usage in watch.usage.items():
            report = by_device.setdefault(usage.device, DiskReport(usage.total, usage.usable))
            report.kinds = sorted({*report.kinds, watch.kind})
            report.paths = sorted({*report.paths, root})
            report.full |= root in watch.filled and not lacks_inodes(usage, 2)  # `health` reports that
            if report.full or disks.ledgers.limits.is_almost_full(usage):
                filling.add(usage.device)
    return [report for device, report in by_device.items() if device in filling]


def _contents(files: Files, report: DiskReport) -> dict[str, int]:
    sizes: Counter[str] = Counter()
    in_use = {root.rstrip("/") for root in report.paths}
    for root in sorted(in_use):
        for name in files.listdir(current(root)):
            path = f"{current(root)}/{name}"
            sizes[INDEXES if files.is_dir(path) else _category(name)] += size_of(files, path)
        old = {f"{root}/{name}" for name in files.listdir(root) if is_old(name)} - in_use
        sizes[OLD_FILES] += sum(size_of(files, path) for path in sorted(old))
    sizes[OTHER] += report.total - report.free - sizes.total()
    return {kind: size for kind, size in sizes.most_common() if size > 0}


def _category(name: str) -> str:
    if name in (RESERVED_SPACE, JOURNAL_RESERVE):
        return RESERVED
    if name.endswith(JOURNAL_SUFFIX):
        return JOURNALS
    return ENTRY_LOGS if log_ids(name) else OTHER


async def _store(driver: MetadataDriver, bookie_id: BookieId, values: Mapping[str, object], now_ms: int) -> None:
    """Write the bookie's record, or delete it if there are no `values`."""
    directory = await cluster_directory(driver)
    path = f"{directory}/{PREFIX}{bookie_id}"
    record = await driver.tree.get(path, fresh=True)
    data = json.dumps({"v": FORMAT, "time_ms": now_ms, **values}).encode()
    if record is not None and values:
        await driver.tree.write(path, data, record.version)
    elif record is not None:
        await driver.tree.delete(path, record.version)
    elif values:
        await driver.tree.make(directory)
        await driver.tree.create(path, data)
