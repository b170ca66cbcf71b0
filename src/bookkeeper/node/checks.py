"""The checks before a node starts any process: its address, its disks and its metadata store."""

from __future__ import annotations

import asyncio
import itertools
import logging
from contextlib import AsyncExitStack, closing

from ..administration.admin import connect_admin
from ..administration.bookies import BookieState
from ..bookie.file_names import INSTANCE_PREFIX
from ..bookie.host.directories import Directories
from ..bookie.host.identity import identify
from ..config import ServerConfiguration
from ..errors import AlreadyExistsError, BookKeeperError, ConfigurationError, text_of
from ..metadata import open_driver
from ..metadata.cluster_state.bookie_records import directory_of
from ..metadata.stores.identity import RESTORING
from ..metadata.stores.records.store import CredentialsRefused
from ..metadata.uri import configured_service_uri
from ..runtime import Runtime
from ..runtime.waiting.backoff import Backoff, Pauses
from ..settings.compatibility import has_cookie
from ..settings.startup import checked_for_bookie
from ..streams.format_check import UpgradeNeededError, checked_format_level
from ..web.security import secured_server
from .identity.calls import Callee
from .identity.verdict import Reach
from .plan import Plan, host_in, nearest_directory

log = logging.getLogger(__name__)

STORE_PAUSES = Backoff(first=1.0, longest=10.0)
NEW_STORE_SECONDS = 10.0
"""How long a start waits for a store that the node has never used. It may be starting at the same time."""

FORMAT_CHECK_SECONDS = 5.0


class StartError(BookKeeperError):
    """The node cannot start now, but might later with the same settings."""


class KnownBookiesError(ConfigurationError):
    """A node without data has the address of bookies that the cluster knows."""


def refill_advice(plan: Plan) -> str:
    return f"run `bookkeeper cluster refill {plan.address}`" if plan.options.is_joined else "pass --refill"


async def check_address(runtime: Runtime, plan: Plan) -> str:
    """Return the host in the bookies' ids, which is their address unless the machine has moved."""
    try:
        host = (await identify(runtime, plan.config)).host
    except ConfigurationError as error:
        cause = str(error).rpartition(": set ")[0] or str(error)
        kind = StartError if plan.has_data else ConfigurationError  # the network may not be up yet
        if plan.options.is_joined:
            address = plan.config.advertisedAddress
            raise kind(f"{cause}: make {address} resolve to this machine's network address") from None
        raise kind(
            f"{cause}: pass --address with the name or IP address by which other machines reach this one, or "
            "--set allowLoopback=true to practise on one machine"
        ) from None
    host = plan.options.machine or host
    if plan.cookies and host not in map(host_in, plan.cookies):
        former = host_in(plan.cookies[0])
        remedy = f"use a join file for {former}" if plan.options.is_joined else f"pass --address {former}"
        raise (ConfigurationError if plan.address else StartError)(
            f"the data in {plan.directory.path} belongs to bookies at {former}, not at {host}: {remedy}"
        )
    return host


async def check_servers(runtime: Runtime, plan: Plan) -> None:
    """Refuse settings that one of the node's processes would refuse, because it would restart that one forever."""
    await checked_for_bookie(runtime, plan.config.model_copy(update={"autoRecoveryDaemonEnabled": True}))
    if plan.options.console:
        host = plan.options.console_host
        secured_server(runtime, plan.config, host, {}, name="the console", host_setting="--console-address")


async def check_is_no_copy(runtime: Runtime, plan: Plan, address: str) -> None:
    """Refuse an address at which another machine serves. A node with a join file has a full proof instead."""
    with closing(Callee(runtime, address.strip("[]"), plan.config.bookiePort)) as callee:
        if await callee.reach() is Reach.OTHER:
            raise StartError(
                f"{address}:{callee.port} leads to another machine: correct DNS or --address. If this machine is a "
                f"copy of that one, empty {plan.directory.path}"
            )


async def check_formats(runtime: Runtime, config: ServerConfiguration) -> bool:
    """Raise `UpgradeNeededError` if the cluster needs `metadata upgrade`. Only reads.

    Return False if the store does not respond or has no complete cluster. A node must start then, because it may run
    the store that the upgrade needs. Its broker checks again.
    """
    try:
        async with AsyncExitStack() as opened, asyncio.timeout(FORMAT_CHECK_SECONDS):
            driver = open_driver(configured_service_uri(config), runtime, config)
            opened.push_async_callback(driver.close)
            await driver.open()
            if not await driver.admin.exists():
                return False
            instance_id = await driver.admin.instance_id()
            if instance_id is not None and instance_id.startswith(RESTORING):
                return False
            await checked_format_level(driver.tree, directory_of(driver, instance_id))
    except UpgradeNeededError:
        raise
    except (BookKeeperError, OSError):  # including the timeout; a node reports the cause while it waits for the store
        return False
    return True


def check_disks(runtime: Runtime, plan: Plan) -> None:
    """Refuse a full disk, unless the node has data: it must then start, to serve reads and to free space."""
    limit = plan.config.diskUsageThreshold
    for root in () if plan.has_data else Directories.of(plan.config).all:
        usage = runtime.files.disk_usage(nearest_directory(root))
        if (used := 1 - usage.usable / max(1, usage.total)) >= limit:
            raise ConfigurationError(
                f"the disk of {root} is {used:.0%} full, and bookies accept no entries above {limit:.0%} "
                "(diskUsageThreshold): free some space, or choose another directory"
            )


def emptied_directories(plan: Plan) -> list[str]:
    """Return the directories that recorded bookies have used, and that now hold none of their data."""
    numbers = range(1, min(plan.record.bookies, len(plan.bookies)) + 1) if plan.record else ()
    paths = (f"{root}/{INSTANCE_PREFIX}{number}" for root in Directories.of(plan.config).all for number in numbers)
    return [path for path in paths if not has_cookie(path)]


async def await_cluster(runtime: Runtime, plan: Plan, *, known_id: str | None = None) -> str:
    """Return the instance id of the node's cluster, once the metadata store has it.

    A node waits without limit for a store that it has used before, which may be down or await a restore. With any other
    store, it raises `ConfigurationError` or `StartError`. `known_id` is the result of an earlier call.
    """
    record, pauses, reported = plan.record, Pauses(STORE_PAUSES), ""
    is_same = record is None or (record.uri or plan.directory.own_store) == plan.uri
    is_used = known_id is not None or plan.options.is_joined or (plan.has_data and is_same)
    deadline = runtime.now() + NEW_STORE_SECONDS
    while True:
        try:
            return await _join(runtime, plan, known_id or plan.instance_id)
        except _NoClusterError as error:
            is_mistake = error.is_other and record is None and known_id is None  # no record says that the URI is right
            if is_mistake or (not is_used and (plan.has_data or plan.is_lone or runtime.now() >= deadline)):
                raise ConfigurationError(str(error)) from None
            problem = str(error)
        except CredentialsRefused as error:
            if not is_used:
                raise
            problem = str(error)
        except ConfigurationError:
            if known_id is None:
                raise
            problem = "the settings of the metadata store have become invalid: check its credential files"
        except (BookKeeperError, OSError) as error:
            remedy = "check its disk and free space" if plan.is_lone else "start it"
            problem = f"cannot use the metadata store at {plan.uri} ({text_of(error)}): {remedy}, or correct --uri"
            if not is_used and runtime.now() >= deadline:
                raise StartError(problem) from None
        if problem != reported:
            log.warning("waiting: %s", reported := problem)
        await asyncio.sleep(pauses.next() if is_used else 1)


async def check_is_new(runtime: Runtime, plan: Plan, address: str) -> None:
    """Refuse to start without data if the cluster knows this node's bookies, unless all of them are to be refilled."""
    async with connect_admin(plan.uri, config=plan.config, metadata_only=True, runtime=runtime) as admin:
        members = set(await admin.bookies.ids())
        running = {*await admin.bookies.ids(BookieState.WRITABLE), *await admin.bookies.ids(BookieState.READ_ONLY)}
    ports = itertools.count(plan.config.bookiePort)
    known = list(itertools.takewhile(members.__contains__, (f"{address}:{port}" for port in ports)))
    if taken := [bookie for bookie in known if bookie in running]:
        option = "join file" if plan.options.is_joined else "--address"
        raise (StartError if plan.options.refill else KnownBookiesError)(
            f"{taken[0]} is running already: pass this machine's own {option}. If that bookie ran here and was "
            "killed, try again when its metadata session has ended"
        )
    count = f" --bookies {len(known)}" if len(known) > len(plan.bookies) else ""
    if known and (count or not plan.options.refill):
        count = f", and pass{count}" if count and plan.options.is_joined else count
        raise KnownBookiesError(
            f"the cluster has stored data on {', '.join(known)}, but {plan.directory.path} has none: mount its disk, "
            f"or correct --dir or --address. If the data is lost, {refill_advice(plan)}{count}"
        )


class _NoClusterError(Exception):
    """The store responds, but does not hold the node's cluster."""

    def __init__(self, message: str, *, is_other: bool = False) -> None:
        super().__init__(message)
        self.is_other = is_other
        """Whether it holds a complete cluster with another instance id."""


async def _join(runtime: Runtime, plan: Plan, expected: str | None) -> str:
    """Read the store's instance id, after creating the cluster if that is allowed."""
    may_create = plan.options.init and not (plan.has_data or plan.options.refill or expected)
    async with connect_admin(plan.uri, config=plan.config, metadata_only=True, runtime=runtime) as admin:
        found = await admin.cluster.identity()
        if not found.exists and may_create:
            try:
                found = await admin.cluster.create()
                log.info("created %s", found)
            except AlreadyExistsError:  # another node was first
                found = await admin.cluster.identity()
    if found.instance_id is not None and expected in (None, found.instance_id):
        return found.instance_id
    if not plan.has_data and expected is None:
        raise _NoClusterError(
            f"there is no cluster at {plan.uri}: correct --uri, mount the node's disk, or pass --init to create one"
        )
    is_other = found.instance_id is not None and not found.instance_id.startswith(RESTORING)
    holds = f"another cluster ({found.instance_id})" if is_other else "an unfinished restore"
    discard = (
        ". If this node's own cluster was created by mistake and has no data that you need, empty "
        f"{plan.directory.path} and any other journal and ledger directories"
    )
    raise _NoClusterError(
        f"the metadata store at {plan.uri} {f'holds {holds}' if found.exists else 'is empty'}, but this node has data: "
        "correct --uri, or if the metadata is lost, run `bookkeeper metadata restore "
        f"{plan.directory.backups} --conf {plan.directory.conf}/node.conf`{discard if is_other else ''}",
        is_other=is_other,
    )
