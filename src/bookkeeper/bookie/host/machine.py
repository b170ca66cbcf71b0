"""Publishes what a bookie shares with the others on its machine: the machine's id, and file systems."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from contextlib import suppress

from ...errors import MetadataError
from ...metadata.cluster_state.bookie_records import BookieRecords
from ...runtime import Files
from ...runtime.waiting.backoff import Backoff, Pauses
from ...types import BookieId

log = logging.getLogger(__name__)

RETRY = Backoff(first=1.0, longest=60.0)


def file_systems(files: Files, roots: Iterable[str]) -> dict[int, int]:
    """Return the size of each file system that holds one of these directories, by device. Skips failed ones."""
    sizes = {}
    for root in roots:
        with suppress(OSError):
            usage = files.disk_usage(root)
            sizes[usage.device] = usage.total
    return sizes


async def keep_machine_recorded(
    records: BookieRecords, bookie: BookieId, machine: str | None, due: asyncio.Event
) -> None:
    """Store the bookie's machine id for the time when it is down, or remove a former one. Runs until cancelled.

    Set `due` after each registration, because that may follow a restore of the store, and backups omit the record.
    """
    pauses = Pauses(RETRY)
    while True:
        due.clear()
        try:
            await records.publish_machine(bookie, machine)
        except MetadataError as error:
            log.info("cannot record the machine of this bookie, will retry: %s", error)
            await asyncio.sleep(pauses.next())
        else:
            pauses.reset()
            await due.wait()
