"""Shell commands that inspect and control autorecovery (spec autorecovery-admin §8.3)."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from ...autorecovery import manual
from ...errors import AlreadyDisabled, AlreadyEnabled
from ...metadata.api import CheckKind, UnderreplicatedLedger
from ..options import JsonOption, duration_option, grouped
from ..output import EXIT_USAGE, console, fail, print_json, print_line
from ..session import Session, run_on_cluster
from ..settings import ClusterOptions

CHECK_LONG_AGO_MS = 21 * 24 * 3600 * 1000
"""How far back `forceauditchecks` puts the last check."""


@grouped
def listunderreplicated(
    cluster: ClusterOptions,
    missing: Annotated[
        str, typer.Option("--missingreplica", "-missingreplica", "-mr", help="Only ledgers that miss this bookie.")
    ] = "",
    excluding: Annotated[
        str,
        typer.Option(
            "--excludingmissingreplica", "-excludingmissingreplica", "-emr", help="Omit ledgers that miss this bookie."
        ),
    ] = "",
    print_missing: Annotated[
        bool, typer.Option("--printmissingreplica", "-printmissingreplica", "-pmr", help="Print the missing bookies.")
    ] = False,
    print_worker: Annotated[
        bool,
        typer.Option(
            "--printreplicationworkerid", "-printreplicationworkerid", "-prw", help="Print each ledger's worker."
        ),
    ] = False,
    only_count: Annotated[
        bool, typer.Option("--onlydisplayledgercount", "-onlydisplayledgercount", "-c", help="Print only the count.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """List under-replicated ledgers."""

    def wanted(replicas: Any) -> bool:
        return (not missing or missing in replicas) and (not excluding or excluding not in replicas)

    async def work(session: Session) -> list[tuple[UnderreplicatedLedger, str | None]]:
        marks = session.driver.underreplication
        return [(mark, await marks.lock_owner(mark.ledger_id)) async for mark in marks.list(wanted)]

    rows = run_on_cluster(cluster, work)
    if as_json:
        print_json([_as_json(mark, worker) for mark, worker in rows])
        return
    for mark, worker in [] if only_count else rows:
        _print_mark(mark, worker if print_worker else None, print_missing)
    console.print(f"Under replicated ledger count: {len(rows)}")


def _as_json(mark: UnderreplicatedLedger, worker: str | None) -> dict[str, object]:
    ctime = mark.ctime if mark.ctime >= 0 else None
    return {"ledger": mark.ledger_id, "missing": list(mark.replicas), "ctime": ctime, "worker": worker}


def _print_mark(mark: UnderreplicatedLedger, worker: str | None, with_missing: bool) -> None:
    console.print(str(mark.ledger_id))
    if mark.ctime >= 0:
        typer.echo(f"\tCtime : {mark.ctime}")
    for replica in mark.replicas if with_missing else ():
        typer.echo(f"\tMissingReplica : {replica}")
    if worker is not None:
        typer.echo(f"\tReplicationWorkerId : {worker}")


@grouped
def whoisauditor(cluster: ClusterOptions, as_json: JsonOption = False) -> None:
    """Print the elected auditor."""

    found = run_on_cluster(cluster, lambda session: session.driver.auditor.current())
    if as_json:
        print_json({"auditor": found})
    else:
        print_line("No auditor elected" if found is None else f"Auditor: {found}")


@grouped
def autorecovery(
    cluster: ClusterOptions,
    enable: Annotated[bool, typer.Option("--enable", "-enable", "-e", help="Enable autorecovery.")] = False,
    disable: Annotated[bool, typer.Option("--disable", "-disable", "-d", help="Disable autorecovery.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Enable or disable autorecovery for the whole cluster. Without options, print its state."""

    async def change(session: Session) -> tuple[bool, str]:
        marks = session.driver.underreplication
        if enable:
            try:
                await marks.enable()
            except AlreadyEnabled:
                return True, "Autorecovery already enabled. Doing nothing"
            return True, "Enabling autorecovery"
        if disable:
            try:
                await marks.disable()
            except AlreadyDisabled:
                return False, "Autorecovery already disabled. Doing nothing"
            return False, "Disabling autorecovery"
        enabled = await marks.is_enabled()
        return enabled, f"Autorecovery is {'enabled' if enabled else 'disabled'}."

    enabled, text = run_on_cluster(cluster, change)
    if as_json:
        print_json({"enabled": enabled})
    else:
        console.print(text)


@grouped
def queryautorecoverystatus(cluster: ClusterOptions, as_json: JsonOption = False) -> None:
    """List the ledgers that are being re-replicated, with their workers."""

    async def work(session: Session) -> list[tuple[int, str]]:
        marks = session.driver.underreplication
        owners = [(mark.ledger_id, await marks.lock_owner(mark.ledger_id)) async for mark in marks.list()]
        return [(ledger_id, owner) for ledger_id, owner in owners if owner is not None]

    rows = run_on_cluster(cluster, work)
    if as_json:
        print_json([{"ledger": ledger_id, "worker": owner} for ledger_id, owner in rows])
        return
    console.print("CurrentRecoverLedgerInfo:")
    if not rows:
        typer.echo("\t No Ledger is being recovered.")
    for ledger_id, owner in rows:
        typer.echo(f"\tLedgerId:{ledger_id}\tBookieId:{owner}")


@grouped
def lostbookierecoverydelay(
    cluster: ClusterOptions,
    get: Annotated[bool, typer.Option("--get", "-get", "-g", help="Print the delay.")] = False,
    seconds: Annotated[
        int | None, duration_option("--set", "-set", "-s", whole=True, help="New delay in seconds.")
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Get or set the delay before a lost bookie's ledgers are re-replicated.

    Setting it to 0 or to its current value triggers an audit.
    """
    if get == (seconds is not None):
        fail("specify exactly one of --get and --set SECONDS", EXIT_USAGE)

    async def change(session: Session) -> int:
        marks = session.driver.underreplication
        if seconds is None:
            return await marks.get_lost_bookie_recovery_delay()
        await marks.set_lost_bookie_recovery_delay(seconds)
        return seconds

    found = run_on_cluster(cluster, change)
    if as_json:
        print_json({"lostBookieRecoveryDelay": found})
    elif get:
        console.print(f"LostBookieRecoveryDelay value in ZK: {found}")
    else:
        console.print(f"Successfully set LostBookieRecoveryDelay value in ZK: {found}")


@grouped
def triggeraudit(cluster: ClusterOptions) -> None:
    """Trigger an immediate audit for lost bookies."""
    run_on_cluster(cluster, lambda session: manual.trigger_audit(session.driver))


@grouped
def forceauditchecks(
    cluster: ClusterOptions,
    all_ledgers: Annotated[
        bool,
        typer.Option("--checkallledgerscheck", "-checkallledgerscheck", "-calc", help="The check of all ledgers."),
    ] = False,
    placement: Annotated[
        bool,
        typer.Option("--placementpolicycheck", "-placementpolicycheck", "-ppc", help="The placement policy check."),
    ] = False,
    replicas: Annotated[
        bool, typer.Option("--replicascheck", "-replicascheck", "-rc", help="The replicas check.")
    ] = False,
) -> None:
    """Make the selected periodic checks run as soon as the next auditor starts."""
    chosen = {
        CheckKind.ALL_LEDGERS: ("CheckAllLedgersCTime", all_ledgers),
        CheckKind.PLACEMENT_POLICY: ("PlacementPolicyCheckCTime", placement),
        CheckKind.REPLICAS: ("ReplicasCheckCTime", replicas),
    }
    if not any(wanted for _, wanted in chosen.values()):
        fail("specify at least one of -calc, -ppc and -rc", EXIT_USAGE)

    async def change(session: Session) -> int:
        long_ago = session.runtime.wall_ms() - CHECK_LONG_AGO_MS
        for kind, (_, wanted) in chosen.items():
            if wanted:
                await session.driver.underreplication.set_check_time(kind, long_ago)
        return long_ago

    long_ago = run_on_cluster(cluster, change)
    for name, wanted in chosen.values():
        if wanted:
            console.print(f"Resetting {name} to : {long_ago}")
