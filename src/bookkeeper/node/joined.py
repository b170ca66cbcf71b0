"""Runs a node with a join file: it also keeps its certificates and its etcd member, and obeys `cluster` commands."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NoReturn

from ..bookie.bookie import ExitCode
from ..config import ServerConfiguration
from ..errors import ConfigurationError, MetadataError
from ..metadata import open_driver
from ..metadata.api import MetadataDriver
from ..processes.supervisor import write_line
from ..runtime import Runtime, TaskScope
from . import checks, defaults
from .certificates import NodeCertificates
from .directory import NodeDirectory
from .etcd.keeper import Keeper
from .etcd.member import LocalMember
from .etcd.membership import may_pause
from .etcd.registry import ACTIVE, REFILLING, RETIRED, RETIRING, STATES, Registry, View
from .etcd.space import SpaceKeeper
from .etcd.storage import MemberStorage
from .gateway.server import Gateway
from .join_file import JoinFile, loopback_address
from .members import Members
from .plan import NodeOptions, Plan
from .revocations import Revocations
from .running import NodeSupervisor, run_node
from .secure_defaults import secure_settings
from .status import Member

log = logging.getLogger(__name__)

RESTART_SECONDS = 600.0
"""How long a restart may keep the turn."""

STATE_SETTINGS = {RETIRING: {"forceReadOnlyBookie": "true"}, REFILLING: defaults.REFILL}


class JoinedNode:
    """Reads a join file, and prepares the node's certificates and options. Raises `ConfigurationError`, `OSError`."""

    def __init__(self, runtime: Runtime, directory: NodeDirectory, path: Path, options: NodeOptions) -> None:
        self._runtime = runtime
        join = self.join = JoinFile.read(path)
        if options.init or options.settings.get("metadataServiceUri") or options.settings.get("zkServers"):
            raise ConfigurationError(
                "--join names the cluster: remove --init, --uri, metadataServiceUri and zkServers, also from the file "
                "that --conf or BOOKIE_CONF names"
            )
        if (options.settings.get("advertisedAddress") or join.host) != join.host:
            raise ConfigurationError(f"{path} is for {join.host}: remove --address, or use this machine's join file")
        storage = MemberStorage(runtime.files, directory, join)
        self.certificates = NodeCertificates(
            runtime, directory.path / "certs", join.host, lambda: JoinFile.read(path).authority()
        )
        self.member = LocalMember(runtime, join, storage, self.certificates.etcd_flags(), options)
        self.member.keep_reserve()  # on a full disk, this makes room for a new certificate
        self.certificates.refresh()
        settings = secure_settings(self.certificates.path, join.host, options.settings, broker=options.broker)
        settings |= {"metadataServiceUri": join.uri_of(storage.record.hosts), "advertisedAddress": join.host}
        if loopback_address(join.host):
            settings.setdefault("allowLoopback", "true")
        self.options = replace(options, settings=settings, is_joined=True)

    async def run(self, plan: Plan) -> int:
        """Like `run_node`."""
        await self.member.find_program()
        if not plan.has_data:  # otherwise the etcd of a killed node may still be stopping
            self.member.check_ports()
        return await run_node(self._runtime, plan, partial(_JoinedSupervisor, self))


class _JoinedSupervisor(NodeSupervisor):
    """Starts etcd before all other processes, and stops it after them."""

    def __init__(self, node: JoinedNode, runtime: Runtime, plan: Plan, address: str, members: Sequence[Member]) -> None:
        super().__init__(runtime, plan, address, members)
        self._node = node
        self._first_plan = plan
        self._state: str | None = None
        self._generation = 0
        self._round = asyncio.Event()
        self._tasks = TaskScope(runtime, "cluster", self._crashed)
        registry = Registry(runtime, node.join, plan.config)
        self._keeper = Keeper(runtime, registry, node.member, plan.options.replace_seconds)
        self._keeper.is_ready = lambda: all(each.is_ready for each in self.bookies)
        self._keeper.on_round = self._end_round

    def members(self) -> Sequence[Member]:
        member = self._node.member
        return [*super().members(), *([Member("etcd", member.child)] if member.id else [])]

    async def run(self) -> int:
        node, keeper = self._node, self._keeper
        space = SpaceKeeper(self._runtime, keeper, Registry(self._runtime, node.join, self._plan.config))
        revocations = Revocations(self._plan.directory.path, certs := node.certificates.path)
        gateway = Gateway(self._runtime, str(certs), loopback_address(node.join.host), node.join.etcd_port)
        self._tasks.spawn(revocations.keep(keeper.host, self._connect), name="revocations")
        self._tasks.spawn(gateway.run(), name="gateway")
        self._tasks.spawn(keeper.run(), name="etcd")
        self._tasks.spawn(space.run(), name="space")
        self._tasks.spawn(self._obey(), name="state")
        self._tasks.spawn(node.certificates.keep(keeper.host, self._connect, self._restart_in_turn), name="certs")
        try:
            return await super().run()
        finally:
            await self._tasks.close()
            await keeper.close()

    def _crashed(self, name: str, error: BaseException) -> None:
        log.error("task %s failed: stopping the node", name, exc_info=error)
        self.stop(ExitCode.SERVER_EXCEPTION)

    def _end_round(self) -> None:
        self._round.set()
        self._round.clear()

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await self._round.wait()

    async def before_start(self) -> None:
        await self._until(lambda: self._keeper.view is not None and self._state is not None)
        await super().before_start()
        self._keeper.is_admitted = self._node.member.storage.is_bound = True
        self._keeper.hurry()

    async def check_is_new(self) -> None:
        """Wait for `cluster refill` instead of exiting, so that the node's service needs no other options."""
        reported = ""
        while True:
            try:
                return await super().check_is_new()
            except (checks.KnownBookiesError, checks.StartError, MetadataError) as error:
                if str(error) != reported:
                    log.warning("waiting: %s", reported := str(error))
            await self._round.wait()

    async def _obey(self) -> NoReturn:
        while True:
            await self._round.wait()
            async with self._keeper.attempt("cannot follow the cluster's state"):
                if self._keeper.view is not None and not self.stopping.is_set():
                    await self._apply(self._keeper.view)

    async def _apply(self, view: View) -> None:
        host = self._keeper.host
        if (state := view.states.get(host, ACTIVE)) == RETIRED:
            again = f"empty {self._plan.directory.path}, and run `bookkeeper cluster invite {host}`"
            write_line(sys.stdout, f"{host} is retired, so its node stops. To use the machine again, {again}")
            self.stop(ExitCode.INVALID_CONF if self._state is None else None)
            return
        self._update_settings(state)
        if self._generation not in (0, view.generation):  # they must not act on what they knew before a restore
            self.restart(self.children)
        elif (state == RETIRING) != (self._state == RETIRING):
            self.restart(self.bookies)
        self._state, self._generation = state, view.generation
        if state == REFILLING and self._keeper.is_ready():
            await self._keeper.registry.put(view.source, STATES + host, ACTIVE.encode(), expected=state.encode())

    def _update_settings(self, state: str) -> None:
        """Rewrite the settings files, so that a process which starts later finds today's machines."""
        first, uri = self._first_plan, self._node.join.uri_of(self._node.member.storage.record.hosts)
        shared = first.shared | {"metadataServiceUri": uri} | STATE_SETTINGS.get(state, {})
        if shared != self._plan.shared:
            options = replace(first.options, refill=first.options.refill or state == REFILLING)
            plan = replace(first, options=options, shared=shared, config=ServerConfiguration.from_mapping(shared))
            Members(plan, self._address, self._runtime.environ()).all()
            self._plan = plan

    @asynccontextmanager
    async def _connect(self) -> AsyncIterator[MetadataDriver]:
        await self._until(lambda: self._keeper.is_admitted and self._keeper.view is not None)
        driver = open_driver(self._plan.uri, self._runtime, self._plan.config)
        try:
            await driver.open()
            yield driver
        finally:
            await driver.close()

    async def _restart_in_turn(self) -> None:
        """Restart all processes that check certificates, while the other machines serve. Raises `MetadataError`."""
        keeper = self._keeper
        servers = [each for each in self.children if each.is_bookie or each.label in ("autorecovery", "console")]
        while True:
            async with keeper.turn() as view:
                if view is not None and await self._can_be_spared(view):
                    async with asyncio.timeout(RESTART_SECONDS):
                        await keeper.member.stop()
                        await self._round.wait()  # the round in flight may have seen the old process
                        keeper.hurry()
                        await self._round.wait()
                        await self._until(lambda: keeper.status is not None or not keeper.member.id)
                        self.restart(servers)
                        await self._until(lambda: all(each.is_ready for each in servers))
                    return
            await self._round.wait()

    async def _can_be_spared(self, view: View) -> bool:
        ready = {self._keeper.host, *(host for host, each in view.present.items() if each.is_ready)}
        current = await self._keeper.registry.current(view)
        return ready >= {*view.machines} - view.leaving and may_pause(self._keeper.host, view.members, current)
