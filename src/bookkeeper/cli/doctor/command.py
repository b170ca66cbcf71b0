"""The `doctor` command, which prints a cluster's problems and their remedies."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import asdict
from typing import Annotated, Any

import typer

from ... import compiled
from ...administration.diagnosing import DEFAULTS, Diagnosis
from ...doctor.wording import duration
from ...errors import BookKeeperError, NotInitialized
from ...runtime import Runtime
from ..options import JsonOption, duration_option
from ..output import (
    EXIT_ERROR,
    EXIT_USAGE,
    counted,
    execute,
    fail,
    human_bytes,
    one_line,
    print_json,
    print_line,
    showing_progress,
    text_of,
)
from ..session import Access, open_session
from ..settings import ClusterOptions

EXIT_UNREACHABLE = EXIT_USAGE
"""The exit code if the cluster cannot be inspected completely."""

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


def doctor(
    cluster: ClusterOptions,
    disk_full: DiskFullOption = DEFAULTS.disk_full,
    slow: SlowOption = DEFAULTS.slow_seconds,
    lag: LagOption = DEFAULTS.lag,
    as_json: JsonOption = False,
) -> None:
    """Diagnose a cluster and suggest remedies. Read-only.

    Checks the metadata store, every bookie, the metadata of every ledger, and topics and consumer groups. Exits with 0
    if no action is needed, 1 if action is needed, and 2 if the cluster could not be inspected completely.
    """

    async def diagnose(runtime: Runtime, access: Access) -> Diagnosis:
        async with open_session(runtime, cluster, access) as session:
            with showing_progress() as progress:
                return await session.admin.diagnose(disk_full=disk_full, slow_seconds=slow, lag=lag, progress=progress)

    async def main(runtime: Runtime) -> Diagnosis:
        try:
            return await diagnose(runtime, Access.ADMIN)
        except (BookKeeperError, OSError) as error:
            if _lacks_cluster(error):  # a client cannot connect to an empty store
                with suppress(BookKeeperError, OSError):
                    return await diagnose(runtime, Access.STORE)
            fail(f"cannot inspect the cluster: {text_of(error)}", EXIT_UNREACHABLE)

    diagnosis = execute(main)
    if as_json:
        print_json(_as_json(diagnosis))
    else:
        _show(diagnosis)
    if not diagnosis.healthy:
        raise typer.Exit(EXIT_ERROR if diagnosis.complete else EXIT_UNREACHABLE)


def _lacks_cluster(error: BaseException | None) -> bool:
    return error is not None and (isinstance(error, NotInitialized) or _lacks_cluster(error.__context__))


def _show(diagnosis: Diagnosis) -> None:
    for finding in diagnosis.findings:
        print_line(f"{finding.severity.name.lower()}: {one_line(finding.what)} [{finding.name}]")
        if finding.advice:
            print_line(f"  {one_line(finding.advice)}")
    print_line(f"this installation runs {compiled.describe()}")
    if compiled.problem and compiled.mode() != "0":
        advice = (
            "For full speed, reinstall, or run `make compile` in a clone. Both need a C compiler and Python's headers."
        )
        print_line(f"  {advice}")
    if diagnosis.backup_age_seconds is not None:
        print_line(f"the newest metadata backup is {duration(diagnosis.backup_age_seconds)} old")
    if (tier := diagnosis.tier) is not None and tier.is_complete:
        print_line(
            f"{one_line(tier.url)} holds {human_bytes(tier.bucket_bytes)}; the bookies cache "
            f"{human_bytes(tier.cached_bytes)}, and {human_bytes(tier.waiting_bytes)} waits for its upload"
        )
    if diagnosis.initialised:
        print_line(
            f"{counted(len(diagnosis.writable_bookies), 'writable bookie')}, "
            f"{len(diagnosis.read_only_bookies)} read-only, {len(diagnosis.down_bookies)} gone; "
            f"{counted(diagnosis.ledgers, 'ledger')}, {diagnosis.open_ledgers} open"
            + ("; nothing needs to be done" if diagnosis.healthy else "")
        )


def _as_json(diagnosis: Diagnosis) -> dict[str, Any]:
    tier = {} if diagnosis.tier is None else {"tier": asdict(diagnosis.tier)}
    return {
        "findings": [finding.as_json() for finding in diagnosis.findings],
        "bookies": {
            "writable": diagnosis.writable_bookies,
            "read_only": diagnosis.read_only_bookies,
            "gone": diagnosis.down_bookies,
        },
        "ledgers": {"count": diagnosis.ledgers, "open": diagnosis.open_ledgers},
        "marked": diagnosis.marked_ledgers,
        "auditor": diagnosis.auditor,
        "backup_age_seconds": diagnosis.backup_age_seconds,
        "build": compiled.describe(),
        **tier,
    }
