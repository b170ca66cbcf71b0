"""The `config` commands, which check a bookie's settings or change them at run time."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, astuple, dataclass
from typing import Annotated

import typer

from ..administration import Admin, BookieState, SettingsResult
from ..settings.report import Report, examine
from .options import Commands, JsonOption, bookie_ids
from .output import (
    EXIT_ERROR,
    EXIT_USAGE,
    console,
    execute,
    fail,
    print_error,
    print_json,
    print_line,
    print_notice,
    print_table,
)
from .session import administer
from .settings import ClusterOptions, ConfOption, Sources

app = Commands("Check a bookie's settings, or change them while it runs.")


@app.command()
def check(
    conf: ConfOption = None,
    java: Annotated[bool, typer.Option("--java", help="Also fail if going back to Java is unsafe.")] = False,
    defaults: Annotated[bool, typer.Option("--all", help="List the settings that have their defaults too.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Show effective settings and their sources, the engine on disk, and whether going back to Java is safe.

    Changes nothing and does not contact the cluster. Exits with 1 if the bookie would not start, or if a security
    setting has no effect.
    """
    loading = Report()
    with loading.step():
        sources = Sources(conf, EXIT_ERROR)
    if sources.empty:
        hint = "no settings: pass --conf, or set BOOKIE_CONF or variables BK_<key>"
        fail("; ".join([hint, *loading.warnings]), EXIT_USAGE)
    report: Report = execute(lambda runtime: examine(runtime, sources, defaults=defaults))
    report.warnings += loading.warnings
    safe = report.has_data and not report.errors and not report.java_obstacles
    valid = not (report.errors or report.ignored_security)
    if as_json:
        print_json({**asdict(report), "valid": valid, "safe_for_java": safe})
    else:
        _print(report)
    if not valid or (java and not safe):
        raise typer.Exit(EXIT_ERROR)


def _print(report: Report) -> None:
    if report.settings:
        rows = [(key, each.value, each.source) for key, each in report.settings.items()]
        print_table(None, ("Setting", "Value", "Source"), rows)
        console.print()
    facts = {
        "Bookie id": report.bookie_id,
        "Engine on disk": report.engine and (report.engine_on_disk or "none"),
        "Engine": report.engine and f"{report.engine} (Java would use {report.java_engine})",
        "No effect here": ", ".join(report.ignored),
        "Ignored by Java": ", ".join(report.ignored_by_java),
    }
    lines = [f"{name}: {value}" for name, value in facts.items() if value]
    for line in (*lines, *(f"warning: {text}" for text in report.warnings)):
        print_line(line)
    for text in (*report.ignored_security, *report.errors):
        print_error(text)
    verdict = "Some security settings have no effect." if report.ignored_security else "The settings are valid."
    lines = ["The bookie would not start." if report.errors else verdict]
    if report.java_obstacles:
        lines += ["Going back to Java is NOT safe:", *(f"  - {text}" for text in report.java_obstacles)]
    elif not report.errors and not report.has_data:
        lines.append("Going back to Java was not checked: no data found. Check the working directory and the mounts.")
    elif not report.errors:
        lines.append("Going back to Java is safe after a clean stop.")
    print_line("\n".join(lines))


@dataclass(frozen=True)
class ChangeOptions:
    bookies: Annotated[
        list[str] | None, typer.Option("--bookie", "-b", metavar="BOOKIE", help="Change this bookie. Repeatable.")
    ] = None
    every: Annotated[bool, typer.Option("--all", help="Change all running bookies.")] = False
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only check the change.")] = False


@app.command("set")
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


@app.command()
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
