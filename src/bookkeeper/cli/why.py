"""The `why` command, which diagnoses each replica of an entry. Java's shell has no equivalent."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import typer

from .options import JsonOption
from .output import EXIT_ERROR, print_json, print_line, print_table
from .session import Access, administer
from .settings import ClusterOptions

if TYPE_CHECKING:
    from ..administration import Findings, Verdict


def why(
    ledger_id: Annotated[int, typer.Argument(metavar="LEDGER", min=0, help="Ledger id.")],
    cluster: ClusterOptions,
    entry_id: Annotated[int | None, typer.Argument(metavar="ENTRY", min=0, help="Default: the last entry.")] = None,
    as_json: JsonOption = False,
) -> None:
    """Explain why an entry can or cannot be read, with the state of each copy and a remedy. Changes nothing.

    Exits with 1 if it cannot be read.
    """
    found = administer(cluster, lambda admin: admin.ledgers.why(ledger_id, entry_id), Access.ADMIN)
    findings, verdict = found.findings, found.verdict
    if as_json:
        print_json(_as_json(findings, verdict))
    else:
        _show(findings, verdict)
    if not verdict.readable:
        raise typer.Exit(EXIT_ERROR)


def _as_json(findings: Findings, verdict: Verdict) -> dict[str, Any]:
    metadata = findings.metadata
    return {
        "ledger": metadata.ledger_id,
        "state": metadata.state.name,
        "last_entry": metadata.last_entry_id if metadata.closed else None,
        "last_confirmed": findings.last_confirmed,
        "marked": list(findings.marked),
        "entry": findings.entry_id,
        "copies": [
            {
                "bookie": each.bookie,
                "registration": each.registration.value,
                "status": each.status.value if each.status is not None else "good",
                "detail": each.text,
            }
            for each in findings.witnesses
        ],
        "readable": verdict.readable,
        "summary": verdict.summary,
        "advice": verdict.advice,
    }


def _show(findings: Findings, verdict: Verdict) -> None:
    metadata = findings.metadata
    confirmed = "unknown" if findings.last_confirmed is None else findings.last_confirmed
    end = f"last entry {metadata.last_entry_id}" if metadata.closed else f"last confirmed {confirmed}"
    print_line(
        f"ledger {metadata.ledger_id}: {metadata.state.name}, {end}, ensemble size {metadata.ensemble_size}, "
        f"write quorum {metadata.write_quorum}, ack quorum {metadata.ack_quorum}"
    )
    if findings.marked:
        print_line(f"marked for repair: copies of {', '.join(findings.marked)}")
    if findings.witnesses:
        print_table(
            None,
            ["bookie", "state", f"entry {findings.entry_id}"],
            [(each.bookie, each.registration.value, each.text) for each in findings.witnesses],
        )
    print_line(verdict.summary)
    if verdict.advice:
        print_line(verdict.advice)
