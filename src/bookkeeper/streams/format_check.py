"""Refuses Kafka's features in a cluster that needs `bookkeeper metadata upgrade` (spec broker §2.7).

Brokers, topics, ACLs, users and profiles use only the current formats. Ledgers and plain streams work at any format
level, and so do bookies, which the upgrade may need.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ..errors import ConfigurationError
from ..metadata.cluster_state.format_level import FORMAT_LEVEL, NO_LEVEL, raise_format_level, read_format_level
from ..metadata.tree import RecordTree
from .catalog import layout
from .namespaces.discovery import find_namespaces

if TYPE_CHECKING:
    from ..client.client import BookKeeper

PROFILES = ".profiles"


class UpgradeNeededError(ConfigurationError):
    """The cluster's format level is below this release's."""


class FormatCheck:
    """Checks the format level for the namespace at `path` in `tree`, which may be another store than the cluster's."""

    def __init__(self, client: BookKeeper, tree: RecordTree, path: str) -> None:
        self._client = client
        self._tree = tree
        self._path = path
        self._has_passed = False

    async def require_current(self) -> None:
        """Raise `UpgradeNeededError` if the cluster needs the upgrade. Also raises `MetadataError`.

        A cluster without a level and with nothing to convert, such as one that Java has formatted, gets the current
        level. A level never falls, so once a call has passed, later ones do not read the store.
        """
        if self._has_passed:
            return
        cluster_store = self._client.context.driver  # has the level, even if the namespace is in another store
        directory = await cluster_store.cluster_directory()
        level = await checked_format_level(cluster_store.tree, directory, namespace=(self._tree, self._path))
        if level == NO_LEVEL:  # and there is nothing to convert, or that call would have raised
            # Store the level before the caller writes any records, or the next check would take them for old ones.
            await raise_format_level(cluster_store.tree, directory)
        self._has_passed = True


async def checked_format_level(
    tree: RecordTree, directory: str, *, namespace: tuple[RecordTree, str] | None = None
) -> int:
    """Return a cluster's format level, or raise `UpgradeNeededError` if it needs the upgrade. Changes nothing.

    The result is `FORMAT_LEVEL` or higher, with one exception: it is `NO_LEVEL` if the cluster has stored no level,
    and has no records that the upgrade would convert either.

    - `tree`, `directory`: the cluster's metadata store, and the cluster's directory in it.
    - `namespace`: the store and the path of a further namespace to check, which a search of `tree` may miss.
    """
    level = await read_format_level(tree, directory)
    if level == NO_LEVEL:
        namespaces = [(tree, path) for path in await find_namespaces(tree)]
        if namespace is not None:
            namespaces.append(namespace)
        has_records_to_convert = await _any_has_versioned_records(namespaces)
        if not has_records_to_convert:
            return NO_LEVEL
        # The records may be new: since the first read, a current client may have stored the level and then written
        # them. They are in an old format only if the level is still too low now.
        level = await read_format_level(tree, directory)
    if level < FORMAT_LEVEL:  # which includes `NO_LEVEL`
        raise UpgradeNeededError(
            "the cluster still has the formats of release 0.6.0 or earlier: run `bookkeeper metadata upgrade` first, "
            "once no program of those releases uses it. Nodes of release 0.7.0 keep serving during that step"
        )
    return level


async def _any_has_versioned_records(namespaces: list[tuple[RecordTree, str]]) -> bool:
    """Return whether a namespace has records whose format depends on the level: Kafka's metadata, or profiles.

    Each namespace is given as its store and its path.
    """
    for tree, path in namespaces:
        for directory in (layout.KAFKA.name, PROFILES):
            listing = await tree.children(f"{path}/{directory}", fresh=True)
            if listing is not None and listing.names:
                return True
    return False
