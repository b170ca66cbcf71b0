"""Manual re-replication: `recover` and `decommissionbookie` (spec autorecovery-admin §7.1, §7.2)."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Annotated

import typer

from ..administration import Admin, LedgerOutcome, Progress
from ..metadata.ledger_metadata import LedgerMetadata
from ..types import BookieId
from .options import JavaForceOption, JsonOption, bookie_ids, java_option, rate_option
from .output import (
    confirm,
    console,
    fail,
    print_error,
    print_json,
    print_line,
    print_notice,
    showing_progress,
)
from .session import Access, administer, announce
from .settings import ClusterOptions


@dataclass(frozen=True)
class RecoverOptions:
    """The options of `recover`, which re-replicates the ledgers of given bookies."""

    query: Annotated[bool, java_option("--query", "-q", help="Only list the affected ledgers.")] = False
    dry_run: Annotated[bool, java_option("--dryrun", "-dr", help="Print the planned moves; change nothing.")] = False
    force: JavaForceOption = False
    ledger_id: Annotated[int | None, java_option("--ledger", "-l", min=0, help="Recover only this ledger.")] = None
    skip_open: Annotated[bool, java_option("--skipOpenLedgers", "-sk", help="Skip open ledgers.")] = False
    delete_cookie: Annotated[
        bool, java_option("--deleteCookie", "-d", help="Delete the bookies' cookies if no ledger needs them any more.")
    ] = False
    skip_unrecoverable: Annotated[
        bool, java_option("--skipUnrecoverableLedgers", "-sku", help="Skip unrecoverable ledgers and exit with 0.")
    ] = False
    rate: Annotated[
        int | None,
        rate_option(
            "--replicationRate", "-replicationRate", "-rate", help="Maximum bytes per second; -1 for no limit."
        ),
    ] = None
    as_json: JsonOption = False


def recover(
    bookies: Annotated[str, typer.Argument(metavar="BOOKIE[,BOOKIE...]", help="Bookies whose data is re-replicated.")],
    cluster: ClusterOptions,
    options: RecoverOptions,
) -> None:
    """Re-replicate the ledgers of these bookies to others, and remove the bookies from the ledger metadata.

    The bookies may be running or stopped. Ledgers that are being written to them are fenced and closed, unless
    --skipOpenLedgers is given.
    """
    sources = bookie_ids(bookies.split(","))
    ledger_id, dry_run, as_json = options.ledger_id, options.dry_run, options.as_json
    if options.query:
        records = administer(cluster, lambda admin: admin.repair.affected_ledgers(sources))
        _print_query([record for record in records if ledger_id in (None, record.ledger_id)], sources, as_json)
        return
    target = None
    if not dry_run:
        target = announce(cluster, f"the ledgers of {', '.join(sources)}")
        confirm(f"Are you sure to recover {', '.join(sources)}?", options.force)
    outcomes = administer(target or cluster, partial(_recover, sources, options), Access.ADMIN)
    if as_json:
        print_json([_as_json(outcome) for outcome in outcomes])
    failed = [outcome for outcome in outcomes if outcome.error]
    if failed and not options.skip_unrecoverable and not dry_run:
        fail(f"{len(failed)} of {len(outcomes)} ledgers could not be recovered")


async def _recover(sources: list[BookieId], options: RecoverOptions, admin: Admin) -> list[LedgerOutcome]:
    """Re-replicate the bookies' ledgers. Print each outcome once it is known, or else show a progress bar."""
    ledger_id, dry_run = options.ledger_id, options.dry_run
    run = partial(
        admin.repair.recover,
        sources,
        ledger_id=ledger_id,
        skip_open=options.skip_open,
        dry_run=dry_run,
        delete_cookies=options.delete_cookie,
        rate=options.rate,
        missing_ok=True,
    )
    if not options.as_json:
        return await run(on_ledger=partial(_print_outcome, sources=sources, dry_run=dry_run))
    with showing_progress() as progress:
        return await run(progress=progress)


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


def decommissionbookie(
    cluster: ClusterOptions,
    bookie: Annotated[str, java_option("--bookieid", help="Id of the permanently stopped bookie.")],
) -> None:
    """Wait until autorecovery has re-replicated the ledgers of a stopped bookie, then delete its cookie.

    Ledgers that make no progress are listed with the reason.
    """
    (source,) = bookie_ids([bookie])
    target = announce(cluster, f"bookie {source}")

    def show(now: Progress) -> None:
        left = (now.total or 0) - now.done
        print_notice(now.warning or f"Count of Ledgers which need to be rereplicated: {left}, {now.detail}")

    had_cookie = administer(
        target, lambda admin: admin.bookies.decommission(source, missing_ok=True, progress=show), Access.ADMIN
    )
    print_line(f"The ledgers stored in the given decommissioning bookie: {source} are properly replicated")
    if had_cookie:
        print_line(f"Cookie of the decommissioned bookie: {source} is deleted successfully")
    else:
        print_notice(f"bookie {source} had no cookie")
