"""Turns a node's options, settings and record into the settings of its processes, and checks them."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from ..administration.backup.schedule import DEFAULT_INTERVAL_SECONDS
from ..bookie.file_names import INSTANCE_PREFIX, VERSION_FILE, current
from ..bookie.host.directories import Directories
from ..bookie.host.validate import validate
from ..bookie.memory_budget import memory_budget
from ..config import ServerConfiguration
from ..errors import ConfigurationError, CorruptMetadata
from ..metadata.formats.cookie import Cookie, parse_cookie
from ..metadata.uri import configured_service_uri, parse_service_uri
from ..processes.hangs import HANG_SECONDS
from ..processes.instances import MAX_INSTANCES, check_directories, instances_of
from ..runtime import Files, Runtime, cgroup
from ..settings.compatibility import has_cookie
from ..settings.security import BROKER_PREFIX
from . import defaults
from .directory import NodeDirectory, NodeRecord

AUTORECOVERY_OFFSET, BROKER_OFFSET, BOOKIES_OFFSET = 1, 2, 3
"""The distances of the processes' own HTTP ports from the node's status port."""


@dataclass(frozen=True)
class NodeOptions:
    """The options of `bookkeeper node`."""

    settings: Mapping[str, str]
    """Bookie and client settings, and broker settings with their prefix."""
    init: bool = False
    refill: bool = False
    bookies: int | None = None
    broker: bool = False
    console: bool = False
    namespace: str = "/streams"
    status_host: str = "127.0.0.1"
    status_port: int = 9180
    console_host: str = "127.0.0.1"
    console_port: int = 8090
    backup_seconds: float = DEFAULT_INTERVAL_SECONDS
    log_arguments: tuple[str, ...] = ()
    hang_seconds: float = HANG_SECONDS
    is_joined: bool = False
    """Whether the node has a join file. The next fields apply only then."""
    machine: str | None = None
    """The name in its bookies' ids, if the machine has moved to another address."""
    replace_seconds: float = 600.0
    etcd_quota: int = 8 * defaults.GIB


@dataclass(frozen=True)
class Plan:
    """The effective settings of a node."""

    options: NodeOptions
    directory: NodeDirectory
    record: NodeRecord | None
    has_data: bool
    """Whether the node has belonged to a cluster."""
    cookies: list[Cookie]
    """The readable cookies of its bookies. They identify a node that stopped before it wrote its record."""
    address: str | None
    """The host in the bookies' ids, from the options or from an earlier start. None lets the bookies choose."""
    resources: defaults.Resources
    shared: dict[str, str]
    """The settings of all processes."""
    config: ServerConfiguration
    """`shared`, parsed."""
    bookies: dict[int, dict[str, str]]
    """Each bookie's port, and the settings in which it differs."""

    @property
    def uri(self) -> str:
        return configured_service_uri(self.config)

    @property
    def is_lone(self) -> bool:
        return parse_service_uri(self.uri).scheme == "sqlite"

    @property
    def broker_settings(self) -> dict[str, str]:
        given = {k.removeprefix(BROKER_PREFIX): v for k, v in self.options.settings.items() if _is_for_broker(k)}
        return {"metrics.address": f"127.0.0.1:{self.options.status_port + BROKER_OFFSET}"} | given

    @property
    def instance_id(self) -> str | None:
        """The instance id of the cluster that the node belongs to, if that is known."""
        return self.record.instance_id if self.record else next((each.instance_id for each in self.cookies), None)

    def new_record(self, instance_id: str) -> NodeRecord:
        uri = None if self.uri == self.directory.own_store else self.uri
        return NodeRecord(instance_id, len(self.bookies), uri, self.address)


def _is_for_broker(key: str) -> bool:
    return key.startswith(BROKER_PREFIX)


def make_plan(runtime: Runtime, directory: NodeDirectory, options: NodeOptions) -> Plan:
    """Choose whatever the user has left open. Raises `ConfigurationError`."""
    record = directory.read_record()
    given = _given(directory, record, options, runtime.environ().get("BOOKKEEPER_URI"))
    base = {
        **defaults.PRODUCTION,
        "journalDirectories": str(directory.path / "journal"),
        "ledgerDirectories": str(directory.path / "ledgers"),
        "httpServerPort": str(options.status_port + BOOKIES_OFFSET),
    }
    config = ServerConfiguration.from_mapping(base | given)
    is_lone = parse_service_uri(configured_service_uri(config)).scheme == "sqlite"
    cookies = _cookies(runtime.files, config)
    if record is None and cookies and not (is_lone and host_in(cookies[0]) == defaults.LOOPBACK["advertisedAddress"]):
        given.setdefault("advertisedAddress", host_in(cookies[0]))
    address = options.machine or given.get("advertisedAddress")
    if options.refill:
        base |= defaults.REFILL
    if is_lone:
        base |= {"allowTooFewMachines": "true", "allowLoopback": "true"}
    if is_lone and not (address or config.listeningInterface):
        base |= defaults.LOOPBACK
    check_directories(config, runtime.files, "start it with `bookkeeper bookie`")
    resources, existing = _resources(runtime, config), _existing_bookies(config)
    usual = record.bookies if record else max(existing, defaults.bookie_count(resources, lone=is_lone))
    count = options.bookies or usual
    for key, value in defaults.sized_settings(resources, count).items():
        if given.keys().isdisjoint(defaults.OVERRIDDEN_BY.get(key, ())):
            base[key] = value
    shared = base | given
    config = ServerConfiguration.from_mapping(shared)
    validate(config)
    budget_mb = memory_budget(runtime, config) // defaults.MIB
    bookies = {each.port: dict(each.settings) for each in instances_of(config, count, budget_mb, resources.memory)}
    if options.machine:
        bookies = {port: own | {"bookieId": f"{options.machine}:{port}"} for port, own in bookies.items()}
    has_data = record is not None or existing > 0 or directory.has_backups()
    return Plan(options, directory, record, has_data, cookies, address, resources, shared, config, bookies)


def _given(
    directory: NodeDirectory, record: NodeRecord | None, options: NodeOptions, default_uri: str | None
) -> dict[str, str]:
    """Return the user's settings for bookies and clients, completed from the record.

    An empty value counts as none. It would otherwise select Java's default, such as a directory under /tmp.
    """
    given = {key: value for key, value in options.settings.items() if value and not _is_for_broker(key)}
    if "bookieId" in given:
        raise ConfigurationError("a node names its bookies by address and port: remove bookieId")
    if "journalDirectory" in given:
        given.setdefault("journalDirectories", given.pop("journalDirectory"))
    if not (given.get("metadataServiceUri") or given.get("zkServers")):
        given["metadataServiceUri"] = (record.uri if record else default_uri) or directory.own_store
    if record and record.address:
        given.setdefault("advertisedAddress", record.address)
    return given


def _existing_bookies(config: ServerConfiguration) -> int:
    """Return the highest number of a bookie that has data on this machine, or 0."""
    roots, numbers = Directories.of(config).all, range(1, MAX_INSTANCES + 1)
    return max((n for n in numbers for root in roots if has_cookie(f"{root}/{INSTANCE_PREFIX}{n}")), default=0)


def _cookies(files: Files, config: ServerConfiguration) -> list[Cookie]:
    found = []
    for number in range(1, _existing_bookies(config) + 1):
        for root in Directories.of(config).all:
            with suppress(OSError, CorruptMetadata):  # the bookie reports that
                path = f"{current(f'{root}/{INSTANCE_PREFIX}{number}')}/{VERSION_FILE}"
                found.append(parse_cookie(files.read_bytes(path)))
    return found


def host_in(cookie: Cookie) -> str:
    return cookie.bookie_id.rpartition(":")[0]


def _resources(runtime: Runtime, config: ServerConfiguration) -> defaults.Resources:
    usages = [runtime.files.disk_usage(nearest_directory(root)) for root in config.ledgerDirectories]
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    disk = sum({usage.device: usage.total for usage in usages}.values())
    return defaults.Resources(min(cores, cgroup.cpu_limit() or cores), runtime.physical_memory(), disk)


def nearest_directory(path: str) -> str:
    """Return `path`, or its nearest ancestor that exists."""
    absolute = Path(path).absolute()
    return next(str(each) for each in (absolute, *absolute.parents) if os.path.isdir(each))
