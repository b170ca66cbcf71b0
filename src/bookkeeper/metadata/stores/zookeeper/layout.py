"""Reads the LAYOUT znode, and selects the cluster's ledger manager from it (spec metadata §4.3).

The stored layout decides, and a manager named in the URI must match it. If there is none, the first client writes it,
even a reader. The result is cached until the cluster may have been restored.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass

from ....errors import ConfigurationError, LayoutExists, LayoutMismatch, NotInitialized, Unsupported
from ...api import LedgerLayout
from ...formats import layout as names
from ...formats.layout import encode_layout, parse_layout
from . import paths
from .session.client import NodeExists, NoNode, ZooKeeper
from .settings import ZooKeeperSettings

MANAGER_VERSION = 1


@dataclass(frozen=True, slots=True)
class Manager:
    """A ledger manager: the scheme by which ledger ids are allocated and mapped to znodes."""

    type: str
    """The name in URIs and in version 1 layouts."""
    factory_class: str
    scheme: paths.PathScheme
    long_ids: bool
    """Whether ids continue above 31 bits."""
    id_prefix: str
    """The prefix of the sequential znodes that allocate ids, relative to the root."""

    @property
    def layout(self) -> LedgerLayout:
        return LedgerLayout(self.factory_class, MANAGER_VERSION)


HIERARCHICAL = Manager("hierarchical", names.HIERARCHICAL, paths.MIXED, True, "idgen/ID-")
MANAGERS = (
    HIERARCHICAL,
    Manager("longhierarchical", names.LONG_HIERARCHICAL, paths.LONG, True, "idgen/ID-"),
    Manager("flat", names.FLAT, paths.FLAT, False, "ID-"),
    Manager("legacyhierarchical", names.LEGACY_HIERARCHICAL, paths.LEGACY, False, "idgen/ID-"),
)

_OLD_TYPES = ("flat", "hierarchical")
"""Types a version 1 layout may name."""


def manager_of_type(kind: str) -> Manager:
    """Return the ledger manager with this name, as used in URIs. Raises `ConfigurationError`."""
    for manager in MANAGERS:
        if manager.type == kind:
            return manager
    raise ConfigurationError(f"ledger manager {kind!r} is not supported; use flat, hierarchical or longhierarchical")


def manager_of_layout(layout: LedgerLayout, shaded_prefix: str | None = None) -> Manager:
    """Return the ledger manager that a LAYOUT names. Raises `Unsupported`, or `LayoutMismatch` for another version."""
    name = layout.factory_class
    if layout.layout_version == 1:
        found = next((m for m in MANAGERS if m.type == name and name in _OLD_TYPES), None)
    else:
        name = name.removeprefix(shaded_prefix or "")
        found = next((m for m in MANAGERS if m.factory_class == name), None)
    if found is None:
        raise Unsupported(f"the cluster's LAYOUT names ledger manager {layout.factory_class!r}, which is not supported")
    if layout.manager_version != MANAGER_VERSION:
        raise LayoutMismatch(
            f"the cluster's LAYOUT has version {layout.manager_version} of {layout.factory_class}; "
            f"{MANAGER_VERSION} is supported"
        )
    return found


class ZooKeeperLayout:
    """Stores a cluster's LAYOUT (implements `LayoutStore`), and caches the ledger manager that it names."""

    def __init__(self, zk: ZooKeeper, named: str | None, settings: ZooKeeperSettings) -> None:
        self._zk = zk
        self._root = zk.root
        self._path = zk.root + "/LAYOUT"
        self._named = named
        self._settings = settings
        self._manager: Manager | None = None
        self._outdated = zk.instance_outdated

    @property
    def configured(self) -> Manager:
        """The ledger manager that the URI or the settings select for a new cluster."""
        kind = self._named or self._settings.ledger_manager_type
        return manager_of_type(kind) if kind else HIERARCHICAL

    def for_restore(self, source: LedgerLayout | None) -> Manager:
        """Choose the ledger manager for a restore: the configured one, or else that of the backed-up cluster."""
        if source is not None and not (self._named or self._settings.ledger_manager_type):
            with contextlib.suppress(Unsupported):  # another kind of store
                return manager_of_layout(source, self._settings.shaded_prefix)
        return self.configured

    async def read(self) -> LedgerLayout | None:
        try:
            data, _ = await self._zk.get(self._path)
        except NoNode:
            return None
        return parse_layout(data)

    async def create(self, layout: LedgerLayout) -> None:
        data = encode_layout(layout)
        try:
            await self._zk.create(self._path, data)
        except NodeExists as error:
            if error.after_unknown and await self._zk.has_data(self._path, data):
                return
            raise LayoutExists(f"{self._path} exists already") from None
        except NoNode:
            raise NotInitialized(f"there is no cluster at {self._root}") from None

    async def delete(self) -> None:
        try:
            await self._zk.delete(self._path)
        except NoNode as error:
            if not error.after_unknown:
                raise NotInitialized(f"there is no layout at {self._path}") from None
        self._manager = None

    async def open(self) -> Manager:
        """Return the cluster's ledger manager, and write the LAYOUT znode if there is none.

        Raises `NotInitialized`, `LayoutMismatch`, `Unsupported`, `CorruptMetadata`, `ConfigurationError`.
        """
        if self._manager is None or self._outdated.is_set():
            await self.ensure(self.configured)
        assert self._manager is not None
        return self._manager

    async def ledger_path(self, ledger_id: int) -> str:
        """Return the absolute path of a ledger's znode in this cluster's layout."""
        return f"{self._root}/{(await self.open()).scheme.path(ledger_id)}"

    async def ensure(self, first: Manager) -> None:
        """Load and check the cluster's ledger manager. If no LAYOUT is stored, write one that names `first`."""
        outdated = self._zk.instance_outdated
        layout = await self.read() or await self._create_first(first)
        self._manager, self._outdated = self._agreed(layout), outdated

    async def open_any(self) -> Manager:
        """Return the stored ledger manager even if it differs from the configured one, which is the fallback."""
        layout = await self.read()
        return self.configured if layout is None else manager_of_layout(layout, self._settings.shaded_prefix)

    async def replace(self, manager: Manager) -> None:
        """Replace the cluster's LAYOUT. Its ledgers must have been deleted."""
        with contextlib.suppress(NotInitialized):
            await self.delete()
        await self.create(manager.layout)
        self._manager = manager

    def forget(self) -> None:
        """Drop the cached ledger manager, after the cluster was deleted."""
        self._manager = None

    async def _create_first(self, manager: Manager) -> LedgerLayout:
        try:
            await self.create(manager.layout)
            return manager.layout
        except LayoutExists:
            layout = await self.read()
            if layout != manager.layout:
                raise LayoutMismatch(f"{self._path} was created with another layout: {layout}") from None
            return layout

    def _agreed(self, layout: LedgerLayout) -> Manager:
        found = manager_of_layout(layout, self._settings.shaded_prefix)
        wanted = self._named if layout.layout_version > 1 else self._settings.ledger_manager_type
        if wanted is not None and manager_of_type(wanted).factory_class != found.factory_class:
            raise LayoutMismatch(
                f"configured layout {manager_of_type(wanted).factory_class} does not match existing layout "
                f"{found.factory_class}"
            )
        return found
