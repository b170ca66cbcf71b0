"""The archives in which a namespace's offloaded files may be opened or deleted (spec streams §18.3).

A profile with the role `write` can store any address in an offload index, and servers open it with their own
permissions. That role cannot change the list (`catalog.archives`), and no receipt restores it.

A namespace of an earlier release has no list, and then no address is refused. The first broker, console or round
of maintenance creates the list from the archives that are in use.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

from ...errors import NotFoundError
from ...metadata.stores.records.store import RoleRefused
from ...metadata.tree import RecordTree
from ..catalog import layout
from ..catalog.archives import change_archives, read_archives
from ..catalog.offloads import listed_addresses
from .errors import ArchiveError
from .layout import archive_of, folder_of
from .location import Location, LocationError


class AllowedArchives:
    """Reads and changes one namespace's list. Nothing is cached."""

    def __init__(self, tree: RecordTree, namespace: str) -> None:
        self._tree = tree
        self._namespace = namespace

    async def stored(self) -> list[str] | None:
        """Return the addresses, or None if the namespace has no list yet."""
        return await read_archives(self._tree, self._namespace)

    async def in_effect(self) -> list[str]:
        """Return the addresses, or those that the list will start with."""
        addresses = await self.stored()
        return await self._in_use() if addresses is None else addresses

    async def refused(self, addresses: Iterable[str]) -> list[str]:
        """Return those of these files or directories that lie in no allowed archive."""
        if (stored := await self.stored()) is None:
            return []
        archives = [Location.parse(each) for each in stored]
        return [each for each in addresses if not _lies_in(archives, each)]

    async def check(self, *files: str) -> None:
        """Raise `ArchiveError` unless these files may be opened and deleted."""
        for file in await self.refused(files):
            raise ArchiveError(
                f"{file} is in no archive that an administrator has allowed. If you trust it, run "
                f"`{self.command_to_add(archive_address(file))}`"
            )

    def command_to_add(self, archive: str) -> str:
        return shlex.join(["bookkeeper", "stream", "archives", "--add", archive, "--namespace", self._namespace])

    async def start_list(self) -> None:
        """Store the list unless it exists, or the client's role may not."""
        if await self._tree.get(layout.ARCHIVES.below(self._namespace)) is None:
            with suppress(RoleRefused):
                await self._change(lambda addresses: addresses)

    async def add(self, address: str) -> None:
        """Allow an archive. Raises `LocationError`, and `RoleRefused` unless the client is an administrator."""
        archive = str(checked_archive(address))
        await self._change(lambda addresses: sorted({*addresses, archive}))

    async def remove(self, address: str) -> None:
        """Raises `NotFoundError` unless the archive is listed, and the errors of `add`."""
        spellings = {address, str(Location.parse(address))}
        if spellings.isdisjoint(await self.in_effect()):
            raise NotFoundError(f"{address} is not an archive of {self._namespace}; see `bookkeeper stream archives`")
        await self._change(lambda addresses: [each for each in addresses if each not in spellings])

    async def _change(self, change: Callable[[list[str]], list[str]]) -> None:
        async def changed(stored: list[str] | None) -> list[str]:
            return change(await self._in_use() if stored is None else stored)

        await change_archives(self._tree, self._namespace, changed)

    async def _in_use(self) -> list[str]:
        found = set()
        async for address in listed_addresses(self._tree, self._namespace):
            with suppress(LocationError):
                if (archive := archive_of(Location.parse(address))) is not None:
                    found.add(str(archive))
        return sorted(found)


def checked_archive(address: str) -> Location:
    """Parse the address of a new archive. Raises `LocationError`."""
    archive = Location.parse(address)
    if archive.has_credentials:
        raise LocationError(
            f"the address of {archive.name} contains credentials, which every reader of the metadata would see: "
            "remove them, and use the store's default credentials or Spark's settings"
        )
    return archive


def archive_address(file: str) -> str:
    """Return the address that an administrator must allow for a file."""
    with suppress(LocationError):
        location = Location.parse(file)
        return str(archive_of(location) or folder_of(location))
    return file


def _lies_in(archives: Sequence[Location], address: str) -> bool:
    try:
        location = Location.parse(address)
    except LocationError:
        return False
    return any(archive.contains(location) for archive in archives)
