"""The rotating backups of a bookie that runs without a node.

Only a few machines need to take them, because each backup reads the whole store. A bookie that has begun continues
after a restart, so that its directory keeps protecting the last good backup.

The directory is inside one of the bookie's own, so it needs no lock. An open lock would prevent unmounting its disk.
"""

from __future__ import annotations

import asyncio
import logging

from ...config import ServerConfiguration
from ...errors import BookKeeperError, text_of
from ...metadata.api import MetadataDriver
from ...metadata.cluster_state.backup_status import read_statuses
from ...metadata.uri import configured_service_uri
from ...runtime import Runtime
from .directory import newest_backup_ms
from .keeper import BackupKeeper

log = logging.getLogger(__name__)

FOLDER = "metadata-backups"

MACHINES = 3
"""The number of machines with backups at which no further one starts. It equals the default number of copies."""

PAUSE_SHARES = (0.1, 0.3)
"""The range of the pause before each check, as shares of the interval. Bookies that start together take turns."""


async def back_up_unless_others_do(
    runtime: Runtime, config: ServerConfiguration, driver: MetadataDriver, ledger_root: str
) -> None:
    """Take rotating backups once this machine is needed for that, until cancelled."""
    directory = f"{ledger_root.rstrip('/')}/{FOLDER}"
    await _wait_until_needed(runtime, driver, directory, config.metadataBackupIntervalSec)
    log.info("keeping metadata backups in %s", directory)
    uri = configured_service_uri(config)
    await BackupKeeper(runtime, config, uri, directory, config.metadataBackupIntervalSec).run()


async def _wait_until_needed(runtime: Runtime, driver: MetadataDriver, directory: str, interval: float) -> None:
    """Return once this bookie is to take backups, and their directory exists."""
    random = runtime.random("backup standby")
    worker = runtime.workers("backup standby")
    try:
        while True:
            await asyncio.sleep(interval * random.uniform(*PAUSE_SHARES))
            try:
                has_begun = await worker.submit(newest_backup_ms, runtime.files, directory) is not None
                if has_begun or await _is_needed(runtime, driver):
                    await worker.submit(runtime.files.makedirs, directory)
                    return
            except (BookKeeperError, OSError) as error:
                log.warning("cannot begin metadata backups in %s, and will try again: %s", directory, text_of(error))
    finally:
        await worker.close()


async def _is_needed(runtime: Runtime, driver: MetadataDriver) -> bool:
    now_ms = runtime.wall_ms()
    statuses = (await read_statuses(driver)).values()
    hosts = {each.host for each in statuses if each.active(now_ms) and not each.error}
    return runtime.hostname() not in hosts and len(hosts) < MACHINES
