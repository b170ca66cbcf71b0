"""Starts a node, and supervises its processes until it is stopped."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

from ..bookie.host.exit_code import ExitCode
from ..bookie.storage.reserve import Reserve
from ..processes import notification
from ..processes.instances import left_out
from ..processes.supervisor import Child, Supervisor, write_line
from ..runtime import Runtime, TaskScope
from . import checks
from .defaults import GIB, LONE_BOOKIES, MIB
from .members import Members
from .plan import Plan
from .status import Member, Status

log = logging.getLogger(__name__)

EXIT_USAGE = 2
"""The exit code with which commands other than `bookie` refuse their settings."""

START_ATTEMPTS = 4
"""If none of a node's bookies starts in this many attempts, the node tells its service manager by exiting. Without one,
which would start it again, it keeps trying."""

STORE_RESERVE_BYTES = 16 * MIB
"""SQLite must create files to open a store. Without this reserve, a lone node could not start on a full disk."""

RESERVE_SECONDS = 60.0


async def run_node(
    runtime: Runtime,
    plan: Plan,
    supervise: Callable[[Runtime, Plan, str, Sequence[Member]], NodeSupervisor] | None = None,
) -> int:
    """Run the node until a stop signal, and return its exit code.

    Raises `ConfigurationError`, `StartError` or `OSError` before any process has started.
    """
    address = await checks.check_address(runtime, plan)
    if not plan.options.is_joined:
        await checks.check_is_no_copy(runtime, plan, address)
    checks.check_disks(runtime, plan)
    await checks.check_servers(runtime, plan)
    if not plan.options.is_joined:  # a node with a join file has checked before it wrote its certificates
        await checks.check_formats(runtime, plan.config)
    members, options = Members(plan, address, runtime.environ()).all(), plan.options
    supervisor = (supervise or NodeSupervisor)(runtime, plan, address, members)
    server = supervisor.status.server(options.status_host)
    try:
        await server.start(options.status_host, options.status_port, "pass another --status-address")
        for line in describe(plan, address, supervisor.members()):
            write_line(sys.stdout, line)
        for path in left_out(plan.config, runtime.files, len(plan.bookies)):
            log.warning("%s is not served: decommission its bookie and delete it, or raise --bookies", path)
        if (emptied := checks.emptied_directories(plan)) and not options.refill:
            advice = checks.refill_advice(plan)
            log.warning("no data in %s: mount the disk, or if its data is lost, %s", ", ".join(emptied), advice)
        return await supervisor.run()
    finally:
        await server.close()


def describe(plan: Plan, address: str, members: Sequence[Member]) -> Iterator[str]:
    """Yield lines that say what the node has chosen."""
    config, options, resources, ports = plan.config, plan.options, plan.resources, list(plan.bookies)
    sizes = f"{resources.memory / GIB:.1f} GiB of memory and {resources.disk / GIB:.0f} GiB of disk"
    chosen = f"for {resources.cores} cores, {sizes}"
    reason = "as requested" if options.bookies else "as many as before" if plan.has_data else chosen
    span = f"{ports[0]}" + (f"-{ports[-1]}" if len(ports) > 1 else "")
    rate = f"{config.compactionRateByBytes / MIB:.0f} MiB/s" if config.isThrottleByBytes else "the configured rate"
    scheme = "https" if config.httpServerTlsEnable else "http"
    host = f"[{options.status_host}]" if ":" in options.status_host else options.status_host
    rows = {
        "metadata": plan.uri,
        "bookies": f"{len(ports)} at {config.advertisedAddress or address}:{span}, {reason}",
        "journal": ", ".join(config.journalDirectories),
        "ledgers": f"{', '.join(config.ledgerDirectories)}, compacted at {rate} per bookie",
        "backups": f"{plan.directory.backups}, every {options.backup_seconds:g} s",
        "processes": ", ".join(member.name for member in members),
        "status": f"{scheme}://{host}:{options.status_port}/ready and /metrics",
        "settings": f"{plan.directory.conf}",
    }
    yield from (f"{name + ':':11}{value}" for name, value in rows.items())
    if plan.is_lone:
        yield "This is a lone node: all copies and backups are on this machine, and are lost with its disk."
    if plan.is_lone and len(ports) < LONE_BOOKIES:
        yield f"Default ledgers, streams and topics need {LONE_BOOKIES} bookies: raise --bookies, or lower quorums."


class NodeSupervisor(Supervisor):
    """At a node's first start, any failure stops it. Later, whatever can run keeps running."""

    what = "processes"

    def __init__(self, runtime: Runtime, plan: Plan, address: str, members: Sequence[Member]) -> None:
        super().__init__([member.child for member in members], plan.options.hang_seconds)
        self.status = Status(runtime, plan.config, self.members, self.metrics, self.warnings)
        self._members = members
        self._runtime = runtime
        self._plan = plan
        self._address = address
        self._instance_id: str | None = None
        self._recorded = plan.record
        self._one_probe = asyncio.Lock()
        self._reserve = Reserve(runtime.files, str(plan.directory.path), STORE_RESERVE_BYTES if plan.is_lone else 0)

    def members(self) -> Sequence[Member]:
        return self._members

    def metrics(self) -> str:
        """Return the metrics of the node itself."""
        return ""

    def warnings(self) -> Sequence[str]:
        """Return the problems that must not take the node out of service."""
        return ()

    async def run(self) -> int:
        tasks = TaskScope(self._runtime, "node")
        if self._plan.is_lone:
            tasks.spawn(self._keep_reserve(), name="reserve")
        try:
            return await super().run()
        finally:
            await tasks.close()

    async def _keep_reserve(self) -> None:
        while True:
            with suppress(OSError):
                self._reserve.restore()
            await asyncio.sleep(RESERVE_SECONDS)

    async def before_start(self) -> None:
        with suppress(OSError):
            self._reserve.release_if_low()  # not earlier, or the program that fills the disk would take the space
        async with self._one_probe:
            known_id = self._instance_id
            self._instance_id = await checks.await_cluster(self._runtime, self._plan, known_id=known_id)
            if known_id is None and not (self._plan.record or self._plan.cookies):  # backups alone are no data
                await self.check_is_new()

    async def check_is_new(self) -> None:
        await checks.check_is_new(self._runtime, self._plan, self._address)

    def failure_code(self, child: Child, code: int) -> int | None:
        if self._plan.record is None and not child.was_ready:
            is_invalid = code == (ExitCode.INVALID_CONF if child.is_bookie else EXIT_USAGE)
            return ExitCode.INVALID_CONF if is_invalid else ExitCode.SERVER_EXCEPTION
        hopeless = all(not bookie.was_ready and bookie.failures >= START_ATTEMPTS for bookie in self.bookies)
        return ExitCode.SERVER_EXCEPTION if hopeless and notification.VARIABLE in self._runtime.environ() else None

    def on_change(self) -> None:
        is_complete = all(child.is_ready for child in self.children)
        if is_complete or self._plan.record is not None:
            self._record()
        if is_complete:
            write_line(sys.stdout, "node is ready")
        is_settled = all(child.attempted.is_set() for child in self.children)
        if is_settled and any(bookie.is_ready for bookie in self.bookies):
            notification.notify_ready()  # despite a failed process, or the service manager would stop the others

    def _record(self) -> None:
        """Record the options once a bookie has accepted them."""
        assert self._instance_id is not None
        record = self._plan.new_record(self._instance_id)
        if record != self._recorded and any(bookie.is_ready for bookie in self.bookies):
            try:
                self._plan.directory.write_record(record)
                self._recorded = record
            except OSError as error:
                log.warning("cannot record the node's options in %s: %s", self._plan.directory.path, error.strerror)
