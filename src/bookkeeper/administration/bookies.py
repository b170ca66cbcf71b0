"""`Admin.bookies`: lists, assigns, reconfigures, drains and decommissions bookies."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING

from ..autorecovery.rebalancing.defaults import DEFAULT_RATE
from ..client.placement import mapping
from ..client.placement.groups import ALL, check_group_name
from ..client.placement.topology import parse_location
from ..errors import (
    BookieNotFoundError,
    ConfigurationError,
    CorruptMetadata,
    IllegalOpError,
    IncorrectParameterError,
    NoSuchBookie,
)
from ..metadata.api import BookieServiceInfo, Mode
from ..types import BookieId
from .context import Operations, bookie_id, bookie_ids, check_range, check_type, listed, operation
from .progress import Progress, ProgressCallback, ignore

if TYPE_CHECKING:
    from ..bookie.live_settings import Change
    from .bookie_api import BookieApi
    from .rebalancing import RebalanceResult

POLL_SECONDS = 0.2


class BookieState(StrEnum):
    """How a bookie is registered in the metadata store."""

    WRITABLE = "writable"
    READ_ONLY = "read-only"
    DOWN = "down"
    """It has a cookie, but is not registered."""


@dataclass(frozen=True, slots=True)
class BookieStatus:
    """A bookie's state and disk space. The sizes are None if it does not respond."""

    bookie: BookieId
    state: BookieState
    free_bytes: int | None
    total_bytes: int | None


@dataclass(frozen=True, slots=True)
class BookieAddress:
    """A bookie's network address. Only the id is known unless the bookie is running."""

    bookie: BookieId
    host: str | None = None
    """The host in the bookie's registration, before name resolution."""
    port: int | None = None
    ip: str | None = None
    name: str | None = None
    """The host's name. It and `ip` are None if name resolution fails."""


@dataclass(frozen=True, slots=True)
class Assignment:
    """The isolation groups and the rack that an operator has given to a bookie."""

    groups: tuple[str, ...] = ()
    rack: str | None = None


@dataclass(frozen=True, slots=True)
class SettingsResult:
    """The outcome of changing the settings of running bookies."""

    changes: Mapping[BookieId, Mapping[str, Change]]
    errors: Mapping[BookieId, str]
    """The reason of each bookie that rejected the change or did not respond."""


class Bookies(Operations):
    """Lists, assigns, reconfigures, drains and decommissions bookies. A new bookie joins by being started."""

    @operation
    async def list(self) -> Sequence[BookieStatus]:
        """Return all bookies with their state and disk space, sorted by id."""
        writable, read_only = await self.ids(BookieState.WRITABLE), await self.ids(BookieState.READ_ONLY)
        states = dict.fromkeys(await self.ids(), BookieState.DOWN)
        states |= dict.fromkeys(read_only, BookieState.READ_ONLY) | dict.fromkeys(writable, BookieState.WRITABLE)
        sizes = {bookie: (info.free, info.total) for bookie, info in (await self._context.client.bookie_info()).items()}
        return [BookieStatus(bookie, states[bookie], *sizes.get(bookie, (None, None))) for bookie in sorted(states)]

    @operation
    async def ids(self, state: BookieState | None = None) -> Sequence[BookieId]:
        """Return the sorted ids of the bookies in one state, or of all that have a cookie. Contacts no bookie."""
        discovery = self._driver.discovery
        if state is None:
            return sorted((await discovery.list_all()).value)
        if state == BookieState.DOWN:
            return sorted((await discovery.list_all()).value - await self._running())
        if state not in tuple(BookieState):
            raise IncorrectParameterError(f"the state must be one of {', '.join(BookieState)}, not {state!r}")
        return sorted((await discovery.list(Mode.WRITABLE if state == BookieState.WRITABLE else Mode.READ_ONLY)).value)

    async def _running(self) -> set[BookieId]:
        return {bookie for mode in Mode for bookie in (await self._driver.discovery.list(mode)).value}

    @operation
    async def endpoints(self, bookie: str) -> BookieServiceInfo:
        """Return the addresses and properties that a running bookie publishes. Raises `BookieNotFoundError`."""
        check_type("a bookie id", bookie, str)
        try:
            return await self._driver.discovery.info(BookieId(bookie))
        except NoSuchBookie as error:
            raise BookieNotFoundError(
                f"{bookie} is not a running bookie of {self._context.uri}: see `bookkeeper bookies list`"
            ) from error

    @operation
    async def address(self, bookie: str) -> BookieAddress:
        """Return where clients reach a bookie, with its host name resolved. Raises `BookieNotFoundError`."""
        at, network = None, self._context.runtime.network
        with suppress(BookieNotFoundError, CorruptMetadata):
            at = (await self.endpoints(bookie)).bookie_rpc()
        if at is None:
            await self._context.require_known(BookieId(bookie))
            return BookieAddress(BookieId(bookie))
        try:
            ip = await network.resolve(at.host)
            name = await network.host_name(ip) if ip == at.host else at.host
        except OSError:
            return BookieAddress(BookieId(bookie), at.host, at.port)
        return BookieAddress(BookieId(bookie), at.host, at.port, ip, name)

    @operation
    async def wait_writable(self, count: int, *, progress: ProgressCallback = ignore) -> None:
        """Wait, without a time limit, until at least `count` bookies are writable."""
        check_range("the number of bookies", count)
        while (found := len(await self.ids(BookieState.WRITABLE))) < count:
            progress(Progress("waiting for writable bookies", found, count))
            await asyncio.sleep(POLL_SECONDS)

    @operation
    async def test(self, bookie: str, *, entries: int = 10, seconds: float = 60.0) -> None:
        """Write, verify and delete a ledger on one bookie. Raises `BookKeeperError` if that fails within `seconds`."""
        from .sanity import try_bookie

        check_range("the number of entries", entries, 1)
        await self._context.require_known(name := bookie_id(bookie))
        await try_bookie(self._driver, self._context.client, name, entries=entries, timeout=seconds)

    @operation
    async def assignments(self) -> Mapping[str, Assignment]:
        """Return the groups and rack of each bookie that has any, by bookie id."""
        found = await mapping.read_assignments(self._driver.tree)
        racks = found.machine_racks | found.racks
        return {each: Assignment(tuple(sorted(groups)), racks.get(each)) for each, groups in found.groups.items()}

    @operation
    async def assign(
        self, bookie: str, *, groups: Collection[str] | None = None, rack: str | None = None, new: bool = False
    ) -> Assignment:
        """Set a bookie's groups, its rack or both, and return the result. `groups=[]` removes both.

        Clients notice at once, but old data moves only by rebalancing. Raises `BookieNotFoundError` for a bookie that
        has not joined the cluster, unless `new` is set.
        """
        name = bookie_id(bookie)
        names = None if groups is None else [check_group_name(each) for each in listed("the groups", groups)]
        check_type("the rack", "" if rack is None else rack, str)
        location = None if rack is None else parse_location(rack)
        if ALL in (names or ()):
            raise ConfigurationError(f"{ALL!r} stands for all bookies, and cannot be the name of a group")
        if names is None and location is None:
            raise IncorrectParameterError("there is nothing to assign: pass groups or a rack")
        if not new and name not in await self.assignments():
            await self._context.require_known(name, ", or declare it new (--new, new=True)")
        await mapping.assign(self._driver.tree, name, names, location)
        return (await self.assignments()).get(name, Assignment())

    @operation
    async def set_read_only(self, bookie: str, read_only: bool = True) -> None:
        """Make a running bookie read-only, or writable again. This needs the bookie's HTTP API.

        Raises `BookieNotFoundError` if it is not running, `IllegalOpError` if it cannot become writable, and
        `BookKeeperError` if its API is off or refuses the request.
        """
        from .bookie_api import MODE

        name = bookie_id(bookie)
        response = await (await self._api([name])).put(name, MODE, {"readOnly": read_only})
        if response.get("readOnly") and not read_only:
            raise IllegalOpError(f"{bookie} stays read-only; `bookkeeper doctor` says why")

    @operation
    async def change_settings(
        self, values: Mapping[str, str | None], bookies: Collection[str] | None = None, *, dry_run: bool = False
    ) -> SettingsResult:
        """Change settings of these bookies, or of all running ones, until they restart. This needs their HTTP API.

        A value of None restores what the bookie started with. Nothing changes unless every bookie accepts a dry run
        first: check the result's `errors`. Raises `BookieNotFoundError` for a bookie that is not running.
        """
        from ..bookie.live_settings import Change
        from .bookie_api import SETTINGS

        check_type("the settings", values, Mapping)
        api = await self._api(sorted(await self._running() if bookies is None else bookie_ids(bookies)))
        responses, errors = await api.put_all(SETTINGS, values, dry_run="true")
        if errors:
            return SettingsResult({}, errors)
        if not dry_run:
            responses, errors = await api.put_all(SETTINGS, values)
        changes = {
            bookie: {key: Change(each["before"], each["after"], each["at_start"]) for key, each in keys.items()}
            for bookie, keys in responses.items()
        }
        return SettingsResult(changes, errors)

    async def _api(self, bookies: Sequence[BookieId]) -> BookieApi:
        from .bookie_api import BookieApi

        context, services = self._context, {bookie: await self.endpoints(bookie) for bookie in bookies}
        if not services:
            raise BookieNotFoundError(f"no bookie is running in the cluster at {context.uri}")
        return BookieApi(context.runtime, context.settings, services)

    async def drain(
        self, bookie: str, *, rate: int = DEFAULT_RATE, progress: ProgressCallback = ignore
    ) -> RebalanceResult:
        """Move all data off a running bookie. Make it read-only first, and check the result's `done`.

        This is `rebalancing.run(drain=[bookie])`. Raises `BookieNotFoundError` if the bookie is not running.
        """
        from .rebalancing import Rebalancing

        return await Rebalancing(self._context).run(drain=[bookie], rate=rate, progress=progress)

    @operation
    async def decommission(
        self, bookie: str, *, delete_cookie: bool = True, missing_ok: bool = False, progress: ProgressCallback = ignore
    ) -> bool:
        """Remove a stopped bookie: wait until autorecovery has re-replicated its ledgers, then delete its cookie.

        Returns whether a cookie was deleted. Ledgers that make no progress are reported as warnings, with the remedy.
        Raises `UnsafeOperationError` while the bookie is registered, `IllegalOpError` if autorecovery is paused or not
        running, and `BookieNotFoundError` if neither the cluster nor a ledger knows the bookie, unless `missing_ok`.
        """
        from ..autorecovery import manual

        name, stage = bookie_id(bookie), "re-replicating ledgers"
        if not missing_ok:
            await self._context.require_known_or_used(name)
        done = total = 0

        def waiting(left: int, seconds: float) -> None:
            nonlocal done, total
            total = max(total, left)
            done = total - left
            progress(Progress(stage, done, total, f"waiting {seconds:.0f} seconds for next check"))

        def blocked(ledger_id: int, reason: str) -> None:
            progress(Progress(stage, done, total, warning=f"ledger {ledger_id} is blocked: {reason}"))

        await manual.decommission(self._driver, self._context.repair(), name, waiting, blocked)
        return delete_cookie and await manual.remove_cookie(self._driver, name)
