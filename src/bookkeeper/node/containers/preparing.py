"""Gives a container its join file, and creates the cluster if there has never been one (spec cluster §1).

The first founder creates a cluster only while the exchange has no join file, and every founder has reported an empty
volume there. Storing the join file removes those reports, and none is added while it is there. A node starts only
with a copy on its volume, and a volume with a copy is never reported. So the exchange or any one founder's volume is
enough to prevent a second cluster.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from pathlib import Path

from ...errors import ConfigurationError, text_of
from ...runtime import Files
from ..directory import NodeDirectory
from ..etcd.storage import RECORD
from ..join_file import FORMAT, JoinFile
from .exchange import Entries, Exchange

JOIN_ENTRY = "cluster.join"
EMPTY_SUFFIX = ".empty"

POLL_SECONDS = 1.0
ATTEMPTS = 3
"""How often a node that has served before tries the exchange, before it starts with its own copy."""

Create = Callable[[Path], Awaitable[object]]
"""Creates the cluster on this volume, and writes the founders' join files into a directory."""


class Preparation:
    """Methods raise `BookKeeperError` or `OSError`."""

    def __init__(
        self, files: Files, path: Path, host: str, founders: Sequence[str], exchange: Exchange, create: Create
    ) -> None:
        self._directory = NodeDirectory(files, path)
        self._host = host
        self._founders = founders
        self._exchange = exchange
        self._create = create
        self._created = self._directory.etcd / "created"
        self._failures = 0
        self.path = self._directory.path / "node.join"

    async def run(self, say: Callable[[str], None]) -> None:
        """Wait until `path` holds this container's join file."""
        reported = ""
        while reason := await self.step(say):
            if reason != reported:
                say(f"waiting: {(reported := reason)}")
            await asyncio.sleep(POLL_SECONDS)

    async def step(self, say: Callable[[str], None]) -> str | None:
        """Return the reason to wait, or None if the node may start."""
        own, is_empty = self._read_own(), self._is_empty()
        try:
            entries = await asyncio.to_thread(self._exchange.update, lambda found: self._offer(found, own, is_empty))
        except OSError as error:
            self._failures += 1
            problem = f"cannot use {self._exchange} ({text_of(error)})"
            if own is None or self._failures < ATTEMPTS or self._directory.read_record() is None:
                return problem
        else:
            if JOIN_ENTRY not in entries:
                return await self._found(entries, is_empty, say)
            shared = FORMAT.decode_or_none(entries[JOIN_ENTRY])
            if shared and self._cluster(own) in (None, shared.cluster):
                self._keep(own, shared)
                return None
            fault = "of another cluster" if shared else "that is damaged or from a newer release"
            problem = f"{self._exchange} has a {JOIN_ENTRY} {fault}"
            if own is None:
                return f"{problem}: remove that, and restart a container that has data"
        say(f"warning: {problem}, so this container uses its own join file")
        return None

    def _read_own(self) -> JoinFile | None:
        """Return the volume's join file, unless it is missing or damaged. This also finishes a creation."""
        if self._created.exists() and self._directory.machine_record.exists():
            if not self.path.exists():
                FORMAT.decode((self._created / f"{self._host}.join").read_bytes(), str(self._created)).write(self.path)
            shutil.rmtree(self._created)
        for path in self._directory.path.glob("etcd/forming/*.join"):
            path.chmod(0o600)
        if not self.path.exists():
            return None
        self.path.chmod(0o600)  # Kubernetes may have opened all files of the volume to the pod's group
        own = FORMAT.decode_or_none(self.path.read_bytes())
        if own and own.host != self._host:
            raise ConfigurationError(
                f"{self._directory.path} belongs to {own.host}, not {self._host}: mount this container's own volume"
            )
        return own

    def _is_empty(self) -> bool:
        """Return whether the volume has no file, besides those of an unfinished creation."""
        directory = self._directory
        used = (Path(folder) for folder, _, names in os.walk(directory.path) if names)
        return not directory.machine_record.exists() and all(each.is_relative_to(directory.etcd) for each in used)

    def _cluster(self, own: JoinFile | None) -> str | None:
        if own is None and (record := self._directory.machine_record).exists():
            return RECORD.decode(record.read_bytes(), str(record)).cluster
        return own.cluster if own else None

    def _offer(self, entries: Entries, own: JoinFile | None, is_empty: bool) -> Entries:
        """Add a join file that the exchange lacks, or else the state of this volume."""
        if JOIN_ENTRY in entries:
            shared = FORMAT.decode_or_none(entries[JOIN_ENTRY])
            if not (own and shared and _is_newer(own, shared)):
                return entries
        if own:
            kept = {name: data for name, data in entries.items() if not name.endswith(EMPTY_SUFFIX)}
            return kept | {JOIN_ENTRY: FORMAT.encode(own)}
        report = self._host + EMPTY_SUFFIX
        return {**entries, report: b"yes"} if is_empty else {k: v for k, v in entries.items() if k != report}

    async def _found(self, entries: Entries, is_empty: bool, say: Callable[[str], None]) -> str | None:
        lacks = f"{self._exchange} has no join file"
        remedy = "If the cluster exists, restart one of its other containers, which stores the file again"
        if not is_empty:
            return f"{lacks}, and {self._directory.path} is not empty, so no cluster is created. {remedy}"
        if missing := [host for host in self._founders if host + EMPTY_SUFFIX not in entries]:
            return f"{lacks}. A new cluster needs {', '.join(missing)} to start with an empty volume. {remedy}"
        if self._host != self._founders[0]:
            return f"{self._founders[0]} is creating the cluster"
        await self._create(self._created)
        say(f"created a cluster of {', '.join(self._founders)}")
        return await self.step(say)

    def _keep(self, own: JoinFile | None, shared: JoinFile) -> None:
        """Write only a change, because a node must be able to start on a full disk."""
        if own is None:
            hosts = tuple(dict.fromkeys([*shared.hosts, self._host]))
            replace(shared, host=self._host, hosts=hosts).write(self.path, replace=True)
        elif _is_newer(shared, own):
            replace(own, ca=shared.ca).write(self.path, replace=True)


def _is_newer(join: JoinFile, other: JoinFile) -> bool:
    return join.cluster == other.cluster and join.authority().descends_from(other.authority().certificate)
