"""Tells the `doctor` diagnostic command which of a bookie's disks are filling up, and what occupies them.

The wire protocol reports only the ledger disks' combined size and free space. While a disk is almost full, the bookie
therefore publishes a `DiskReport` for it in the metadata store.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter

from ...errors import MetadataError
from ...metadata.api import MetadataDriver
from ...metadata.cluster_state.bookie_records import BookieRecords, DiskReport
from ...runtime import Files, Runtime
from ...types import BookieId
from ..file_names import JOURNAL_RESERVE, JOURNAL_SUFFIX, RESERVED_SPACE, current, log_ids
from .copying import size_of
from .disks import DiskMonitor, lacks_inodes
from .old_files import is_old

log = logging.getLogger(__name__)

REFRESH_SECONDS = 60.0

ENTRY_LOGS, JOURNALS, INDEXES, RESERVED, OTHER = "entry logs", "journals", "indexes", "reserved", "other files"
OLD_FILES = "files from before a disk failure"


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
                await BookieRecords(driver).publish_disks(bookie_id, reports, runtime.wall_ms())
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
