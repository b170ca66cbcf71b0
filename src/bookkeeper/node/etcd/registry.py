"""Reads and changes etcd's members, and the nodes' own keys (spec cluster §2).

/nodes/cluster          the cluster's id and generation
/nodes/states/HOST      "active", "refilling", "retiring" or "retired"
/nodes/present/HOST     a running node's report, under its lease
/nodes/addresses/HOST   the address of a machine that has moved
/nodes/calls/TOKEN      a starting node's request for a call back, under a lease
/nodes/turn             the machine that may disturb etcd now, under a lease of its own

These keys are outside the metadata's scope, so they work during a restore, and no backup has them.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlsplit

from ...config import ServerConfiguration
from ...errors import CorruptMetadata, MetadataError, ServiceUnavailable
from ...metadata.stores.etcd import messages
from ...metadata.stores.etcd.connection import Connection
from ...metadata.stores.etcd.following import NAME_PREFIX
from ...metadata.stores.etcd.keys import prefixed
from ...metadata.stores.etcd.nodes import UPGRADED_VERSION
from ...record_format import RecordFormat
from ...runtime import Runtime
from ..addresses import Address, Addresses, machine_at
from ..join_file import JoinFile
from .membership import VOTERS, Action, Change, EtcdMember

CALL_SECONDS = 4.0
CATCH_UP_SECONDS = 0.3

STRAGGLER_SECONDS = 1.0
"""How long a search waits for further machines after the first response."""

PREFIX = "/nodes/"
CLUSTER, STATES, PRESENT, TURN = "cluster", "states/", "present/", "turn"
ADDRESSES, CALLS = "addresses/", "calls/"
ACTIVE, REFILLING, RETIRING, RETIRED = "active", "refilling", "retiring", "retired"


@dataclass(frozen=True)
class ClusterRecord:
    cluster: str
    generation: int
    """Rises with each recovery from a lost majority."""
    v: int = UPGRADED_VERSION
    """Version 1 has the same fields, and also admits the nodes of release 0.5.0."""


@dataclass(frozen=True)
class Presence:
    """A running node's report."""

    problem: str
    """The reason why it cannot run a new member, or empty."""
    member: int
    """The id of its member, once that is durable and has served, or 0."""
    disowned: int
    """The id of a member at its address that it will never run, or 0."""
    is_ready: bool
    """Whether all of its bookies serve."""
    level: int | None = None
    """The format level of its release. Release 0.5.0 reports none."""
    instance: str | None = None
    """Identifies its directory on a running kernel."""
    is_member_down: bool | None = None
    """Whether it has a member that does not serve."""


@dataclass(frozen=True)
class CallRequest:
    address: str
    port: int


CLUSTER_RECORD = RecordFormat(ClusterRecord, "cluster record", latest=UPGRADED_VERSION)
PRESENCE = RecordFormat(Presence, "node's report", optional=["instance", "is_member_down", "level"])
ADDRESS = RecordFormat(Address, "machine's address")
CALL_REQUEST = RecordFormat(CallRequest, "request for a call back")


@dataclass(frozen=True)
class View:
    """The cluster's state, from a member with a quorum."""

    source: str
    generation: int
    members: Sequence[EtcdMember]
    states: Mapping[str, str]
    present: Mapping[str, Presence]
    addresses: Addresses = field(default_factory=dict)
    calls: Mapping[str, CallRequest] = field(default_factory=dict)

    @property
    def voters(self) -> list[EtcdMember]:
        return [each for each in self.members if not each.is_learner]

    @property
    def serving_voters(self) -> int:
        serving = {each.member for each in self.present.values() if not (each.problem or each.is_member_down)}
        return sum(each.id in serving for each in self.voters)

    @property
    def machines(self) -> list[str]:
        """The machines that have started and are not retired, voters first."""
        voters = {each.host for each in self.voters}
        return sorted(voters) + sorted(h for h, state in self.states.items() if state != RETIRED and h not in voters)

    @property
    def willing(self) -> set[str]:
        return {host for host, each in self.present.items() if not each.problem}

    @property
    def leaving(self) -> set[str]:
        return {host for host, state in self.states.items() if state in (RETIRING, RETIRED)}

    def hosts(self, known: Iterable[str]) -> tuple[str, ...]:
        """Return where to look for etcd. While voters are missing, `known` machines that have yet to start count."""
        expected = [host for host in known if host not in self.states and len(self.voters) < VOTERS]
        return tuple(dict.fromkeys([*self.machines, *expected]))

    def member_on(self, host: str) -> EtcdMember | None:
        return next((each for each in self.members if each.host == host), None)


class Registry:
    """Connections to the etcd of each machine, at its newest known address. Calls raise `MetadataError`."""

    def __init__(self, runtime: Runtime, join: JoinFile, config: ServerConfiguration) -> None:
        self._runtime = runtime
        self._join = join
        self._settings = {key: getattr(config, key) for key in ("etcdCaFile", "etcdCertFile", "etcdKeyFile")}
        self._connections: dict[str, Connection] = {}

    def at(self, host: str) -> Connection:
        address = f"{self._join.address_of(host)}:{self._join.etcd_port}"
        if address not in self._connections:
            self._connections[address] = Connection([address], self._runtime, self._settings, CALL_SECONDS)
        return self._connections[address]

    async def aclose(self) -> None:
        while self._connections:
            await self._connections.popitem()[1].close()

    async def read(self, host: str) -> View:
        """Read the cluster's state at one machine. The linearizable read also brings its member list up to date."""
        start, end = prefixed(PREFIX.encode())
        response = await self.at(host).call(messages.RANGE, {"key": start, "range_end": end})
        found = {each.key.decode(errors="replace").removeprefix(PREFIX): each for each in response.kvs}
        record = CLUSTER_RECORD.decode(found[CLUSTER].value, PREFIX + CLUSTER) if CLUSTER in found else None
        if record is None or record.cluster != self._join.cluster:
            raise ServiceUnavailable(f"etcd at {host} belongs to another cluster")

        def below(prefix: str) -> list[tuple[str, bytes]]:
            return [(key.removeprefix(prefix), each.value) for key, each in found.items() if key.startswith(prefix)]

        states = {name: value.decode(errors="replace") for name, value in below(STATES)}
        present = {name: report for name, value in below(PRESENT) if (report := PRESENCE.decode_or_none(value))}
        addresses = {name: ADDRESS.decode(value, PREFIX + ADDRESSES + name) for name, value in below(ADDRESSES)}
        calls = {token: call for token, value in below(CALLS) if (call := CALL_REQUEST.decode_or_none(value))}
        self._join = self._join.knowing(addresses)
        members, machines = [], [name for name, state in states.items() if state != RETIRED]
        for each in (await self.at(host).call(messages.MEMBER_LIST, {})).members:
            address = urlsplit(each.peer_urls[0]).hostname or ""
            is_named = each.name.startswith(NAME_PREFIX)
            name = each.name.removeprefix(NAME_PREFIX) if is_named else machine_at(address, machines, addresses)
            members.append(EtcdMember(each.id, name, each.is_learner, bool(each.name), address))
        return View(host, record.generation, members, states, present, addresses, calls)

    async def search(self, hosts: Iterable[str]) -> View:
        """Ask these machines and those of the join file, and return a view of the latest generation."""
        views: list[View] = []
        errors: list[MetadataError] = []

        async def read(host: str) -> None:
            try:
                views.append(await self.read(host))
                if len(views) == 1:
                    limit.reschedule(asyncio.get_running_loop().time() + STRAGGLER_SECONDS)
            except MetadataError as error:
                errors.append(error)

        with suppress(TimeoutError):
            async with asyncio.timeout(None) as limit:
                await asyncio.gather(*map(read, dict.fromkeys([*hosts, *self._join.hosts])))
        if views:
            return max(views, key=lambda view: view.generation)
        for error in errors:
            if isinstance(error, CorruptMetadata):  # etcd works, so the remedies below would do harm
                raise ServiceUnavailable(str(error)) from error
        texts = sorted(map(str, errors))[:5]
        causes = "; ".join(re.sub(r"; check .*| \(if this persists.*", "", each) for each in texts)
        raise ServiceUnavailable(
            f"no machine serves the cluster's etcd ({causes}): start the nodes, and check that the join file is "
            "current. If their addresses have changed, run `bookkeeper cluster move`. "
            "If most voters have lost their data, run `bookkeeper cluster recover`"
        )

    async def status(self, host: str) -> Any:
        """Return the status of a machine's member, or None if it does not respond or has no leader."""
        with suppress(MetadataError):
            return await self.at(host).call(messages.STATUS, {})
        return None

    async def is_alive(self, host: str) -> bool:
        """Return whether a machine's member responds to peers, which it also does without a quorum."""
        address = f"{self._join.address_of(host)}:{self._join.etcd_port + 1}"
        return bool(await Connection([address], self._runtime, self._settings, CALL_SECONDS).page("/version"))

    async def current(self, view: View) -> dict[int, Any]:
        """Return the status of each member that has applied what the view's source has committed."""
        self._join = self._join.knowing(view.addresses)
        committed = (await self.at(view.source).call(messages.STATUS, {})).raft_index

        async def check(member: EtcdMember) -> Any:
            status: Any = await self.status(member.host) if member.has_started else None
            if status is not None and status.applied_index < committed:
                await asyncio.sleep(CATCH_UP_SECONDS)
                status = await self.status(member.host)
            is_own = status is not None and status.header.member_id == member.id
            return status if is_own and status.applied_index >= committed else None

        statuses = await asyncio.gather(*map(check, view.members))
        return {each.header.member_id: each for each in statuses if each is not None}

    async def cluster_version(self, host: str) -> tuple[int, ...]:
        """Return the minor release that all members have reached, or () if that is unknown."""
        found = re.search(r'"etcdcluster":\s*"(\d+)\.(\d+)', await self.at(host).page("/version"))
        return tuple(map(int, found.groups())) if found else ()

    async def put(self, host: str, key: str, value: bytes, lease: int = 0, *, expected: bytes | None = None) -> bool:
        """Write a key, and return whether it had the `expected` value. An empty one stands for a missing key."""
        name = (PREFIX + key).encode()
        request: messages.Fields = {"success": [{"put": {"key": name, "value": value, "lease": lease}}]}
        if expected is not None:
            has_value = {"result": messages.EQUAL, "target": messages.VALUE, "key": name, "value": expected}
            request["compare"] = [has_value if expected else messages.has_revision(name, 0)]
        return bool((await self.at(host).call(messages.TXN, request, write=True)).succeeded)

    async def grant(self, host: str, seconds: int) -> int:
        """Return a new lease."""
        return int((await self.at(host).call(messages.GRANT, {"ttl": seconds})).id)

    async def update_member(self, host: str, member: int, address: str) -> None:
        request = {"id": member, "peer_urls": [self._join.peer_url(address)]}
        await self.at(host).call(messages.MEMBER_UPDATE, request, write=True)

    async def delete(self, host: str, key: str) -> None:
        await self.at(host).call(messages.TXN, {"success": [{"delete": {"key": (PREFIX + key).encode()}}]}, write=True)

    async def apply(self, host: str, change: Change) -> None:
        if change.action is Action.ADD:
            request = {"peer_urls": [self._join.peer_url(self._join.address_of(change.host))], "is_learner": True}
            await self.at(host).call(messages.MEMBER_ADD, request, write=True)
        else:
            method = {Action.PROMOTE: messages.MEMBER_PROMOTE, Action.REMOVE: messages.MEMBER_REMOVE}.get(change.action)
            await self.at(host).call(method or messages.MOVE_LEADER, {"id": change.member}, write=True)
