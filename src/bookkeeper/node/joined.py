"""Runs a node with a join file: it also keeps its certificates and its etcd member, and obeys `cluster` commands."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NoReturn

from ..bookie.host.exit_code import ExitCode
from ..config import ServerConfiguration
from ..errors import BookKeeperError, ConfigurationError, MetadataError
from ..metadata import open_driver
from ..metadata.api import MetadataDriver
from ..metadata.cluster_state.observations import Observations, demoted_in
from ..processes.supervisor import Child, on_stop_signal, write_line
from ..runtime import Runtime, TaskScope
from . import checks, defaults
from .addresses import aliases
from .certificates import NodeCertificates
from .directory import NodeDirectory
from .etcd.keeper import Keeper
from .etcd.member import LocalMember
from .etcd.membership import may_pause
from .etcd.program import VERSION_SECONDS
from .etcd.registry import ACTIVE, REFILLING, RETIRED, RETIRING, STATES, Registry, View
from .etcd.space import SpaceKeeper
from .etcd.storage import MemberStorage
from .gateway.server import Gateway
from .join_file import JoinFile, loopback_address
from .members import Members
from .plan import NodeOptions, Plan
from .proof import Caller, Proof, check_not_moved, instance_of
from .revocations import Revocations
from .running import NodeSupervisor, run_node
from .secure_defaults import advertised_names, secure_settings
from .status import Member, Status

log = logging.getLogger(__name__)

RESTART_SECONDS = 600.0
"""How long a restart may keep the turn."""

RECONNECT_SECONDS = 2.0

STATE_SETTINGS = {RETIRING: {"forceReadOnlyBookie": "true"}, REFILLING: defaults.REFILL}


class JoinedNode:
    """Reads a join file, and prepares the node's options without writing. Raises `ConfigurationError`, `OSError`."""

    def __init__(self, runtime: Runtime, directory: NodeDirectory, path: Path, options: NodeOptions) -> None:
        self._runtime = runtime
        join = JoinFile.read(path)
        if options.init or options.settings.get("metadataServiceUri") or options.settings.get("zkServers"):
            raise ConfigurationError(
                "--join names the cluster: remove --init, --uri, metadataServiceUri and zkServers, also from the file "
                "that --conf or BOOKIE_CONF names"
            )
        storage = MemberStorage(runtime.files, directory, join)
        join = self.join = join.knowing(storage.record.addresses)
        if (options.settings.get("advertisedAddress") or join.address) != join.address:
            raise ConfigurationError(
                f"{path} is for {join.address}: remove --address, or use this machine's join file. To change its "
                "address, run `bookkeeper cluster move`"
            )
        settings = secure_settings(directory.path / "certs", join.address, options.settings, broker=options.broker)
        names = aliases(join.host, storage.record.addresses)
        names += advertised_names(settings, runtime.hostname()) if options.broker else []
        self.certificates = NodeCertificates(
            runtime, directory.path / "certs", join.address, lambda: JoinFile.read(path).authority(), names
        )
        self.member = LocalMember(runtime, join, storage, self.certificates.etcd_flags(), options)
        settings |= {"metadataServiceUri": join.uri_of(storage.record.hosts), "advertisedAddress": join.address}
        if loopback_address(join.address):
            settings.setdefault("allowLoopback", "true")
        machine = join.host if join.host != join.address else None
        self.options = replace(options, settings=settings, is_joined=True, machine=machine)

    async def run(self, plan: Plan) -> int:
        """Like `run_node`."""
        if not plan.has_data:  # a node with data serves without its member
            await self.member.find_program(VERSION_SECONDS)
            self.member.check_ports()
        stopping, storage = asyncio.Event(), self.member.storage
        on_stop_signal(stopping.set)
        if (surroundings := await self._prove(plan, stopping)) is None:
            return 0
        storage.create()
        storage.record = replace(storage.record, surroundings=surroundings)  # the keeper saves it
        self.member.keep_reserve()  # on a full disk, this makes room for a new certificate
        self.certificates.refresh()
        return await run_node(self._runtime, plan, partial(_JoinedSupervisor, self, stopping))

    async def _prove(self, plan: Plan, stopping: asyncio.Event) -> str | None:
        """Run `Proof.establish` and check the cluster's formats. Meanwhile serve the status address."""
        runtime, options = self._runtime, plan.options
        waiting = Member("node", Child("node", (), {}), obstacle="has yet to prove its identity; see the log")
        with self.certificates.provisional(self.member.keep_reserve) as certificates:
            config = ServerConfiguration.from_mapping(plan.shared | {"certsDir": str(certificates)})
            server = Status(runtime, config, lambda: [waiting]).server(options.status_host)
            try:
                await server.start(options.status_host, options.status_port, "pass another --status-address")
                async with aclosing(Registry(runtime, self.join, config)) as registry:
                    proof = Proof(runtime, plan, self.join, self.member.storage.record, registry)
                    surroundings = await proof.establish(stopping)
                if proof.has_found_cluster:
                    await checks.check_formats(runtime, config)
                return surroundings
            finally:
                await server.close()


class _JoinedSupervisor(NodeSupervisor):
    """Starts etcd before all other processes, and stops it after them."""

    def __init__(
        self,
        node: JoinedNode,
        stopping: asyncio.Event,
        runtime: Runtime,
        plan: Plan,
        address: str,
        members: Sequence[Member],
    ) -> None:
        super().__init__(runtime, plan, address, members)
        self.stopping = stopping
        self._node = node
        self._first_plan = plan
        self._state: str | None = None
        self._generation = 0
        self._round = asyncio.Event()
        self._tasks = TaskScope(runtime, "cluster", self._crashed)
        registry = Registry(runtime, node.join, plan.config)
        self._keeper = Keeper(runtime, registry, node.member, plan.options.replace_seconds)
        self._keeper.is_ready = lambda: all(each.is_ready for each in self.bookies)
        self._keeper.instance = instance_of(runtime, plan.directory.path)
        self._keeper.on_round = self._end_round
        interface, certificates = loopback_address(node.join.address), str(node.certificates.path)
        self._gateway = Gateway(runtime, certificates, interface, node.join.etcd_port, self.status.bookie_metrics)

    def members(self) -> Sequence[Member]:
        member = self._node.member
        etcd = Member("etcd", member.child, obstacle="cannot run; see the log" if self._keeper.unfit else "")
        return [*super().members(), *([etcd] if member.id else [])]

    def metrics(self) -> str:
        view = self._keeper.view
        gauges = {"etcd_serving_voters": view.serving_voters if view else 0, "gateway_up": not self._gateway.problem}
        return "".join(f"# TYPE {name} gauge\n{name} {value:d}\n" for name, value in gauges.items())

    def warnings(self) -> Sequence[str]:
        return [f"gateway: {self._gateway.problem}"] if self._gateway.problem else []

    async def run(self) -> int:
        node, keeper = self._node, self._keeper
        space = SpaceKeeper(self._runtime, keeper, Registry(self._runtime, node.join, self._plan.config))
        revocations = Revocations(self._plan.directory.path, node.certificates.path)
        self._tasks.spawn(revocations.keep(keeper.host, self._connect), name="revocations")
        self._tasks.spawn(self._gateway.run(), name="gateway")
        self._tasks.spawn(keeper.run(), name="etcd")
        self._tasks.spawn(space.run(), name="space")
        self._tasks.spawn(self._obey(), name="state")
        self._tasks.spawn(self._call_back(), name="calls")
        self._tasks.spawn(self._follow_demotions(), name="demotions")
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

    async def _call_back(self) -> NoReturn:
        caller = Caller(self._runtime)
        while True:
            await self._round.wait()
            if self._keeper.view is not None:
                await caller.call_back(self._keeper.view)

    async def _follow_demotions(self) -> NoReturn:
        own = self._plan.shared.get("machineId", self._address)
        while True:
            with suppress(BookKeeperError):  # others log the failures of the store
                async with self._connect() as driver, aclosing(Observations(driver).watch()) as changes:
                    async for observations in changes:
                        self._keeper.is_demoted = demoted_in(observations) == own
                        if self._keeper.is_demoted:
                            self._keeper.hurry()
            await asyncio.sleep(RECONNECT_SECONDS)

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
        try:
            check_not_moved(self._node.join, view)
        except ConfigurationError:
            self.stop(ExitCode.INVALID_CONF)
            raise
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
        first, uri = self._first_plan, self._node.member.join.uri_of(self._node.member.storage.record.hosts)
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
                        await self._until(
                            lambda: keeper.status is not None or not keeper.member.id or bool(keeper.unfit)
                        )
                        self.restart(servers)
                        await self._until(lambda: all(each.is_ready for each in servers))
                    return
            await self._round.wait()

    async def _can_be_spared(self, view: View) -> bool:
        ready = {self._keeper.host, *(host for host, each in view.present.items() if each.is_ready)}
        current = await self._keeper.registry.current(view)
        return ready >= {*view.machines} - view.leaving and may_pause(self._keeper.host, view.members, current)
