"""The `repair` commands, which pause, resume and inspect autorecovery."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated

from ..units import date_text
from .options import Commands, JsonOption, duration_option
from .output import print_json, print_line, print_notice, print_result, print_table
from .recovery import recover
from .session import administer
from .settings import ClusterOptions

app = Commands("Pause, resume and inspect the re-replication of lost data.")


@app.command()
def status(cluster: ClusterOptions, as_json: JsonOption = False) -> None:
    """Show whether repair is paused, the auditor, the delay, and the number of under-replicated ledgers."""
    found = administer(cluster, lambda admin: admin.repair.status())
    if as_json:
        print_json(asdict(found))
        return
    print_line(f"repair: {'paused; continue with `bookkeeper repair resume`' if found.paused else 'enabled'}")
    print_line(f"auditor: {found.auditor or 'none; start `bookkeeper autorecovery`'}")
    print_line(f"delay for a lost bookie: {'not set' if found.delay_seconds is None else f'{found.delay_seconds} s'}")
    print_line(f"under-replicated ledgers: {found.under_replicated:,}")


@app.command()
def pause(cluster: ClusterOptions, as_json: JsonOption = False) -> None:
    """Stop re-replicating data in the whole cluster until `repair resume`, as before planned maintenance."""
    _print_switch(administer(cluster, lambda admin: admin.repair.pause()), True, as_json)


@app.command()
def resume(cluster: ClusterOptions, as_json: JsonOption = False) -> None:
    """Continue re-replicating data after `repair pause`."""
    _print_switch(administer(cluster, lambda admin: admin.repair.resume()), False, as_json)


def _print_switch(changed: bool, paused: bool, as_json: bool) -> None:
    text = f"repair {'is now' if changed else 'was already'} {'paused' if paused else 'enabled'}"
    print_result(as_json, {"paused": paused, "changed": changed}, text)


@app.command("list")
def list_(cluster: ClusterOptions, as_json: JsonOption = False) -> None:
    """List the under-replicated ledgers, with their missing bookies and the worker that is repairing each."""
    marks = administer(cluster, lambda admin: admin.repair.under_replicated())
    if as_json:
        print_json([*map(asdict, marks)])
    elif marks:
        rows = [(str(m.ledger_id), ",".join(m.missing), date_text(m.created_ms or -1), m.worker or "-") for m in marks]
        print_table(None, ["ledger", "missing", "marked", "worker"], rows)
    else:
        print_notice("no ledger is under-replicated")


@app.command()
def audit(cluster: ClusterOptions, as_json: JsonOption = False) -> None:
    """Mark the ledgers of absent bookies for repair now, without waiting for the delay."""
    administer(cluster, lambda admin: admin.repair.audit())
    print_result(as_json, {"requested": True}, "an audit was requested; follow it with `bookkeeper repair status`")


@app.command()
def delay(
    cluster: ClusterOptions,
    seconds: Annotated[int | None, duration_option("--set", whole=True, help="New delay, such as 10m.")] = None,
    as_json: JsonOption = False,
) -> None:
    """Show or set how long a lost bookie may stay away before its data is re-replicated."""
    if seconds is not None:
        administer(cluster, lambda admin: admin.repair.set_delay(seconds))
    found = administer(cluster, lambda admin: admin.repair.delay()) if seconds is None else seconds
    print_result(as_json, {"delay_seconds": found}, f"{found} s")


app.command()(recover)
