"""The commands that change the settings of running bookies: `config set` and `config reset`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, astuple, dataclass
from typing import Annotated

import typer

from ...administration import Admin, BookieState, SettingsResult
from ..options import JsonOption, bookie_ids, grouped
from ..output import EXIT_ERROR, EXIT_USAGE, fail, print_error, print_json, print_notice, print_table
from ..session import administer
from ..settings import ClusterOptions


@dataclass(frozen=True)
class ChangeOptions:
    bookies: Annotated[
        list[str] | None, typer.Option("--bookie", "-b", metavar="BOOKIE", help="Change this bookie. Repeatable.")
    ] = None
    every: Annotated[bool, typer.Option("--all", help="Change all running bookies.")] = False
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only check the change.")] = False


@grouped
def set_(
    settings: Annotated[list[str], typer.Argument(metavar="KEY=VALUE...", help="Such as logLevel=DEBUG.")],
    cluster: ClusterOptions,
    options: ChangeOptions,
    as_json: JsonOption = False,
) -> None:
    """Change rates, thresholds, cache sizes or the log level of running bookies, until they restart.

    Nothing changes unless every bookie accepts all settings. Needs the bookies' HTTP API; pass its admin token and TLS
    settings with --conf.
    """
    pairs = [each.partition("=") for each in settings]
    values = {key.strip(): value for key, separator, value in pairs if separator}
    if len(values) < len(settings):
        fail("expected KEY=VALUE, with each key only once", EXIT_USAGE)
    _change(cluster, options, values, as_json)


@grouped
def reset(
    keys: Annotated[list[str], typer.Argument(metavar="KEY...", help="Settings that `config set` has changed.")],
    cluster: ClusterOptions,
    options: ChangeOptions,
    as_json: JsonOption = False,
) -> None:
    """Give settings of running bookies the values that they started with."""
    _change(cluster, options, dict.fromkeys(keys), as_json)


def _change(cluster: ClusterOptions, options: ChangeOptions, values: Mapping[str, str | None], as_json: bool) -> None:
    if options.every == bool(options.bookies):
        fail("pass either --bookie or --all", EXIT_USAGE)
    ids = bookie_ids(options.bookies) if options.bookies else None
    cluster.target()

    async def work(admin: Admin) -> SettingsResult:
        for bookie in () if ids else await admin.bookies.ids(BookieState.DOWN):
            print_notice(f"warning: {bookie} is down, and is not changed")
        return await admin.bookies.change_settings(values, ids, dry_run=options.dry_run)

    result = administer(cluster, work)
    changes = [(bookie, key, change) for bookie, each in result.changes.items() for key, change in each.items()]
    if as_json:
        print_json(asdict(result) | {"dry_run": options.dry_run})
    elif changes:
        rows = [[bookie, key, *(text or "(unset)" for text in astuple(change))] for bookie, key, change in changes]
        print_table(None, ["bookie", "setting", "before", "after", "at start"], rows)
    for bookie, error in result.errors.items():
        print_error(f"{bookie}: {error}")
    if result.errors:
        raise typer.Exit(EXIT_ERROR)
    if options.dry_run:
        print_notice("the change is valid; nothing was changed")
    elif any(change.after != change.at_start for _, _, change in changes):
        print_notice("a restart undoes this; to keep it, also change the bookies' settings files")
