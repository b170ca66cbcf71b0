"""The `doctor` command, which prints a cluster's problems and their remedies."""

from __future__ import annotations

from contextlib import suppress
from typing import Annotated, Any

import typer

from ... import compiled
from ...administration.diagnosis.streams import stream_findings
from ...administration.diagnosis.topics import MAX_LAG
from ...doctor.checks import run_checks
from ...doctor.findings import Finding, Severity
from ...doctor.inspection import inspect_cluster
from ...doctor.snapshot import Snapshot, Thresholds
from ...errors import BookKeeperError, NotInitialized
from ...runtime import Runtime
from ..options import JsonOption, duration_option, grouped
from ..output import (
    EXIT_ERROR,
    EXIT_USAGE,
    counted,
    execute,
    fail,
    one_line,
    print_json,
    print_line,
    progress_bar,
    text_of,
)
from ..session import Access, open_session
from ..settings import ClusterOptions

EXIT_UNREACHABLE = EXIT_USAGE
"""The exit code if the cluster cannot be inspected."""

MARKS = {Severity.DANGER: "danger", Severity.WARNING: "warning", Severity.NOTE: "note"}

DiskFullOption = Annotated[
    float,
    typer.Option(
        "--disk-full",
        envvar="BOOKKEEPER_DOCTOR_DISK_FULL",
        min=0,
        max=1,
        help="Warn when a bookie's disk usage reaches this fraction.",
    ),
]

SlowOption = Annotated[
    float,
    duration_option(
        "--slow",
        envvar="BOOKKEEPER_DOCTOR_SLOW",
        help="Warn when a bookie takes longer than this many seconds to respond.",
    ),
]

LagOption = Annotated[
    int,
    typer.Option(
        "--lag",
        envvar="BOOKKEEPER_DOCTOR_LAG",
        min=1,
        help="Warn when a consumer group is this many records behind.",
    ),
]


@grouped
def doctor(
    cluster: ClusterOptions,
    disk_full: DiskFullOption = Thresholds().disk_full,
    slow: SlowOption = Thresholds().slow_seconds,
    lag: LagOption = MAX_LAG,
    as_json: JsonOption = False,
) -> None:
    """Diagnose a cluster and suggest remedies. Read-only.

    Checks the metadata store, every bookie, the metadata of every ledger, and topics and consumer groups. Exits with 0
    if no action is needed, 1 if action is needed, and 2 if the cluster could not be inspected.
    """
    of_streams: list[Finding] = []

    async def main(runtime: Runtime) -> Snapshot:
        try:
            async with open_session(runtime, cluster, Access.ADMIN) as session:
                client = session.client
                with progress_bar() as progress:
                    bar = progress.add_task("ledgers", total=None)
                    seen = await inspect_cluster(client, lambda count: progress.update(bar, completed=count))
                    of_streams.extend(await stream_findings(client, lag, open_ledgers=seen.ledgers.open.count > 0))
                    return seen
        except (BookKeeperError, OSError) as error:
            if _lacks_cluster(error) and await _is_empty(cluster, runtime):
                return Snapshot(initialised=False)
            fail(f"cannot inspect the cluster: {text_of(error)}", EXIT_UNREACHABLE)

    snapshot = execute(main)
    snapshot.thresholds = Thresholds(disk_full, slow)
    findings = sorted([*run_checks(snapshot), *of_streams], key=lambda finding: -finding.severity)
    if as_json:
        print_json(_as_json(snapshot, findings))
    else:
        _show(snapshot, findings)
    if any(finding.severity > Severity.NOTE for finding in findings):
        raise typer.Exit(EXIT_ERROR if snapshot.initialised else EXIT_UNREACHABLE)


def _lacks_cluster(error: BaseException | None) -> bool:
    return error is not None and (isinstance(error, NotInitialized) or _lacks_cluster(error.__context__))


async def _is_empty(cluster: ClusterOptions, runtime: Runtime) -> bool:
    """Return whether the metadata store exists, and holds no cluster."""
    with suppress(BookKeeperError, OSError):
        async with open_session(runtime, cluster, Access.STORE) as session:
            return not await session.driver.admin.exists()
    return False


def _show(snapshot: Snapshot, findings: list[Finding]) -> None:
    for finding in findings:
        print_line(f"{MARKS[finding.severity]}: {one_line(finding.what)}")
        if finding.advice:
            print_line(f"  {one_line(finding.advice)}")
    print_line(f"this installation runs {compiled.describe()}")
    if compiled.problem and compiled.mode() != "0":
        advice = (
            "For full speed, reinstall, or run `make compile` in a clone. Both need a C compiler and Python's headers."
        )
        print_line(f"  {advice}")
    if snapshot.initialised:
        summary = (
            f"{counted(len(snapshot.writable), 'writable bookie')}, {len(snapshot.read_only)} read-only, "
            f"{len(snapshot.down)} gone; {counted(snapshot.ledgers.count, 'ledger')}, "
            f"{snapshot.ledgers.open.count} open"
        )
        sound = all(finding.severity is Severity.NOTE for finding in findings)
        print_line(summary + ("; nothing needs to be done" if sound else ""))


def _as_json(snapshot: Snapshot, findings: list[Finding]) -> dict[str, Any]:
    return {
        "findings": [
            {"name": each.name, "severity": MARKS[each.severity], "what": each.what, "advice": each.advice}
            for each in findings
        ],
        "bookies": {
            "writable": sorted(snapshot.writable),
            "read_only": sorted(snapshot.read_only),
            "gone": sorted(snapshot.down),
        },
        "ledgers": {"count": snapshot.ledgers.count, "open": snapshot.ledgers.open.count},
        "marked": snapshot.marked.count,
        "auditor": snapshot.auditor,
        "build": compiled.describe(),
    }
