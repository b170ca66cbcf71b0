"""`Admin.cluster`: identifies, creates, upgrades and tests a cluster."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AsyncExitStack, aclosing
from dataclasses import dataclass

from ..client.arguments import wrong_type
from ..errors import AlreadyExistsError, ConfigurationError, StoreTimeout, UnsafeOperationError
from ..metadata.api import Mode
from ..metadata.cluster_state.bookie_records import cluster_directory
from ..metadata.cluster_state.format_level import FORMAT_LEVEL, create_cluster, raise_format_level
from ..metadata.members import HasNodes
from ..types import BookieId
from .context import Operations, check_range, operation

TEST_ENTRY = bytes(range(100))


@dataclass(frozen=True, slots=True)
class ClusterIdentity:
    """Identifies the cluster in a metadata store. Formatting the store changes the instance id."""

    uri: str
    exists: bool
    """Whether the store holds a cluster."""
    instance_id: str | None

    def __str__(self) -> str:
        return f"the cluster at {self.uri} (instance id {self.instance_id})"


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """A summary of the cluster that costs only a few metadata reads."""

    auditor: BookieId | None
    under_replicated: bool
    """Whether any ledger is marked for repair."""
    repair_paused: bool
    bookies: int
    """The number of bookies that have a cookie. The next fields count bookies by state."""
    writable: int
    read_only: int
    down: int


class Cluster(Operations):
    """Identifies, creates, upgrades and tests the cluster."""

    @operation
    async def identity(self) -> ClusterIdentity:
        """Return the store's URI, whether it holds a cluster, and that cluster's instance id."""
        exists = await self._driver.admin.exists()
        return ClusterIdentity(self._context.uri, exists, await self._driver.admin.instance_id() if exists else None)

    async def is_available(self) -> bool:
        """Return whether the metadata store responds."""
        try:
            async with self._context.store_timeout():
                return await self._driver.is_available()
        except StoreTimeout:
            return False

    @operation
    async def status(self) -> ClusterStatus:
        """Return the auditor, the state of repair, and the number of bookies in each state."""
        discovery, repairs = self._driver.discovery, self._driver.underreplication
        known = (await discovery.list_all()).value
        writable, read_only = (await discovery.list(Mode.WRITABLE)).value, (await discovery.list(Mode.READ_ONLY)).value
        async with aclosing(repairs.list()) as marks:
            marked = await anext(marks, None) is not None
        auditor, paused = await self._driver.auditor.current(), not await repairs.is_enabled()
        down = known - writable - read_only
        return ClusterStatus(auditor, marked, paused, len(known), len(writable), len(read_only), len(down))

    @operation
    async def create(self) -> ClusterIdentity:
        """Create a cluster in an empty store; connect with `metadata_only`. Raises `AlreadyExistsError`."""
        created, found = await create_cluster(self._driver), await self.identity()
        if not created:
            raise AlreadyExistsError(
                f"there is a cluster at {found.uri} already (instance id {found.instance_id}); nothing was changed"
            )
        return found

    @operation
    async def upgrade(self, *, namespaces: Sequence[str] = ()) -> tuple[str, ...]:
        """Switch the running cluster to this release's formats for good, and return the namespaces that were converted.

        Brokers, jobs and tools up to release 0.6.0 can then fail when they use topics or groups. `namespaces` adds
        those that a search of the store does not find, by path or address. Run it again after an interruption.

        Raises `OldBrokerError`, and changes nothing, while a broker of such a release is registered, and
        `UnsafeOperationError` while such a node with a join file is running.
        """
        from ..namespace.opening import open_namespace
        from ..streams.namespaces.discovery import find_namespaces
        from ..topics.upgrade import check_upgrade, upgrade_namespace

        if not isinstance(namespaces, list | tuple) or not all(isinstance(each, str) for each in namespaces):
            wrong_type("namespaces", "a list of paths or addresses", namespaces)
        client, tree, opened = self._context.client, self._driver.tree, []
        async with AsyncExitStack() as stack:
            for where in sorted({*await find_namespaces(tree), *namespaces}):
                try:
                    opened.append(await stack.enter_async_context(open_namespace(where, client=client)))
                except ConfigurationError:  # it belongs to another cluster
                    if where in namespaces:
                        raise
            for namespace in opened:
                await check_upgrade(namespace)
            await self._exclude_old_nodes()
            await raise_format_level(tree, await cluster_directory(self._driver))
            return tuple([each.path for each in opened if await upgrade_namespace(each)])

    async def _exclude_old_nodes(self) -> None:
        """In a cluster with join files, raise `UnsafeOperationError` while a node of release 0.6.0 or earlier runs.

        Otherwise keep nodes of release 0.5.0 from starting, because they would admit revoked profiles.
        """
        if not isinstance(self._driver, HasNodes):
            return
        levels = await self._driver.running_nodes()
        machines = sorted(name for name, level in levels.items() if level < FORMAT_LEVEL)
        if machines:
            raise UnsafeOperationError(
                f"release 0.6.0 or earlier still runs on {', '.join(machines)}: upgrade every node first. "
                "Nothing was changed"
            )
        await self._driver.exclude_older_nodes()

    @operation
    async def test(
        self, *, ensemble_size: int = 3, write_quorum: int = 2, ack_quorum: int = 2, entries: int = 1000
    ) -> int:
        """Write, verify and delete a ledger, and return its id. Raises `BookKeeperError` if a step fails."""
        from .sanity import try_ledger

        check_range("the number of entries", entries, 1)
        writer = await self._context.client.create_ledger(
            ensemble_size=ensemble_size,
            write_quorum=write_quorum,
            ack_quorum=ack_quorum,
            custom_metadata={"Bookie": b"simpletest"},
        )
        await try_ledger(self._context.client, writer, [TEST_ENTRY] * entries)
        return writer.id
