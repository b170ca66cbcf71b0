"""Keeps a machine's copy of the list of profiles, and passes its revocations to the node's servers.

The copy, `DIR/profiles.json`, is outside etcd's data, and is merged into the store whenever that lacks part of it. The
servers' file exists only once this run of the node has read the store, so a machine that was down admits no profile
that was revoked meanwhile.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import aclosing, suppress
from pathlib import Path
from typing import NoReturn

from ..errors import BookKeeperError, text_of
from ..metadata.api import MetadataDriver
from ..metadata.cluster_state.bookie_records import cluster_directory
from ..metadata.cluster_state.profile_list import FORMAT, ProfileList, StoredProfiles
from ..security.access import REVOKED, REVOKED_FILE, Revoked
from ..security.secret_files import update_secret
from .certificates import Connect

log = logging.getLogger(__name__)

RETRY_SECONDS = 2.0

RECONNECT_SECONDS = 30.0
"""The life of one connection. A new one finds a recovered cluster, and does not depend on a watch."""


class Revocations:
    """Follows the cluster's list for the node in `directory`. The constructor raises `OSError`."""

    def __init__(self, directory: Path, certificates: Path) -> None:
        self._copy = directory / "profiles.json"
        self._applied = certificates / REVOKED_FILE
        self._withdrawn = self._applied.with_suffix(".old")
        self._withdraw()
        self._known = ProfileList()
        self._problem = ""
        with suppress(FileNotFoundError):
            self._known = FORMAT.decode_or_none(self._copy.read_bytes(), warn_about=str(self._copy)) or self._known

    async def keep(self, machine: str, connect: Connect) -> NoReturn:
        try:
            while True:
                try:
                    async with connect() as driver:
                        with suppress(TimeoutError):
                            async with asyncio.timeout(RECONNECT_SECONDS):
                                await self._follow(machine, driver)
                except (BookKeeperError, OSError) as error:
                    if self._problem != text_of(error):
                        self._problem = text_of(error)
                        log.warning("cannot update the revoked profiles, and will keep trying: %s", self._problem)
                    await asyncio.sleep(RETRY_SECONDS)
        finally:
            with suppress(OSError):
                self._withdraw()

    async def _follow(self, machine: str, driver: MetadataDriver) -> None:
        stored = StoredProfiles(driver.tree, await cluster_directory(driver))
        async with aclosing(driver.tree.watch(stored.path)) as changes:
            async for _ in changes:
                self._known = self._known.merged(await stored.read())
                try:
                    await asyncio.to_thread(self._save, self._known)  # first, because a full etcd refuses writes
                finally:
                    await stored.merge(self._known)
                if self._known:
                    await stored.confirm(machine, self._known)
                self._problem = ""

    def _withdraw(self) -> None:
        """Make the servers refuse all profiles. The file is kept, because a full disk has no room for a new one."""
        with suppress(FileNotFoundError):
            self._applied.replace(self._withdrawn)

    def _save(self, known: ProfileList) -> None:
        data = REVOKED.encode(Revoked(known.revoked))
        try:
            if self._withdrawn.exists() and self._withdrawn.read_bytes() == data:
                self._withdrawn.replace(self._applied)
            update_secret(self._applied, data)
        except OSError:
            self._withdraw()  # rather than admit a revoked profile
            raise
        if known:
            update_secret(self._copy, FORMAT.encode(known))
