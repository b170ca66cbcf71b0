"""Shell commands that replace a bookie's id in ledger metadata (spec autorecovery-admin §7.3)."""

from __future__ import annotations

import math
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Annotated

import typer

from ...administration import BookieState, Progress, Renamed
from ...bookie.host.identity import identify
from ...errors import ConfigurationError, IllegalOpError
from ...types import BookieId
from ..options import JavaForceOption, JsonOption, bookie_ids, duration_option, java_option
from ..output import (
    EXIT_ERROR,
    EXIT_USAGE,
    confirm_on_terminal,
    fail,
    failing_on,
    print_error,
    print_notice,
    print_result,
)
from ..session import Session, announce, run_on_cluster
from ..settings import ClusterOptions
from .offline.bookie import open_bookie


@dataclass(frozen=True)
class RenameOptions:
    """The rate, limit and output options of a bookie id change."""

    per_second: Annotated[int, java_option("--updatespersec", "-s", help="Maximum ledger updates per second.")] = 5
    reads: Annotated[
        int | None,
        java_option(
            "--maxOutstandingReads",
            "-r",
            help="Maximum concurrent metadata reads. Default: five times --updatespersec.",
        ),
    ] = None
    limit: Annotated[int | None, java_option("--limit", "-l", metavar="N", help="Process at most N ledgers.")] = None
    verbose: Annotated[str, java_option("--verbose", "-v", metavar="true|false", help="Report progress on stderr.")] = (
        "false"
    )
    every: Annotated[
        int,
        duration_option(
            "--printprogress",
            "-printprogress",
            "-p",
            whole=True,
            min=-math.inf,
            help="Seconds between progress reports.",
        ),
    ] = 10
    dry_run: Annotated[
        bool, java_option("--dryrun", "-dr", help="Count the ledgers that would be updated; change nothing.")
    ] = False
    force: JavaForceOption = False
    as_json: JsonOption = False

    def check(self) -> None:
        """End the command if an option is out of range."""
        numbers = {
            "updatespersec": self.per_second,
            "maxOutstandingReads": self.reads,
            "limit": self.limit,
            "printprogress": self.every,
        }
        for name, value in numbers.items():
            if value is not None and value <= 0:
                fail(f"Invalid {name} {value}, should be > 0", EXIT_USAGE)
        if self.verbose not in ("true", "false"):
            fail(f"Invalid verbose {self.verbose}, should be true or false", EXIT_USAGE)


Ids = tuple[BookieId, BookieId]
"""A bookie's old and new id."""


def updateledgers(
    cluster: ClusterOptions,
    kind: Annotated[str, java_option("--bookieId", "-b", metavar="hostname|ip", help="Form of the new id.")],
    pace: RenameOptions,
) -> None:
    """Switch this bookie's id between its IP address and its host name in all ledger metadata.

    Set useHostNameAsBookieID first. No entries are copied.
    """
    if kind not in ("hostname", "ip"):
        fail("Invalid option value for bookieId: expected hostname or ip", EXIT_USAGE)
    by_name = kind == "hostname"
    with failing_on(ConfigurationError):
        cluster.sources.require_one_bookie()
    config = cluster.settings()
    if config.useHostNameAsBookieID != by_name:
        wanted = f"useHostNameAsBookieID={str(by_name).lower()}"
        fail(f"Expects configuration {wanted} as the option value passed is '{kind}'", EXIT_USAGE)

    async def ids(session: Session) -> Ids:
        async with open_bookie(session.runtime, config) as bookie:  # checks that its files belong to this cluster
            new = bookie.identity.bookie_id
        before = config.model_copy(update={"useHostNameAsBookieID": not by_name})
        return (await identify(session.runtime, before)).bookie_id, new

    _rename(cluster, ids, pace)


def update_bookie_in_ledger(
    cluster: ClusterOptions,
    source: Annotated[str, java_option("--srcBookie", "-sb", help="Old bookie id. It must not be registered.")],
    destination: Annotated[str, java_option("--destBookie", "-db", help="New bookie id.")],
    pace: RenameOptions,
) -> None:
    """Replace one bookie id with another in all ledger metadata.

    No entries are copied: use this only for a renamed bookie that kept its data. For a lost bookie, use `recover`.
    """
    old, new = bookie_ids([source, destination])

    async def ids(session: Session) -> Ids:
        for state in BookieState.WRITABLE, BookieState.READ_ONLY:
            if old in await session.admin.bookies.ids(state):
                raise IllegalOpError(f"Source bookie {old} can't be active")
        return old, new

    _rename(cluster, ids, pace)


def _rename(cluster: ClusterOptions, find: Callable[[Session], Awaitable[Ids]], pace: RenameOptions) -> None:
    """Confirm, then replace a bookie's id in all ledger metadata. Exits with 1 if any ledger is skipped."""
    pace.check()
    cluster.target()
    old, new = run_on_cluster(cluster, find)
    if old == new:
        fail(f"the bookie id is {old} before and after: there is nothing to update")
    target = announce(cluster, f"the ledgers of {old}")
    confirm_on_terminal(f"Replace {old} with {new} in all ledgers?", pace.force or pace.dry_run)

    async def work(session: Session) -> Renamed:
        if await find(session) != (old, new):
            raise IllegalOpError("the bookie's address changed while this command ran; nothing was changed")
        return await session.admin.low_level.rename_bookie(
            old,
            new,
            updates_per_second=pace.per_second,
            concurrent_reads=pace.reads or 5 * pace.per_second,
            limit=pace.limit,
            dry_run=pace.dry_run,
            progress=_progress(pace.every if pace.verbose == "true" else math.inf),
        )

    report = run_on_cluster(target, work)
    counts = {"issued": report.issued, "updated": report.updated, "refused": sorted(report.refused)}
    print_result(pace.as_json, counts, f"Number of ledgers issued={report.issued}, updated={report.updated}")
    if report.refused:
        names = ", ".join(map(str, sorted(report.refused)))
        print_error(f"skipped because an ensemble already contains both bookies: ledgers {names}")
        raise typer.Exit(EXIT_ERROR)


def _progress(every: float) -> Callable[[Progress], None]:
    """Return a callback that prints the number of updated ledgers at a fixed interval."""
    due = time.monotonic() + every

    def show(now: Progress) -> None:
        nonlocal due
        if time.monotonic() >= due:
            due = time.monotonic() + every
            print_notice(f"Number of ledgers issued={now.done}, {now.detail}")

    return show
