"""Manual re-replication: `recover` and `decommissionbookie` (spec autorecovery-admin §7.1, §7.2)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Annotated

import typer

from ...autorecovery.daemon import repair_with
from ...autorecovery.manual import LedgerOutcome, Recovery, decommission, ledgers_of, remove_cookie
from ...autorecovery.salvage import close_unrecoverable
from ...config import ServerConfiguration
from ...errors import ConfigurationError
from ...metadata.ledger_metadata import LedgerMetadata
from ...types import BookieId, parse_bookie_id
from ..options import JsonOption, grouped, rate_option
from ..output import EXIT_ERROR, EXIT_USAGE, console, fail, print_error, print_json, print_line, print_notice, sure
from ..session import Access, Session, run_on_cluster
from ..settings import ClusterOptions
from ..target import announce


def _bookies(text: str) -> list[BookieId]:
    try:
        return [parse_bookie_id(part.strip()) for part in text.split(",")]
    except ConfigurationError as error:
        fail(str(error), EXIT_USAGE)


@dataclass(frozen=True)
class RecoverOptions:
    """The options of `shell recover`, which re-replicates the ledgers of given bookies."""

    query: Annotated[bool, typer.Option("--query", "-query", "-q", help="Only list the affected ledgers.")] = False
    dry_run: Annotated[
        bool, typer.Option("--dryrun", "-dryrun", "-dr", help="Print the planned moves; change nothing.")
    ] = False
    force: Annotated[bool, typer.Option("--force", "-force", "-f", help="Do not ask for confirmation.")] = False
    ledger_id: Annotated[
        int | None, typer.Option("--ledger", "-ledger", "-l", min=0, help="Recover only this ledger.")
    ] = None
    skip_open: Annotated[
        bool, typer.Option("--skipOpenLedgers", "-skipOpenLedgers", "-sk", help="Skip open ledgers.")
    ] = False
    delete_cookie: Annotated[
        bool,
        typer.Option(
            "--deleteCookie",
            "-deleteCookie",
            "-d",
            help="Delete the bookies' cookies if no ledger needs them any more.",
        ),
    ] = False
    skip_unrecoverable: Annotated[
        bool,
        typer.Option(
            "--skipUnrecoverableLedgers",
            "-skipUnrecoverableLedgers",
            "-sku",
            help="Skip unrecoverable ledgers and exit with 0.",
        ),
    ] = False
    rate: Annotated[
        int | None,
        rate_option(
            "--replicationRate", "-replicationRate", "-rate", help="Maximum bytes per second; -1 for no limit."
        ),
    ] = None
    as_json: JsonOption = False
    close: Annotated[
        bool,
        typer.Option(
            "--closeUnrecoverable",
            help="With --ledger: if too few bookies are left to recover it, close it at its last surviving entry. "
            "Entries that only the named bookies held are lost. Deprecated: use `bookkeeper losses`.",
        ),
    ] = False


@grouped
def recover(
    bookies: Annotated[str, typer.Argument(metavar="BOOKIE[,BOOKIE...]", help="Bookies whose data is re-replicated.")],
    cluster: ClusterOptions,
    options: RecoverOptions,
) -> None:
    """Re-replicate the ledgers of these bookies to others, and remove the bookies from the ledger metadata.

    The bookies may be running or stopped. Ledgers that are being written to them are fenced and closed, unless
    --skipOpenLedgers is given.
    """
    sources = _bookies(bookies)
    ledger_id, dry_run, as_json = options.ledger_id, options.dry_run, options.as_json
    if options.close and (ledger_id is None or options.skip_open or options.query):
        fail("--closeUnrecoverable needs --ledger, and excludes --skipOpenLedgers and --query", EXIT_USAGE)
    if options.query:
        _print_query(
            run_on_cluster(cluster, partial(_affected_ledgers, sources, ledger_id), Access.ADMIN), sources, as_json
        )
        return
    target = None
    if not dry_run:
        target = announce(cluster, f"the ledgers of {', '.join(sources)}")
        if options.close:
            print_notice(f"ledger {ledger_id} will lose the entries that only these bookies held")
        if not options.force and not sure(f"Are you sure to recover {', '.join(sources)}?"):
            fail("nothing was changed", EXIT_ERROR)
    on_outcome = (lambda _: None) if as_json else partial(_print_outcome, sources=sources, dry_run=dry_run)
    config = cluster.settings(replicationRateByBytes=options.rate)
    outcomes = run_on_cluster(
        target or cluster,
        partial(_recover, sources, options, config, on_outcome),
        Access.ADMIN,
        replicationRateByBytes=options.rate,
    )
    if as_json:
        print_json([_as_json(outcome) for outcome in outcomes])
    failed = [outcome for outcome in outcomes if outcome.error]
    if failed and not options.skip_unrecoverable and not dry_run:
        fail(f"{len(failed)} of {len(outcomes)} ledgers could not be recovered")


async def _affected_ledgers(sources: list[BookieId], ledger_id: int | None, session: Session) -> list[LedgerMetadata]:
    """Return the metadata of the ledgers that have one of these bookies in an ensemble."""
    return [record async for record in ledgers_of(session.driver, sources) if ledger_id in (None, record.ledger_id)]


async def _recover(
    sources: list[BookieId],
    options: RecoverOptions,
    config: ServerConfiguration,
    on_outcome: Callable[[LedgerOutcome], None],
    session: Session,
) -> list[LedgerOutcome]:
    """Re-replicate the ledgers of the bookies in `sources`, and report each ledger's outcome once it is known."""
    driver, client = session.driver, session.client
    repair = repair_with(session.runtime, config, driver, client)
    if options.close and options.ledger_id is not None:
        closed = await close_unrecoverable(driver, client.context, options.ledger_id, sources, dry_run=options.dry_run)
        if closed is not None:
            verb = "Would close" if options.dry_run else "Closed"
            print_notice(f"{verb} ledger {options.ledger_id} at entry {closed.last_entry_id}")
            if options.dry_run:
                return [LedgerOutcome(options.ledger_id, fenced=True)]
    recovery = Recovery(client, repair, sources, skip_open=options.skip_open, dry_run=options.dry_run)
    outcomes = []
    unreadable: list[int] = []
    ids = (record.ledger_id async for record in ledgers_of(driver, sources, unreadable))
    async for outcome in recovery.recover_all(each async for each in ids if options.ledger_id in (None, each)):
        outcomes.append(outcome)
        on_outcome(outcome)
    for each in unreadable:
        if options.ledger_id in (None, each):
            outcomes.append(LedgerOutcome(each, error="its metadata cannot be parsed; see `bookkeeper doctor`"))
            on_outcome(outcomes[-1])
    if options.delete_cookie and not options.dry_run and not any(outcome.error for outcome in outcomes):
        for bookie in sources:
            await remove_cookie(driver, bookie)
    return outcomes


def _marked(ensemble: tuple[BookieId, ...], sources: list[BookieId]) -> str:
    return f"[{', '.join(f'{bookie}*' if bookie in sources else bookie for bookie in ensemble)}]"


def _print_outcome(outcome: LedgerOutcome, sources: list[BookieId], dry_run: bool) -> None:
    done = "Cannot recover" if outcome.error else "Would recover" if dry_run else "Recovered"
    fence = "  [fence required]" if outcome.fenced else ""
    print_line(f"{done} ledger {outcome.ledger_id} :{fence}")
    for move in outcome.moves:
        if move.new is None:
            print_line(f"  Fragment [{move.first} - {move.last}] : not moved")
            continue
        print_line(f"  Fragment [{move.first} - {move.last}] : ")
        print_line(f"    old ensemble : {_marked(move.old, sources)}")
        print_line(f"    new ensemble : {_marked(move.new, sources)}")
    if outcome.error:
        print_error(f"ledger {outcome.ledger_id}: {outcome.error}")


def _as_json(outcome: LedgerOutcome) -> dict[str, object]:
    return {
        "ledger": outcome.ledger_id,
        "fenced": outcome.fenced,
        "error": outcome.error or None,
        "fragments": [
            {"first": move.first, "last": move.last, "old": list(move.old), "new": list(move.new) if move.new else None}
            for move in outcome.moves
        ],
    }


def _print_query(records: list[LedgerMetadata], sources: list[BookieId], as_json: bool) -> None:
    count = dict.fromkeys(sources, 0)
    for record in records:
        for bookie in {member for ensemble in record.ensembles.values() for member in ensemble}.intersection(sources):
            count[bookie] += 1
    if as_json:
        print_json({"ledgers": [record.ledger_id for record in records], "of": count})
        return
    console.print("NOTE: Bookies in inspection list are marked with '*'.")
    for record in records:
        print_line(f"ledger {record.ledger_id} : {record.state.name}")
        for first, ensemble in record.ensembles.items():
            print_line(f"  {first} : {_marked(ensemble, sources)}")
    print_line(f"summary: [ {', '.join(f'{bookie}={number}' for bookie, number in count.items())} ]")


@grouped
def decommissionbookie(
    cluster: ClusterOptions,
    bookie: Annotated[str, typer.Option("--bookieid", "-bookieid", help="Id of the permanently stopped bookie.")],
) -> None:
    """Wait until autorecovery has re-replicated the ledgers of a stopped bookie, then delete its cookie.

    Ledgers that make no progress are listed with the reason.
    """
    (source,) = _bookies(bookie)
    target = announce(cluster, f"bookie {source}")

    def waits(ledgers: int, seconds: float) -> None:
        print_notice(
            f"Count of Ledgers which need to be rereplicated: {ledgers}, waiting {seconds:.0f} seconds for next check"
        )

    def blocked(ledger_id: int, reason: str) -> None:
        print_notice(f"ledger {ledger_id} is blocked: {reason}")

    async def work(session: Session) -> bool:
        repair = repair_with(session.runtime, cluster.settings(), session.driver, session.client)
        await decommission(session.driver, repair, source, waits, blocked)
        return await remove_cookie(session.driver, source)

    had_cookie = run_on_cluster(target, work, Access.ADMIN)
    print_line(f"The ledgers stored in the given decommissioning bookie: {source} are properly replicated")
    if had_cookie:
        print_line(f"Cookie of the decommissioned bookie: {source} is deleted successfully")
    else:
        print_notice(f"bookie {source} had no cookie")
