"""The `losses` command, which lists unrecoverable ledgers and accepts their data loss."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby, islice
from typing import Annotated, Any

import typer

from ..administration import Admin, Loss
from ..types import MAX_LEDGER_ID
from .options import JsonOption
from .output import (
    EXIT_ERROR,
    EXIT_USAGE,
    console,
    counted,
    entries_text,
    fail,
    print_json,
    print_line,
    print_notice,
    showing_progress,
)
from .session import Access, administer, announce
from .settings import ClusterOptions

SHOWN_RANGES = 5

LedgersArgument = Annotated[
    list[int] | None,
    typer.Argument(metavar="LEDGER", help="Check only these ledgers, and read all of their entries."),
]


@dataclass(frozen=True)
class LossOptions:
    every: Annotated[bool, typer.Option("--all", help="With --apply: accept the losses of all ledgers.")] = False
    gone: Annotated[
        list[str] | None,
        typer.Option(
            "--gone",
            metavar="BOOKIE[:DIRECTORY]",
            help="A bookie, or a disk such as bookie2:3181:/disk2, that will never return. Repeatable.",
        ),
    ] = None
    apply: Annotated[bool, typer.Option("--apply", help="Accept the losses. Without it, only print the plan.")] = False


def losses(
    cluster: ClusterOptions, options: LossOptions, ledger_ids: LedgersArgument = None, as_json: JsonOption = False
) -> None:
    """List the ledgers that cannot be recovered, and accept their losses.

    --apply checks each ledger again, fences and closes it, and keeps every surviving entry. It skips a ledger whose
    entries an absent bookie or disk may hold, unless --gone names that. Exits with 1 if such ledgers remain.
    """
    if options.every == bool(ledger_ids) and (options.apply or options.every):
        fail("pass either ledger ids or --all", EXIT_USAGE)
    if not all(0 <= each <= MAX_LEDGER_ID for each in ledger_ids or ()):
        fail(f"a ledger id is a number from 0 to {MAX_LEDGER_ID}", EXIT_USAGE)
    gone = [each.strip() for some in options.gone or () for each in some.split(",")]
    target = announce(cluster, "ledgers that cannot be recovered") if options.apply else None

    def show(loss: Loss) -> None:
        if not as_json:
            _show(loss, options.apply)

    async def work(admin: Admin) -> Sequence[Loss]:
        with showing_progress() as progress:
            plan = await admin.losses.plan(
                ledger_ids or None, gone=gone, verify=options.apply, missing_ok=True, progress=progress
            )
        if options.apply:
            return await admin.losses.accept(plan, on_ledger=show)
        for loss in plan.losses:
            show(loss)
        return plan.losses

    results = administer(target or cluster, work, Access.ADMIN)
    skipped = sum(bool(each.obstacles) for each in results)
    if as_json:
        print_json([_as_json(loss, options.apply) for loss in results])
    elif not results:
        console.print("no ledger needs a decision")
    elif options.apply:
        print_notice(f"accepted the losses of {counted(len(results) - skipped, 'ledger')}, and skipped {skipped:,}")
    else:
        print_notice(
            f"nothing was changed; add {'' if ledger_ids or options.every else '--all '}--apply to accept the losses"
        )
    if skipped or (results and not options.apply):
        raise typer.Exit(EXIT_ERROR)


def _ranges(entry_ids: Sequence[int]) -> Iterator[tuple[int, int]]:
    for _, run in groupby(enumerate(entry_ids), lambda pair: pair[1] - pair[0]):
        ids = (entry_id for _, entry_id in run)
        first = next(ids)
        yield first, max(ids, default=first)


def _as_json(loss: Loss, apply: bool) -> dict[str, Any]:
    return {
        "ledger": loss.ledger_id,
        "last_entry": loss.last_entry_id,
        "end_unknown": loss.end_unknown,
        "copied_from": loss.outsiders,
        "causes": loss.causes,
        "obstacles": loss.obstacles,
        "accepted": apply and not loss.obstacles,
        "lost": [*_ranges(loss.entries)],
    }


def _show(loss: Loss, apply: bool) -> None:
    steps = []
    if loss.end_unknown:
        end = f"at entry {loss.last_entry_id}" if loss.last_entry_id >= 0 else "empty"
        steps.append(f"close it {end}, and give up any later entries")
    if loss.entries:
        ranges = [f"{a}-{b}" if a < b else str(a) for a, b in islice(_ranges(loss.entries), SHOWN_RANGES + 1)]
        shown = ", ".join(ranges[:SHOWN_RANGES]) + ", ..." * (len(ranges) > SHOWN_RANGES)
        steps.append(f"give up {len(loss.entries):,} of {entries_text(loss.last_entry_id + 1)} ({shown})")
    if loss.outsiders:
        steps.append(f"copy entries back from {', '.join(loss.outsiders)}")
    lines = [f"ledger {loss.ledger_id}: {'; '.join(loss.causes) or 'replicas are missing or damaged'}"]
    if steps or not loss.obstacles:
        lines.append(
            f"  {'done' if apply and not loss.obstacles else 'plan'}: {'; '.join(steps) or 'keep all entries'}"
        )
    print_line("\n".join([*lines, *(f"  skipped: {each}" for each in loss.obstacles)]))
