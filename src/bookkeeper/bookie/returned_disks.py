"""Connects a bookie to the salvage of its old files, and takes a returned disk back (spec bookie-server §1.14)."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

from ..config import ServerConfiguration
from ..errors import ConfigurationError, CorruptStorageError, InvalidCookieError
from ..metadata.api import MetadataDriver
from ..runtime import Runtime
from ..types import BookieId
from .disk_failures import RESTART_WINDOW_SECONDS
from .file_names import current
from .host.directories import Directories
from .host.failures import DirectoryError
from .host.old_files import is_old
from .host.substitutes import Substitutes, cookie_in
from .offline.relocation import restore_disk
from .parts import Parts
from .repair.former_disks import FormerDisk, Owner
from .repair.salvage import Rules

log = logging.getLogger(__name__)

MAX_TAKE_BACKS = 3
"""The most attempts per hour. Each is a restart, and each disk that fails again costs another refill."""


class TakeBacks:
    """Carries the request to take a disk back across a restart in the same process."""

    def __init__(self, runtime: Runtime, config: ServerConfiguration) -> None:
        self._runtime, self._config = runtime, config
        self._times: deque[float] = deque(maxlen=MAX_TAKE_BACKS)
        self._root: str | None = None

    def request(self, root: str) -> bool:
        """Ask the successor to take the substituted directory `root` back. Returns False if it may not."""
        now = self._runtime.now()
        recent = sum(now - time < RESTART_WINDOW_SECONDS for time in self._times)
        if recent >= MAX_TAKE_BACKS or self._config.diskFailurePolicy != "continue":
            return False
        self._times.append(now)
        self._root = root
        return True

    async def complete(self, driver: MetadataDriver, bookie_id: BookieId) -> None:
        """At startup, move the substitute to its disk. If that fails, the cookies say which of the two is in use."""
        root, self._root = self._root, None
        if root is None:
            return
        try:
            await restore_disk(self._runtime, self._config, driver, bookie_id, root, lambda _: None)
            log.warning("%s is in use again", root)
        except (OSError, ConfigurationError, CorruptStorageError, InvalidCookieError) as error:
            log.warning("cannot take %s back, will retry: %s", root, error)


class ReturnedDisks:
    """The directories of a bookie that are substituted or have old files. `config` names the directories in use.

    Create this before the first health report, so that nobody gives up the entries in those files. Blocks.
    """

    def __init__(self, runtime: Runtime, config: ServerConfiguration, parts: Parts, substitutes: Substitutes) -> None:
        self._config, self._parts, self._substitutes = config, parts, substitutes
        files, directories = runtime.files, Directories.of(config)
        if (cookie := cookie_in(files, current(first := directories.ledger[0]))) is None:
            raise DirectoryError([first], f"cannot read the cookie in {first}")
        owner = Owner(parts.driver, parts.storage, cookie, substitutes, directories.all, parts.generations.settled)
        with_old_files = [root for root in directories.data if any(map(is_old, files.listdir(root)))]
        self._disks: dict[str, FormerDisk] = {}
        for root in (*substitutes, *with_old_files):
            rules = Rules(partial(self._may_write, root), parts.store_guard.allows_deletion)
            self._disks[root] = FormerDisk(runtime, owner, root, runtime.workers("former-disk"), rules)

    @property
    def old_files(self) -> dict[str, list[str]]:
        return {root: disk.unread for root, disk in self._disks.items() if disk.unread}

    def start(self, unrestored: Callable[[], Sequence[int]], restart_on: Callable[[str], None]) -> None:
        for disk in self._disks.values():
            self._parts.scope.spawn(disk.run(unrestored, restart_on), name="former disk")

    async def _may_write(self, root: str) -> bool:
        """Salvage frees what it writes, so a full disk stops it only while the entries would go to another disk. That
        one is measured each time, because salvage can fill it between two periodic checks."""
        state, disks = self._parts.state, self._parts.disks
        if (substitute := self._substitutes.get(root)) is None:
            return not (state.read_only and (state.manual or self._config.forceReadOnlyBookie))
        await disks.check()
        return not state.read_only and substitute not in (*disks.ledgers.almost_full, *disks.ledgers.filled)
