"""Gathers the evidence for `identity.verdict`. Its only write is a request for a call back, which expires."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import math
import socket
from contextlib import closing, suppress
from pathlib import Path

from ..errors import ConfigurationError, MetadataError, text_of
from ..metadata.stores.etcd.connection import QuotaExceeded
from ..runtime import Runtime
from . import checks
from .etcd.keeper import LEASE_SECONDS
from .etcd.registry import CALL_REQUEST, CALLS, CallRequest, Registry, View
from .etcd.storage import MachineRecord
from .identity.calls import Callee, call
from .identity.verdict import Doubt, Evidence, History, Peers, Reach, doubt
from .join_file import JoinFile
from .plan import Plan

log = logging.getLogger(__name__)

PAUSE_SECONDS = 1.0

ELECTION_SECONDS = 4.0
"""How long etcd must fail to respond before the peers count as absent."""

SUSPECT_SECONDS = 3 * LEASE_SECONDS
"""Longer than the report of a killed node lasts, and than peers usually cache its address."""

MAX_CALLS = 64


class Proof:
    """One start's attempts to prove the machine's identity."""

    def __init__(self, runtime: Runtime, plan: Plan, join: JoinFile, record: MachineRecord, registry: Registry) -> None:
        self._runtime = runtime
        self._plan = plan
        self._join = join
        self._record = record
        self._registry = registry
        self._callee = Callee(runtime, join.address, plan.config.bookiePort)
        self._instance = instance_of(runtime, plan.directory.path)
        self._surroundings = ""
        self._absent_since = self._refuted_since = math.inf
        self._is_suspect = self._is_store_full = False

    @property
    def has_found_cluster(self) -> bool:
        """Whether the other machines served etcd at the last attempt."""
        return self._absent_since == math.inf

    async def establish(self, stopping: asyncio.Event) -> str | None:
        """Wait without limit for the proof, and return the surroundings, or None if the node is stopped first.

        Raises `ConfigurationError` or `StartError`.
        """
        reported = ""
        with closing(self._callee):
            while problem := await self._attempt():
                if problem != reported:
                    log.warning("waiting: %s", reported := problem)
                await asyncio.sleep(PAUSE_SECONDS)
                if stopping.is_set():
                    return None
        return self._surroundings

    async def _attempt(self) -> str:
        """Return the reason to wait, or an empty string."""
        join, callee = self._join, self._callee
        if view := await self._find_cluster():
            check_not_moved(join, view)
        try:
            resolved = min(await self._runtime.network.resolve_all(join.address))
        except OSError as error:
            remedy = f"correct DNS, or run `bookkeeper cluster move {join.host}=NEW`"
            return f"cannot resolve this machine's address {join.address} ({text_of(error)}): if this lasts, {remedy}"
        await checks.check_address(self._runtime, self._plan)
        self._surroundings = _surroundings(self._runtime, resolved)
        try:
            reach, peers, has_twin = await callee.reach(), self._peers(view), self._has_twin(view)
            found = doubt(Evidence(reach, self._history(), peers, callee.called.is_set(), has_twin, self._is_suspect))
            self._note(found)
            if view and peers is Peers.CALLING and found not in (None, Doubt.TWIN):
                await self._ask_for_call(view)
        except OSError as error:
            return f"cannot check that {join.address}:{callee.port} leads to this node: {text_of(error)}"
        path = self._plan.directory.path
        return (
            found.value.format(host=join.host, address=join.address, port=callee.port, directory=path) if found else ""
        )

    async def _find_cluster(self) -> View | None:
        with suppress(MetadataError):
            view = await self._registry.search(self._record.hosts)
            if view.generation >= self._record.generation:
                self._absent_since = math.inf
                return view
        self._absent_since = min(self._absent_since, self._runtime.now())
        return None

    def _history(self) -> History:
        if self._record.surroundings is None:
            return History.UNRECORDED if self._plan.has_data else History.EMPTY
        return History.UNCHANGED if self._record.surroundings == self._surroundings else History.CHANGED

    def _peers(self, view: View | None) -> Peers:
        if view is None:
            return Peers.ABSENT if self._runtime.now() - self._absent_since >= ELECTION_SECONDS else Peers.UNKNOWN
        has_running_peer = any(host != self._join.host for host in view.present)
        if has_running_peer and not self._is_store_full:
            return Peers.CALLING
        return Peers.SILENT

    def _has_twin(self, view: View | None) -> bool:
        report = view.present.get(self._join.host) if view else None
        return report is not None and report.instance != self._instance

    def _note(self, found: Doubt | None) -> None:
        now = self._runtime.now()
        self._refuted_since = min(self._refuted_since, now) if found in (Doubt.TWIN, Doubt.UNCALLED) else math.inf
        self._is_suspect |= now - self._refuted_since >= SUSPECT_SECONDS

    async def _ask_for_call(self, view: View) -> None:
        callee = self._callee
        await callee.listen()
        if callee.token not in view.calls:
            request = CALL_REQUEST.encode(CallRequest(callee.address, callee.port))
            try:
                lease = await self._registry.grant(view.source, LEASE_SECONDS)
                await self._registry.put(view.source, CALLS + callee.token, request, lease)
            except MetadataError as error:
                self._is_store_full = isinstance(error, QuotaExceeded)


class Caller:
    """The side of a running node."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._reached: set[str] = set()

    async def call_back(self, view: View) -> None:
        """Call each starting node that has asked for it, and that this node has not reached yet."""
        self._reached &= view.calls.keys()
        tokens = sorted(view.calls.keys() - self._reached)[:MAX_CALLS]
        await asyncio.gather(*(self._call(token, view.calls[token]) for token in tokens))

    async def _call(self, token: str, request: CallRequest) -> None:
        if await call(self._runtime, request.address, request.port, token, confirm=True) is Reach.SELF:
            self._reached.add(token)


def check_not_moved(join: JoinFile, view: View) -> None:
    """Raise `ConfigurationError` if the machine has served at a newer address than this node has."""
    if (newest := join.knowing(view.addresses).address) != join.address:
        raise ConfigurationError(
            f"{join.host} has moved from {join.address} to {newest}: if this machine is at that address, use a new "
            f"join file from `bookkeeper cluster invite {join.host}`. Otherwise it is a copy, and must not run"
        )


def instance_of(runtime: Runtime, directory: Path) -> str:
    """Identify a directory on the running kernel. Its lock shows that an earlier node with this value has ended."""
    status = directory.stat()
    return _digest(_read("/proc/sys/kernel/random/boot_id") or runtime.hostname(), status.st_dev, status.st_ino)


def _surroundings(runtime: Runtime, resolved: str) -> str:
    source, family = "", socket.AF_INET6 if ":" in resolved else socket.AF_INET
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((resolved, 1))  # selects a route, and sends nothing
        source = probe.getsockname()[0]
    return _digest(_read("/etc/machine-id"), runtime.hostname(), resolved, source)


def _read(path: str) -> bytes:
    with suppress(OSError):
        return Path(path).read_bytes()
    return b""


def _digest(*values: object) -> str:
    return hashlib.sha256(repr(values).encode()).hexdigest()[:32]
