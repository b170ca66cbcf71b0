"""The `config` commands, which check a bookie's settings or change them at run time."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated

import typer

from ..options import JsonOption
from ..output import (
    EXIT_ERROR,
    EXIT_USAGE,
    console,
    execute,
    fail,
    print_error,
    print_json,
    print_line,
    print_table,
)
from ..settings import ConfOption, Sources
from . import remote
from .report import Report, examine

app = typer.Typer(no_args_is_help=True, help="Check a bookie's settings, or change them while it runs.")


@app.command()
def check(
    conf: ConfOption = None,
    java: Annotated[bool, typer.Option("--java", help="Also fail if going back to Java is unsafe.")] = False,
    defaults: Annotated[bool, typer.Option("--all", help="List the settings that have their defaults too.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Show effective settings and their sources, the engine on disk, and whether going back to Java is safe.

    Changes nothing and does not contact the cluster. Exits with 1 if the bookie would not start.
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
    if as_json:
        print_json({**asdict(report), "valid": not report.errors, "safe_for_java": safe})
    else:
        _print(report)
    if report.errors or (java and not safe):
        raise typer.Exit(EXIT_ERROR)


app.command("set")(remote.set_)
app.command()(remote.reset)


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
    for text in report.errors:
        print_error(text)
    lines = ["The bookie would not start." if report.errors else "The settings are valid."]
    if report.java_obstacles:
        lines += ["Going back to Java is NOT safe:", *(f"  - {text}" for text in report.java_obstacles)]
    elif not report.errors and not report.has_data:
        lines.append("Going back to Java was not checked: no data found. Check the working directory and the mounts.")
    elif not report.errors:
        lines.append("Going back to Java is safe after a clean stop.")
    print_line("\n".join(lines))
