"""Runs this machine's etcd member while the cluster lists it (spec cluster §4).

A member runs only on its own data, or as a learner that has never started. It never starts a new cluster.
"""

from __future__ import annotations

import asyncio
import logging
import math
import signal
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property

from ...bookie.storage.reserve import Reserve
from ...errors import ConfigurationError
from ...processes.hangs import HangDetector
from ...processes.supervisor import PAUSES, Child
from ...runtime import Runtime
from ...runtime.waiting.backoff import Pauses
from ..addresses import redirections
from ..defaults import MIB
from ..join_file import JoinFile, loopback_address
from ..plan import NodeOptions
from .membership import may_start_empty
from .process import EtcdProcess
from .program import Program
from .registry import RETIRED, View
from .relay import Relay
from .storage import MemberStorage

log = logging.getLogger(__name__)

RESERVE_BYTES = 256 * MIB
"""Room for four of etcd's log files."""

RESERVE_SHARE = 64
"""The reserve is at most 1/64 of the disk, so that its release does not make read-only bookies writable."""

RESPONSE_SECONDS = 20.0
"""How long one response counts as a heartbeat. A round of the node's checks can take nearly that long."""

FAILED_STARTS = 3

VERSION_SECONDS = 8.0
"""How long the program may take to print its version. One that hangs must not cost the node its lease."""

LOOKUP_PAUSE = 10
"""A failed search for the program is repeated after this many times its duration."""


class LocalMember:
    """The member's process and data. Methods raise `OSError`."""

    def __init__(
        self, runtime: Runtime, join: JoinFile, storage: MemberStorage, tls_flags: Sequence[str], options: NodeOptions
    ) -> None:
        self._runtime = runtime
        self._join = join
        self._options = options
        self._flags = [*tls_flags, "--initial-cluster-state=existing", f"--quota-backend-bytes={options.etcd_quota}"]
        self._process: EtcdProcess | None = None
        self._one_change = asyncio.Lock()
        self._pauses = Pauses(PAUSES)
        self._next_start = self._responded_at = -math.inf
        self._failed_starts, self._failing_since = 0, math.inf
        self._lookup_failure, self._next_lookup = "", -math.inf
        self._relay = Relay(runtime, join.etcd_port + 1, self._routes)
        self.storage = storage
        self.quota = options.etcd_quota
        self.child = Child("etcd", (), {})
        """The member's state for the status address."""
        self.version: tuple[int, ...] = ()
        """The version of the running process."""
        self.on_exit: Callable[[], None] = lambda: None

    @property
    def id(self) -> int:
        return self.storage.record.member

    @property
    def is_running(self) -> bool:
        return self._process is not None

    @property
    def join(self) -> JoinFile:
        """The join file, with the addresses that the node has learned since."""
        return self._join.knowing(self.storage.record.addresses)

    def _routes(self) -> dict[str, str]:
        """Map the present and former addresses of all machines to the present ones."""
        join, record = self.join, self.storage.record
        hosts = [each for each in (*record.hosts, *(join.addresses or ())) if record.states.get(each) != RETIRED]
        return {at: at for at in map(join.address_of, hosts)} | redirections(hosts, record.addresses, join.addresses)

    async def find_program(self, timeout: float = VERSION_SECONDS) -> Program:
        """Return the installed etcd. Raises `ConfigurationError` if this machine cannot run it in its cluster."""
        if (began := self._runtime.now()) < self._next_lookup:
            raise ConfigurationError(self._lookup_failure)
        try:
            program = await asyncio.to_thread(Program.find, self._runtime.environ(), timeout)
        except ConfigurationError as error:
            self._lookup_failure, self._next_lookup = str(error), began + LOOKUP_PAUSE * (self._runtime.now() - began)
            raise
        program.check(self.storage.record.cluster_version, self.storage.record.member_version)
        return program

    def check_ports(self) -> None:
        """Raise `ConfigurationError` if another program has one of etcd's ports."""
        for port in self._join.etcd_port, self._join.etcd_port + 1:
            try:
                socket.create_server((loopback_address(self._join.address) or "", port)).close()
            except OSError as error:
                raise ConfigurationError(
                    f"etcd cannot listen on port {port} ({str(error.strerror).partition(' (')[0]}): the node runs its "
                    "own etcd, so stop any other, on Debian with `systemctl disable --now etcd`"
                ) from None

    def note_response(self) -> None:
        self._responded_at = self._runtime.now()

    def note_serving(self) -> None:
        self._pauses.reset()
        self._failed_starts, self._failing_since = 0, math.inf

    @cached_property
    def _reserve(self) -> Reserve:
        files, path = self._runtime.files, str(self.storage.path)  # which exists only after the node's proof
        return Reserve(files, path, min(RESERVE_BYTES, files.disk_usage(path).total // RESERVE_SHARE))

    def keep_reserve(self) -> None:
        with suppress(OSError):
            self._reserve.release_if_low()
            self._reserve.restore()

    async def follow(self, view: View | None, *, may_join: bool) -> None:
        """Start, stop or replace the member as the cluster's state requires. Without a view, only resume it.

        Also raises `ConfigurationError` if etcd cannot start.
        """
        async with self._one_change:
            if self._process is not None and self._process.ended.done():
                self._note_exit(self._process, view)
            if view is not None:
                self._relay.retain({each.address for each in view.members})
                await self._adopt(view, may_join=may_join)
            is_due = self.id and not self.is_running and self._runtime.now() >= self._next_start
            if is_due and self.storage.has_data:
                await self._start({self._join.host: self._join.address})
            elif is_due and view and (own := view.member_on(self._join.host)) and may_start_empty(own):
                self.storage.remove(self.storage.data)
                await self._start({each.host: each.address for each in view.members})

    async def stop(self) -> None:
        """Stop the process until the next `follow`."""
        async with self._one_change:
            await self._stop()

    async def close(self) -> None:
        await self.stop()
        await self._relay.close()

    async def _stop(self) -> None:
        if self._process is not None:
            await self._process.stop()
        self._process, self.child.is_ready = None, False

    def _note_exit(self, process: EtcdProcess, view: View | None) -> None:
        self._process, self.child.is_ready = None, False
        if view is None or any(each.id == self.id for each in view.members):  # a removed member exits by itself
            now, pause = self._runtime.now(), self._pauses.next()
            self.child.failures += 1
            self._failed_starts, self._failing_since = self._failed_starts + 1, min(self._failing_since, now)
            self._next_start = now + pause
            log.error("etcd ended with exit code %d: restarting it in %g s", process.ended.result(), pause)

    async def _adopt(self, view: View, *, may_join: bool) -> None:
        own, storage = view.member_on(self._join.host), self.storage
        failing = self._runtime.now() - self._failing_since if self._failed_starts >= FAILED_STARTS else -math.inf
        if view.generation > storage.record.generation:
            await self._give_up("the cluster was recovered without it", keep=True)
            storage.save(replace(storage.record, generation=view.generation, cluster_version=()))
        elif own is None or own.id != self.id:
            await self._give_up("the cluster has removed it", keep=False)
        elif not (self.is_running or storage.has_data or may_start_empty(own)):
            await self._give_up("its data is lost", keep=True)
        elif not self.is_running and failing >= self._options.replace_seconds:
            await self._give_up("it keeps failing", keep=True)
        if own is not None and not self.id and may_join and may_start_empty(own):
            storage.save(replace(storage.record, member=own.id))
            storage.set_aside_unused()
            log.info("joining etcd as a learner")

    async def _give_up(self, reason: str, *, keep: bool) -> None:
        if not self.id:
            return
        await self._stop()
        log.log(logging.WARNING if keep else logging.INFO, "giving up etcd member %x, because %s", self.id, reason)
        data = self.storage.data
        self.storage.save(replace(self.storage.record, member=0, member_version=()))
        if not keep:
            await asyncio.to_thread(self.storage.remove, data)
        await asyncio.to_thread(self.storage.set_aside_unused)
        self.note_serving()
        self._next_start = -math.inf

    async def _start(self, peers: Mapping[str, str]) -> None:
        self.check_ports()
        program = await self.find_program()
        routes, environment = self._routes(), {**program.environment}
        if left := {old: new for old, new in routes.items() if old != new}:
            # An exemption also covers the names below it, so it must not hide one that needs the relay.
            direct = {new for new in routes.values() if not any(old.endswith(f".{new}") for old in left)}
            environment |= await self._relay.variables(sorted(direct))
        former = [old for old, new in left.items() if new == self._join.address]
        command = program.command(self._join, self.storage.data, peers, self._flags, former=former)
        process = self._process = await EtcdProcess.start(self._runtime, command, environment)
        self.version = program.version
        watch = self._runtime.spawn(self._end_if_hung(process), name="etcd-hangs")
        process.ended.add_done_callback(lambda _: watch.cancel())
        process.ended.add_done_callback(lambda _: self.on_exit())

    async def _end_if_hung(self, process: EtcdProcess) -> None:
        detector = HangDetector(process.pid, self._options.hang_seconds)
        started_at = self._responded_at = self._runtime.now()
        while not detector.hangs:
            await asyncio.sleep(detector.interval)
            is_recent = self._runtime.now() - self._responded_at < RESPONSE_SECONDS
            detector.check(had_heartbeat=is_recent, is_starting=self._responded_at == started_at)
        log.error("etcd has hung for %g s: ending it", self._options.hang_seconds)
        process.send_signal(signal.SIGKILL)
