"""Salvages the old files in a directory of a stopped bookie, including the entries that a running one leaves."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from ...config import ServerConfiguration
from ...metadata.api import MetadataDriver
from ...runtime import Runtime
from ...types import BookieId
from ..host import dirty, old_files, substitutes
from ..host.directories import Directories
from ..host.labels import read_labels
from ..repair.former_disks import FormerDisk, Owner
from ..repair.salvage import Rules
from ..storage.engines import create_storage


class Salvaged(NamedTuple):
    folders: list[str]
    """The old files that were found."""
    remaining: list[str]
    """Those that still have entry logs."""
    entries: int | None = 0
    """None if the bookie must first start, to put its ledgers in limbo."""
    kept: Sequence[int] = ()
    """The ledgers of which only the old files have some entries."""
    cut_short: Sequence[int] = ()
    """The ledgers that were closed without some of the recovered entries."""


async def salvage(
    runtime: Runtime,
    config: ServerConfiguration,
    driver: MetadataDriver,
    bookie_id: BookieId,
    root: str,
    show: Callable[[str], None],
) -> Salvaged:
    """Store the missing entries that the old files in `root` have, and delete the logs that are then held in full."""
    files, stored = runtime.files, await substitutes.stored_cookie(driver, bookie_id)
    assert stored is not None, "the move has checked the cookie"
    in_use = substitutes.named_in(stored.value, config)
    config = substitutes.applied(config, in_use)
    directories = Directories.of(config)
    folders = old_files.old_folders(files, root, in_use, directories.all, stored.value)
    if not folders or dirty.FILES in dirty.may_be_lost(files, directories.ledger):
        return Salvaged(folders, folders, None if folders else 0)
    generation = min(label.generation if label else 0 for label in read_labels(files, directories).values())
    storage, thread = create_storage(runtime, config), runtime.workers("salvage")
    await storage.open()
    try:
        owner = Owner(driver, storage, stored.value, in_use, directories.all, generation)
        disk = FormerDisk(runtime, owner, root, thread, Rules(_always, _never, thorough=True))
        remaining, result = await disk.drain(delete=True, show=show), disk.salvage
        return Salvaged(folders, remaining, result.entries, sorted(result.kept_ledgers), sorted(result.cut_short))
    finally:
        await thread.close()
        await storage.close()


async def _always() -> bool:
    return True


async def _never() -> bool:
    """Only a running bookie can tell that the metadata store was not rolled back."""
    return False
