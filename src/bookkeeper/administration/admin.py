"""`Admin`, the entry point for administering a cluster from Python.

    async with bookkeeper.connect_admin("zk://zk1:2181/ledgers") as admin:
        await admin.repair.pause()

docs/develop/administration.md is its manual. Together the operations need most of the package, and a process uses few
of them. So each group is imported on first use, and backups and the diagnosis import what they need when they run.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import cached_property
from types import TracebackType
from typing import TYPE_CHECKING, Self

from ..client.arguments import wrong_type
from ..client.client import BookKeeper, connect
from ..client.opening import Opening
from ..config import ServerConfiguration
from ..errors import MetadataStoreError, NotInitialized
from ..metadata import configured_service_uri, open_driver
from ..runtime import Runtime
from ..runtime.real import RealRuntime
from ..security.profiles import ProfilePath, settings_of
from .backup.operations import Backups
from .context import AdminContext
from .diagnosing import Diagnostics

if TYPE_CHECKING:
    from .bookies import Bookies
    from .cluster import Cluster
    from .ledgers import Ledgers
    from .losses import Losses
    from .low_level import LowLevel
    from .quotas import Quotas
    from .rebalancing import Rebalancing
    from .repair import Repairs
    from .tier import Tier


def connect_admin(
    uri: str | None = None,
    *,
    profile: ProfilePath | None = None,
    config: ServerConfiguration | None = None,
    metadata_only: bool = False,
    runtime: Runtime | None = None,
) -> Opening[Admin]:
    """Connect to a cluster as its administrator. Use `async with`, or await the result and call `close` later.

    - `uri`: the metadata service URI. Defaults to `config.metadataServiceUri`.
    - `profile`: a file from `bookkeeper profile create`, which supplies the URI and replaces `config`.
    - `config`: the bookies' settings, as from `ServerConfiguration.from_file("bk_server.conf")`. They supply
      autorecovery's credentials, the placement policy and the disk thresholds.
    - `metadata_only`: connect only to the metadata store, which need not hold a cluster, as before a restore. A missing
      SQLite file is created. Operations that contact bookies then raise `IllegalOpError`.
    - `runtime`: clock, network and disk. Tests pass a simulated one.

    Raises `ConfigurationError` for an invalid URI or setting, `MetadataUnavailableError` if the store is unreachable,
    and `NotFoundError` if it has no cluster.
    """
    settings = settings_of(ServerConfiguration, profile, config)
    if not isinstance(settings, ServerConfiguration):
        wrong_type("config", "a ServerConfiguration", settings)

    async def open_admin() -> Admin:
        address = uri if uri is not None else configured_service_uri(settings)
        return await (_open_store if metadata_only else _open_cluster)(address, settings, runtime or RealRuntime())

    return Opening(open_admin(), "connect_admin")


async def _open_cluster(uri: str, settings: ServerConfiguration, runtime: Runtime) -> Admin:
    try:
        client = await connect(uri, config=settings.system_client_settings(), runtime=runtime)
    except MetadataStoreError as error:
        if isinstance(error.__cause__, NotInitialized):
            raise error.__cause__ from None
        raise
    admin = Admin(client, config=settings)
    return await admin._own(client.close, admin._context.require_cluster)


async def _open_store(uri: str, settings: ServerConfiguration, runtime: Runtime) -> Admin:
    driver = open_driver(uri, runtime, settings)
    admin = admin_for(AdminContext(runtime, settings, uri, driver, settings.client_settings().metadataTimeoutSec))
    return await admin._own(driver.close, lambda: driver.open(create=True))


class Admin(Diagnostics, Backups):
    """Administers a cluster. Create one with `connect_admin`, or from a connected client.

    Operations return frozen dataclasses and print nothing. Long ones take a `progress` callback, and can be cancelled
    and run again. Those that destroy data are split into a plan and its application, which checks the plan again.

    Every operation raises `InvalidArgumentError` for an invalid argument, and `MetadataUnavailableError` if the
    metadata store does not respond for `metadataTimeoutSec`.
    """

    def __init__(self, client: BookKeeper, *, config: ServerConfiguration | None = None) -> None:
        """Use a connected client, which stays the caller's to close. `config` is as for `connect_admin`."""
        if not isinstance(client, BookKeeper):
            wrong_type("the client", "a connected BookKeeper", client)
        shared = client.context
        settings = config if config is not None else ServerConfiguration.from_mapping({})
        timeout = shared.config.metadataTimeoutSec
        self._bind(AdminContext(shared.runtime, settings, client.service_uri, shared.driver.unwrapped, timeout, client))

    def _bind(self, context: AdminContext) -> None:
        super().__init__(context)
        self._close: Callable[[], Awaitable[None]] | None = None

    async def _own(self, close: Callable[[], Awaitable[None]], prepare: Callable[[], Awaitable[None]]) -> Self:
        """Take over a connection that `close` closes, and finish opening it with `prepare`."""
        self._close = close
        try:
            async with self._context.store_timeout():
                await prepare()
        except BaseException:
            await close()
            raise
        return self

    @cached_property
    def bookies(self) -> Bookies:
        """Lists, assigns, drains and decommissions bookies."""
        from .bookies import Bookies

        return Bookies(self._context)

    @cached_property
    def repair(self) -> Repairs:
        """Controls autorecovery, and re-replicates a bookie's data manually."""
        from .repair import Repairs

        return Repairs(self._context)

    @cached_property
    def rebalancing(self) -> Rebalancing:
        """Evens out the disk usage of the bookies."""
        from .rebalancing import Rebalancing

        return Rebalancing(self._context)

    @cached_property
    def losses(self) -> Losses:
        """Finds ledgers that cannot be repaired, and accepts their data loss."""
        from .losses import Losses

        return Losses(self._context)

    @cached_property
    def ledgers(self) -> Ledgers:
        """Lists, diagnoses and deletes ledgers without their passwords."""
        from .ledgers import Ledgers

        return Ledgers(self._context)

    @cached_property
    def cluster(self) -> Cluster:
        """Identifies, creates and tests the cluster."""
        from .cluster import Cluster

        return Cluster(self._context)

    @cached_property
    def quotas(self) -> Quotas:
        """Limits the rates of Kafka clients."""
        from .quotas import Quotas

        return Quotas(self._context)

    @cached_property
    def tier(self) -> Tier:
        """Moves closed ledgers to a bucket in object storage, and back."""
        from .tier import Tier

        return Tier(self._context)

    @cached_property
    def low_level(self) -> LowLevel:
        """Edits cookies and other raw metadata, as Java's admin shell does."""
        from .low_level import LowLevel

        return LowLevel(self._context)

    @property
    def client(self) -> BookKeeper:
        """The client through which this object reaches the cluster."""
        return self._context.client

    def __repr__(self) -> str:
        return f"<Admin of {self._context.uri}>"

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connections that `connect_admin` opened. Idempotent."""
        if self._close is not None:
            await self._close()


def admin_for(context: AdminContext) -> Admin:
    """Return an `Admin` on existing connections. Without a client, only operations on the metadata store work."""
    admin = Admin.__new__(Admin)
    admin._bind(context)
    return admin
