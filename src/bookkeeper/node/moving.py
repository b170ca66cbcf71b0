"""Gives machines new addresses in a join file (spec cluster §10). The cluster need not run, and does not change."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from ..errors import ConfigurationError, MetadataError, NotFoundError
from ..runtime import Runtime
from .addresses import Address, Addresses, address_of, machine_at, merged
from .directory import NodeDirectory
from .etcd.registry import RETIRED
from .etcd.storage import MemberStorage
from .join_file import JoinFile
from .machines import open_machines


async def move(runtime: Runtime, path: Path, directory: Path, moves: Mapping[str, str]) -> JoinFile:
    """Rewrite the join file at `path`, and return its contents. Raises `BookKeeperError` or `OSError`."""
    join = JoinFile.read(path)
    record = MemberStorage(runtime.files, NodeDirectory(runtime.files, directory), join).record
    join = replace(join.knowing(record.addresses), hosts=record.hosts)
    published = record.addresses
    states = record.states
    with suppress(MetadataError):  # while etcd is down, the node's record is all that is known
        async with open_machines(runtime, join) as machines:
            view = await machines.view(attempts=1)
        join = machines.join
        published = merged(published, view.addresses)
        states = {**view.states}
    hosts = {each for each in (join.host, *join.hosts, *states) if states.get(each) != RETIRED}
    join = with_moves(join, hosts, published, moves, runtime.wall_ms())
    _rewrite(path, join)
    return join


def with_moves(
    join: JoinFile, hosts: Collection[str], published: Addresses | None, moves: Mapping[str, str], now_ms: int
) -> JoinFile:
    """Return the join file after `moves`, whose keys are names or published addresses. Raises `BookKeeperError`."""
    named = {machine_at(given, hosts, published): address for given, address in moves.items()}
    if len(named) < len(moves):
        raise ConfigurationError("a machine is named twice")
    if unknown := named.keys() - hosts:
        raise NotFoundError(f"the cluster has no machine {min(unknown)}, only {', '.join(sorted(hosts))}")
    since = max([now_ms, *(each.since_ms + 1 for each in (join.addresses or {}).values())])
    join = join.knowing({host: Address(at, since) for host, at in named.items() if at != join.address_of(host)})
    for host, address in named.items():
        for other in sorted({*hosts} - {host}):
            if address in (other, address_of(other, published), join.address_of(other)):
                raise ConfigurationError(
                    f"{address} stands for the machine {other}: give {host} another address, or a host name that "
                    "resolves to this one. Nothing was changed"
                )
    return join


def _rewrite(path: Path, join: JoinFile) -> None:
    """Replace a file, and keep it readable for the node's user."""
    before = (path := path.resolve()).stat()
    join.write(path, replace=True)
    if os.geteuid() == 0:
        os.chown(path, before.st_uid, before.st_gid)
    path.chmod(before.st_mode)
