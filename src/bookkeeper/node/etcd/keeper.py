"""A node's periodic work for etcd: it follows the cluster, reports itself, and beside the leader changes members."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import Any, NoReturn

from ...errors import BookKeeperError, ConfigurationError, MetadataError, ServiceUnavailable, text_of
from ...metadata.cluster_state.format_level import FORMAT_LEVEL
from ...metadata.stores.etcd import messages
from ...runtime import Runtime
from ..addresses import merged
from .member import LocalMember
from .membership import VOTERS, Action, Change, Observation, Planner, may_start_empty
from .program import OLDEST
from .registry import ACTIVE, ADDRESS, ADDRESSES, PRESENCE, PRESENT, RETIRED, STATES, TURN, Presence, Registry, View

log = logging.getLogger(__name__)

IDLE_SECONDS = 5.0
BUSY_SECONDS = 0.5
"""The intervals between rounds. The second applies for `HURRY_SECONDS` after each change."""

HURRY_SECONDS = 20.0
LEASE_SECONDS = 20

SURVEY_SECONDS = 60.0
"""The interval of checks for a new etcd program, and for a recovery on a machine that is absent."""

_DEMOTED = "this machine is demoted"


class Keeper:
    """Keeps one machine's member, and its knowledge of the cluster, up to date."""

    def __init__(self, runtime: Runtime, registry: Registry, member: LocalMember, replace_seconds: float) -> None:
        self._runtime = runtime
        self._replace_seconds = replace_seconds
        self._planner: Planner | None = None
        self._wake = asyncio.Event()
        self._lease = 0
        self._changed_at = runtime.now()
        self._surveyed_at = -math.inf
        self._warnings: dict[str, str] = {}
        self.registry = registry
        self.member = member
        self.host = member.storage.record.host
        self.view: View | None = None
        """The latest state of the cluster, or None while no member with a quorum responds."""
        self.status: Any = None
        """The latest status of this machine's member, or None while it does not serve."""
        self.unfit = ""
        """The reason why this machine cannot run etcd, or empty."""
        self.instance: str | None = None
        self.is_admitted = False
        """Whether the node has accepted its disks. Until then, it neither joins nor disowns a member."""
        self.is_demoted = False
        """Whether the other machines find this one slow, so that its member should not lead."""
        self.is_ready: Callable[[], bool] = lambda: False
        self.on_round: Callable[[], None] = lambda: None
        member.on_exit = self.hurry

    def hurry(self) -> None:
        self._changed_at = self._runtime.now()
        self._wake.set()

    async def run(self) -> NoReturn:
        while True:
            self._wake.clear()
            await self._round()
            self.on_round()
            is_busy = self._runtime.now() - self._changed_at < HURRY_SECONDS
            with suppress(TimeoutError):
                async with asyncio.timeout(BUSY_SECONDS if is_busy else IDLE_SECONDS):
                    await self._wake.wait()

    async def close(self) -> None:
        """Withdraw the node's report, and stop its member. Call this after `run` has been cancelled."""
        await self._revoke(self._lease)
        await self.registry.aclose()
        await self.member.close()

    @asynccontextmanager
    async def attempt(self, prefix: str) -> AsyncIterator[None]:
        """Run a step that a later round repeats, and log its failure unless it is the same as the last time."""
        try:
            yield
            self._warnings.pop(prefix, None)
        except (BookKeeperError, OSError) as error:
            if self._warnings.get(prefix) != (text := text_of(error)):
                self._warnings[prefix] = text
                log.warning("%s: %s", prefix, text)

    async def _round(self) -> None:
        member, view = self.member, None
        if is_survey := self._runtime.now() - self._surveyed_at >= SURVEY_SECONDS:
            self._surveyed_at = self._runtime.now()
        member.keep_reserve()
        async with self.attempt("waiting"):
            view = await self._find(is_survey=is_survey)
        if view != self.view:
            self._changed_at = self._runtime.now()
        is_first, self.view = self.view is None, view
        async with self.attempt("cannot run etcd"):
            await member.follow(view, may_join=self.is_admitted and not self.unfit)
        await self._probe()
        planner, self._planner = self._planner, None
        if view is None:
            return
        async with self.attempt("cannot record the cluster's machines"):
            await self._remember(view, is_survey=is_survey or is_first)
        async with self.attempt("this machine cannot become a member of etcd"):
            if is_survey or is_first or self.unfit:
                await self._check_fitness()
        async with self.attempt("cannot publish this machine's address yet"):
            if self.is_admitted:
                await self._publish_address(view)
        async with self.attempt("cannot report to etcd"):
            if self.is_admitted:
                await self._report(view)
        if self.status is not None and self.status.leader == member.id:
            async with self.attempt("cannot give up the leadership of etcd"):
                if self.is_demoted and await self._hand_over(view):
                    return
            self._planner = planner or Planner(self._replace_seconds)
            async with self.attempt("cannot change etcd's members yet"):
                await self._lead(self._planner, view)

    async def _find(self, *, is_survey: bool) -> View | None:
        """Read the state at the usual member, or else at all machines. Return None during an ordinary startup."""
        record, last = self.member.storage.record, self.view
        if last is not None and not (is_survey and {*last.machines} - {*last.present}):
            is_voter = self.status is not None and any(each.host == self.host for each in last.voters)
            with suppress(MetadataError):
                view = await self.registry.read(self.host if is_voter else last.source)
                if view.generation >= record.generation:
                    return view
        try:
            view = await self.registry.search(record.hosts)
        except MetadataError:
            if self.member.id and self._runtime.now() - self._changed_at < IDLE_SECONDS:
                return None
            raise
        if view.generation < record.generation:
            raise ServiceUnavailable(f"etcd at {view.source} is from before the cluster's recovery")
        return view

    async def _probe(self) -> None:
        member = self.member
        self.status = await self.registry.status(self.host) if member.is_running else None
        member.child.is_ready = self.status is not None
        if self.status is not None:
            member.note_serving()
        if self.status is not None or (member.is_running and await self.registry.is_alive(self.host)):
            member.note_response()

    async def _remember(self, view: View, *, is_survey: bool) -> None:
        storage, running = self.member.storage, self.member.version if self.status is not None else ()
        version = storage.record.cluster_version
        if is_survey or not version or running[:2] > version:
            found = await self.registry.cluster_version(view.source)
            version = max(version, found) if found >= OLDEST else version  # a new cluster starts at 3.0
        if running and not storage.record.member_version:
            storage.sync_directories(self.member.id)
        record = replace(storage.record, hosts=view.hosts(storage.record.hosts), states=dict(view.states))
        record = replace(record, addresses=merged(record.addresses, view.addresses))
        storage.save(replace(record, cluster_version=version, member_version=running or record.member_version))

    async def _check_fitness(self) -> None:
        self.unfit = ""
        try:
            if not self.member.is_running:
                self.member.check_ports()
                await self.member.find_program()
        except ConfigurationError as error:
            self.unfit = str(error)
            raise

    async def _publish_address(self, view: View) -> None:
        """Publish a new address, and once the machine's record has it, give it to the member."""
        if (own := (self.member.join.addresses or {}).get(self.host)) is None:
            return
        published, member = view.addresses.get(self.host), view.member_on(self.host)
        recorded = (self.member.storage.record.addresses or {}).get(self.host)
        if published is None or published.since_ms < own.since_ms:
            await self.registry.put(view.source, ADDRESSES + self.host, ADDRESS.encode(own.following(recorded)))
            self.hurry()
        elif member and not member.is_learner and published == recorded and member.address != own.at:
            await self.registry.update_member(view.source, member.id, own.at)  # etcd 3.4 would promote a learner
            log.info("etcd's member has moved from %s to %s", member.address, own.at)

    async def _report(self, view: View) -> None:
        if view.states.get(self.host) == RETIRED:
            return
        if self.host not in view.states:
            await self.registry.put(view.source, STATES + self.host, ACTIVE.encode(), expected=b"")
        own = view.member_on(self.host)
        disowned = own.id if own and own.id != self.member.id and not may_start_empty(own) else 0
        held = self.member.id if self.member.storage.record.member_version else 0
        is_down = bool(self.member.id) and self.status is None
        presence = Presence(
            self.unfit,
            held,
            disowned,
            self.is_ready(),
            instance=self.instance,
            is_member_down=is_down,
            level=FORMAT_LEVEL,
        )
        is_live = self._lease and await self._renew(self._lease)
        if not is_live or view.present.get(self.host) != presence:
            lease = self._lease if is_live else await self._grant()
            await self.registry.put(view.source, PRESENT + self.host, PRESENCE.encode(presence), lease)
            self._lease = lease

    async def _hand_over(self, view: View) -> bool:
        """Move the leadership to another voter that is up to date. Return False if there is none."""
        current = await self.registry.current(view)
        heirs = [each for each in view.voters if each.id in current and each.host not in {self.host, *view.leaving}]
        if heirs:
            await self.registry.apply(self.host, change := Change(Action.LEAD, heirs[0].host, heirs[0].id, _DEMOTED))
            log.info("etcd: %s", change)
        return bool(heirs)

    async def _lead(self, planner: Planner, view: View) -> None:
        is_settled = len(view.members) == len(view.voters) == VOTERS and view.willing <= {m.host for m in view.voters}
        if is_settled and not any(each.disowned for each in view.present.values()):
            self._planner = None  # without a spare there is nothing to decide
            return
        if await self._plan(planner, view) is None:
            return
        async with self.turn() as fresh:
            if fresh is not None and (change := await self._plan(planner, fresh)):
                await self.registry.apply(self.host, change)
                log.info("etcd: %s", change)
                self.hurry()

    async def _plan(self, planner: Planner, view: View) -> Change | None:
        held = {each.member for each in view.present.values()}
        unconfirmed = {each.id for each in view.members if each.is_learner} - held
        current = (await self.registry.current(view)).keys() - unconfirmed
        disowned = {each.disowned for each in view.present.values()}
        seen = Observation(self.member.id, view.members, current, view.willing, view.leaving, disowned)
        return planner.next(seen, self._runtime.now())

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[View | None]:
        """Keep other nodes from disturbing etcd, and yield its state since then, or None if it is another's turn.

        Raises `MetadataError`.
        """

        async def keep_alive() -> None:
            while True:
                await asyncio.sleep(LEASE_SECONDS / 10)
                with suppress(MetadataError):
                    await self._renew(lease)

        lease = await self._grant()
        renewing = self._runtime.spawn(keep_alive(), name="etcd-turn")
        try:
            is_taken = await self.registry.put(self._source, TURN, self.host.encode(), lease, expected=b"")
            yield await self.registry.read(self._source) if is_taken else None
        finally:
            renewing.cancel()
            await self._revoke(lease)

    @property
    def _source(self) -> str:
        if self.view is None:
            raise ServiceUnavailable("etcd has no quorum")
        return self.view.source

    async def _grant(self) -> int:
        return await self.registry.grant(self._source, LEASE_SECONDS)

    async def _renew(self, lease: int) -> bool:
        return int((await self.registry.at(self._source).call(messages.KEEP_ALIVE, {"id": lease})).ttl) > 0

    async def _revoke(self, lease: int) -> None:
        with suppress(MetadataError):
            if lease:
                await self.registry.at(self._source).call(messages.REVOKE, {"id": lease})
