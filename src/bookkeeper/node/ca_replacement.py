"""The operator's side of replacing a cluster's CA. `certificates` is the side of the nodes.

1. `write_files` creates the successor, in a new join file for each machine. The cluster does not change.
2. A machine that gets its file presents certificates of the new CA, and accepts both CAs.
3. Once all machines report the new CA, `finish` asks them to drop the old one.

Both calls can be interrupted and repeated.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from ..client.client import BookKeeper, connect
from ..config import ClientConfiguration
from ..errors import ConfigurationError, MetadataError, ServiceUnavailable, UnsafeOperationError
from ..metadata.api import MetadataDriver
from ..metadata.cluster_state.ca_status import CaStatus, read_ca_statuses, request_exclusive
from ..runtime import Runtime
from ..security.cluster_ca import ClusterCa
from .certificates import CHECK_SECONDS
from .join_file import JoinFile

POLL_SECONDS = 0.5

NOTICE_SECONDS = 4 * CHECK_SECONDS
"""How long a command waits for the nodes to notice join files that were just copied."""

RESTART_SECONDS = 900.0
"""How long finishing waits for the next machine."""


@dataclass(frozen=True)
class JoinedCluster:
    """A connection with the credentials of a join file. Methods raise `BookKeeperError`."""

    runtime: Runtime
    join: JoinFile
    machines: list[str]
    client: BookKeeper

    @property
    def driver(self) -> MetadataDriver:
        return self.client.context.driver.unwrapped

    async def machines_where(self, test: Callable[[CaStatus], bool], *, unreported: bool) -> list[str]:
        statuses = await read_ca_statuses(self.driver)
        return [host for host in sorted(self.machines) if (test(statuses[host]) if host in statuses else unreported)]

    async def require_same_ca(self, *, of_all: bool) -> None:
        """Raise `UnsafeOperationError` if a machine reports another CA than the join file, or with `of_all` none."""
        ca, deadline = self.join.authority().fingerprint, self.runtime.now() + NOTICE_SECONDS
        while others := await self.machines_where(lambda status: status.ca != ca, unreported=of_all):
            if self.runtime.now() >= deadline:
                raise UnsafeOperationError(
                    f"the CA of this join file is not in use on {', '.join(others)}. Pass the newest join file, give "
                    "each machine its own, and start or retire those that are down. Nothing was changed"
                )
            await asyncio.sleep(POLL_SECONDS)


@asynccontextmanager
async def open_cluster(runtime: Runtime, join: JoinFile) -> AsyncIterator[JoinedCluster]:
    from .machines import locate  # needs the extra for etcd

    try:
        join, machines = await locate(runtime, join)
    except MetadataError as error:
        hint = "The join file must have a CA that the machines are using"
        raise ServiceUnavailable(f"{error}. {hint}") from None
    with join.authority().client_settings() as settings:
        async with connect(join.uri, config=ClientConfiguration.from_mapping(settings), runtime=runtime) as client:
            yield JoinedCluster(runtime, join, machines, client)


async def write_files(cluster: JoinedCluster, out: Path) -> list[Path]:
    """Write each machine's join file with a successor of the CA. Also raises `OSError`."""
    old = cluster.join.authority()
    if not cluster.machines:
        raise ServiceUnavailable("no node has started yet: start the cluster first")
    if (new := _written_successor(old, out)) is None:
        settled = CaStatus(old.fingerprint, exclusive=True)
        if busy := await cluster.machines_where(lambda status: status != settled, unreported=False):
            raise UnsafeOperationError(
                f"a replacement of the CA is unfinished on {', '.join(busy)}: give every machine its new join file, "
                "which `bookkeeper cluster invite` can write again, and then pass --finish"
            )
        new = old.successor()
    return _write([replace(cluster.join, host=host, ca=new.encode()) for host in sorted(cluster.machines)], out)


def _write(joins: list[JoinFile], out: Path) -> list[Path]:
    paths = [join.path_in(out) for join in joins]
    out.mkdir(0o700, parents=True, exist_ok=True)
    for join, path in zip(joins, paths, strict=True):
        join.write(path, replace=True)
    return paths


def _written_successor(old: ClusterCa, out: Path) -> ClusterCa | None:
    """Return the CA that an earlier run has written, because some of its files may already be in use."""
    for path in sorted(out.glob("*.join")):
        with suppress(ConfigurationError):
            if (found := JoinFile.read(path).authority()).succeeds(old.certificate):
                return found
    return None


async def finish(cluster: JoinedCluster, on_waiting: Callable[[list[str]], None]) -> None:
    """Make all machines drop the predecessor of the join file's CA, and wait until they have."""
    settled = CaStatus(cluster.join.authority().fingerprint, exclusive=True)
    if not cluster.join.authority().has_predecessor:
        raise UnsafeOperationError("this join file has the cluster's first CA: pass one that `replace-ca` has written")
    await cluster.require_same_ca(of_all=True)
    await request_exclusive(cluster.driver, settled.ca)
    now, shown = cluster.runtime.now, None
    deadline = now() + RESTART_SECONDS
    while now() < deadline:
        with suppress(MetadataError):  # etcd's members restart meanwhile
            if not (waiting := await cluster.machines_where(lambda status: status != settled, unreported=True)):
                return
            if waiting != shown:
                on_waiting(shown := waiting)
                deadline = now() + RESTART_SECONDS
        await asyncio.sleep(POLL_SECONDS)
    raise ServiceUnavailable(
        f"the old CA is still accepted on {', '.join(shown or cluster.machines)}. A machine restarts its processes "
        "only while the others are healthy: see `bookkeeper cluster status`, and run this again"
    )
