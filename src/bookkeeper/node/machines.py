"""Lists, invites, refills and retires the machines of a running cluster (spec cluster §6).

Each operation only sets a machine's state in etcd and waits for the nodes, so it can be interrupted and repeated.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass, replace

from ..administration.admin import Admin, connect_admin
from ..administration.bookies import BookieState
from ..administration.progress import Progress, ProgressCallback
from ..config import ServerConfiguration
from ..errors import (
    BookieNotFoundError,
    IllegalOpError,
    MetadataError,
    MetadataUnavailableError,
    NotFoundError,
    UnsafeOperationError,
)
from ..metadata.cluster_state.tier_record import is_tiered
from ..metadata.ledger_metadata import LedgerMetadata
from ..runtime import Runtime
from ..types import BookieId
from .addresses import address_of
from .etcd.membership import VOTERS
from .etcd.registry import ACTIVE, REFILLING, RETIRED, RETIRING, STATES, Registry, View
from .join_file import JoinFile

POLL_SECONDS = 1.0
ELECTION_ATTEMPTS = 5
RETIRE_ATTEMPTS = 6

PATIENCE_SECONDS = 900.0
"""How long retiring waits for one step of the nodes."""


@dataclass(frozen=True)
class MachineStatus:
    """A row of `cluster status`."""

    host: str
    state: str
    node: str
    """One of "ready", "starting" and "down"."""
    role: str
    """One of "leader", "voter", "learner" and "spare"."""
    etcd: str
    """The version of a member that is up to date, or the reason why the machine cannot serve as one."""
    address: str = ""


@asynccontextmanager
async def open_machines(
    runtime: Runtime, join: JoinFile, settings: Mapping[str, str] | None = None
) -> AsyncIterator[Machines]:
    """Connect with the credentials of a join file. `settings` can add a placement policy."""
    with join.authority().client_settings() as credentials:
        config = ServerConfiguration.from_mapping({**(settings or {}), **credentials})
        async with aclosing(Registry(runtime, join, config)) as registry:
            yield Machines(runtime, join, config, registry)


async def locate(runtime: Runtime, join: JoinFile) -> tuple[JoinFile, list[str]]:
    """Return the join file with today's addresses, and the machines that have started and are not retired."""
    async with open_machines(runtime, join) as machines:
        view = await machines.view()
        return machines.join, view.machines


class Machines:
    """Methods raise `BookKeeperError`."""

    def __init__(self, runtime: Runtime, join: JoinFile, config: ServerConfiguration, registry: Registry) -> None:
        self._runtime = runtime
        self._config = config
        self._registry = registry
        self.join = join
        """The join file, with the addresses of the latest view."""

    async def view(self, attempts: int = ELECTION_ATTEMPTS) -> View:
        try:
            view = await self._registry.search(self.join.hosts)
        except MetadataError:
            if attempts == 1:
                raise
            await asyncio.sleep(POLL_SECONDS)
            return await self.view(attempts - 1)
        self.join = replace(self.join.knowing(view.addresses), hosts=view.hosts(self.join.hosts))
        return view

    async def statuses(self) -> list[MachineStatus]:
        view, rows = await self.view(), []
        current = await self._registry.current(view)
        for host in sorted(view.machines):
            member, report = view.member_on(host), view.present.get(host)
            role, etcd = "spare", report.problem if report else ""
            if member is not None:
                status = current.get(member.id)
                role = (
                    "learner" if member.is_learner else "leader" if status and status.leader == member.id else "voter"
                )
                etcd = status.version if status else etcd or "unavailable"
            node = "down" if report is None else "ready" if report.is_ready else "starting"
            rows.append(
                MachineStatus(host, view.states.get(host, ACTIVE), node, role, etcd, address_of(host, view.addresses))
            )
        return rows

    async def invite(self, host: str) -> JoinFile:
        """Return a machine's join file. This also takes back its retirement."""
        view = await self.view()
        for other in {*view.machines} - {host}:
            if (taken := self.join.address_of(other)) in (host, self.join.address_of(host)):
                raise IllegalOpError(f"{taken} is the address of the machine {other}: invite that name, or a new one")
        if view.states.get(host) == RETIRING:
            await self._set_state(host, ACTIVE)
        elif view.states.get(host) == RETIRED:
            await self._registry.delete(view.source, STATES + host)
        return replace(self.join, host=host, hosts=tuple(dict.fromkeys([*self.join.hosts, host])))

    async def refill(self, host: str) -> None:
        """Let a machine's bookies start once on empty disks."""
        view = await self.view()
        async with connect_admin(self.join.uri, config=self._config, runtime=self._runtime) as admin:
            await self._bookies_of(admin, view, host)
        if host in view.leaving:
            raise IllegalOpError(f"{host} is {view.states[host]}: first run `bookkeeper cluster invite {host}`")
        await self._set_state(host, REFILLING)

    async def retire(self, host: str, rate: int, progress: ProgressCallback) -> None:
        """Move a machine's vote and data to the others, and then stop its node for good."""
        view = await self.view()
        async with connect_admin(self.join.uri, config=self._config, runtime=self._runtime) as admin:
            bookies = await self._bookies_of(admin, view, host)
            if view.states.get(host) != RETIRED:
                self._check_votes(view, host)
                await _check_data(admin, view, host, bookies)
                await self._set_state(host, RETIRING)
            for attempt in range(1, RETIRE_ATTEMPTS + 1):
                try:
                    await self._take_out(admin, host, bookies, rate, progress)
                    return
                except (MetadataUnavailableError, BookieNotFoundError, UnsafeOperationError):
                    if attempt == RETIRE_ATTEMPTS:  # otherwise etcd has paused, or a bookie has returned or failed
                        raise
                    await asyncio.sleep(attempt * POLL_SECONDS)

    async def _take_out(
        self, admin: Admin, host: str, bookies: set[BookieId], rate: int, progress: ProgressCallback
    ) -> None:
        async for _ in self._waiting(f"a spare to replace the etcd member on {host}", progress):
            self._require_retiring(view := await self.view(), host)
            if view.member_on(host) is None:
                break
        if view.states[host] != RETIRED:
            await self._empty(admin, host, bookies, rate, progress)
            self._require_retiring(await self.view(), host)
            await self._set_state(host, RETIRED)
        async for _ in self._waiting(f"the node on {host} to stop", progress):
            if not bookies & await _running(admin):
                break
        for bookie in sorted(bookies):
            await self._decommission(admin, bookie, progress, delete_cookie=True)

    async def _bookies_of(self, admin: Admin, view: View, host: str) -> set[BookieId]:
        bookies = {each for each in await admin.bookies.ids() if _host_of(each) == host}
        if not (bookies or host in view.states or view.member_on(host)):
            raise NotFoundError(f"the cluster has no machine {host}, only {', '.join(view.machines)}")
        return bookies

    async def _set_state(self, host: str, state: str) -> None:
        await self._registry.put((await self.view()).source, STATES + host, state.encode())

    async def _waiting(self, what: str, progress: ProgressCallback) -> AsyncIterator[None]:
        deadline = self._runtime.now() + PATIENCE_SECONDS
        while self._runtime.now() < deadline:
            yield
            progress(Progress(f"waiting for {what}"))
            await asyncio.sleep(POLL_SECONDS)
        raise IllegalOpError(f"gave up waiting for {what}: check `bookkeeper cluster status`, and run this again")

    def _require_retiring(self, view: View, host: str) -> None:
        if host not in view.leaving:
            raise IllegalOpError(f"{host} was invited again meanwhile, so it stays")

    def _check_votes(self, view: View, host: str) -> None:
        others = view.willing - view.leaving - {host}
        if any(each.host == host for each in view.voters) and len(others) < VOTERS:
            raise UnsafeOperationError(
                f"etcd needs {VOTERS} voters, but without {host}, the running machines are "
                f"{', '.join(sorted(others)) or 'none'}: first start or invite another. Nothing was changed"
            )

    async def _empty(
        self, admin: Admin, host: str, bookies: set[BookieId], rate: int, progress: ProgressCallback
    ) -> None:
        """Drain the bookies that run, and let autorecovery replace the others."""
        settled_at = self._runtime.now() + PATIENCE_SECONDS / 10  # a bookie of a running node may be broken
        async for _ in self._waiting(f"the bookies on {host} to become read-only", progress):
            draining = bookies.intersection(await admin.bookies.ids(BookieState.READ_ONLY))
            is_final = (
                draining == bookies or self._runtime.now() > settled_at or host not in (await self.view()).present
            )
            if is_final and bookies.isdisjoint(await admin.bookies.ids(BookieState.WRITABLE)):
                break
        for bookie in sorted(bookies - draining):
            await self._decommission(admin, bookie, progress, delete_cookie=False)
        if not draining:
            return
        result = await admin.rebalancing.run(drain=draining, rate=rate, progress=_without_notes(progress))
        if not result.done:
            left = {each.ledger_id: each.reason for each in result.remaining.blocked} | dict(result.failed)
            reasons = "; ".join(f"ledger {ledger}: {reason}" for ledger, reason in [*left.items()][:5])
            raise UnsafeOperationError(f"{host} still has data, and stays read-only ({reasons}): run this again")

    async def _decommission(
        self, admin: Admin, bookie: BookieId, progress: ProgressCallback, *, delete_cookie: bool
    ) -> None:
        async for _ in self._waiting("an auditor", progress):  # the last one may have run on this machine
            if (status := await admin.cluster.status()).auditor or status.repair_paused:
                break
        await admin.bookies.decommission(bookie, delete_cookie=delete_cookie, missing_ok=True, progress=progress)


def _without_notes(progress: ProgressCallback) -> Callable[[Progress], None]:
    return lambda report: progress(replace(report, warning="") if report.warning.startswith("note:") else report)


def _host_of(bookie: str) -> str:
    return bookie.rpartition(":")[0]


async def _running(admin: Admin) -> set[BookieId]:
    return {*await admin.bookies.ids(BookieState.WRITABLE), *await admin.bookies.ids(BookieState.READ_ONLY)}


async def _check_data(admin: Admin, view: View, host: str, bookies: Collection[BookieId]) -> None:
    running, gone = await _running(admin), {host, *view.leaving}
    targets = {each for each in await admin.bookies.ids(BookieState.WRITABLE) if _host_of(each) not in gone}
    if bookies and (await admin.cluster.status()).repair_paused:
        raise UnsafeOperationError("repair is paused: first run `bookkeeper repair resume`. Nothing was changed")
    async with aclosing(admin.ledgers.scan(metadata=True)) as ledgers:
        async for each in ledgers:
            if each.metadata and (reason := obstacle(each.metadata, bookies, running, targets)):
                raise UnsafeOperationError(f"without {host}, ledger {each.ledger_id} {reason}. Nothing was changed")


def obstacle(
    ledger: LedgerMetadata, leaving: Collection[BookieId], running: Collection[BookieId], targets: Collection[BookieId]
) -> str | None:
    """Return why a ledger's copies cannot move from the `leaving` bookies to `targets`, if they cannot."""
    for first, ensemble in ledger.ensembles.items():
        if ledger.closed and first > ledger.last_entry_id:
            continue
        for start in () if is_tiered(ledger) else range(len(ensemble)):  # the bucket has a tiered ledger's entries
            holders = {*(ensemble * 2)[start : start + ledger.write_quorum]}
            if holders.isdisjoint(running) and not holders.isdisjoint(leaving):
                return f"would lose entries: start one of {', '.join(sorted(holders))}, or see `bookkeeper losses`"
        if len({*targets} - {*ensemble}) < sum(each in leaving for each in ensemble):
            return f"would lack bookies for its ensemble of {len(ensemble)}: first start or invite another machine"
    return None
