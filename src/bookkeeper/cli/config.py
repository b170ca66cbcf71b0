"""The `config` commands, which check a bookie's settings or change them at run time."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, astuple, dataclass
from pathlib import Path
from typing import Annotated

import typer

from ..administration import Admin, BookieState, SettingsResult
from ..node.directory import NodeDirectory
from ..node.secure_defaults import TOKENS_NEED_PROFILE, token_only_settings
from ..runtime import Runtime
from ..security.exposure import ALLOW_UNAUTHENTICATED
from ..settings.report import Report, admit_java, examine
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
    properties: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Check the broker that has this file, instead of a bookie.")
    ] = None,
    java: Annotated[
        bool, typer.Option("--java", help="Fail if going back to Java is unsafe, and otherwise let Java start.")
    ] = False,
    defaults: Annotated[bool, typer.Option("--all", help="List the settings that have their defaults too.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Show effective settings and their sources, changed defaults, and whether going back to Java is safe.

    Exits with 1 if the server would not start, and names each setting to add. With a node's conf/node.conf, it also
    checks the node's broker. For a node or a broker, it asks the metadata store whether the cluster needs
    `metadata upgrade`. It changes nothing, except that a successful --java removes the marker that keeps Java from
    starting with the wrong storage engine.
    """
    loading = Report()
    with loading.step():
        sources = Sources(conf, EXIT_ERROR)
    if sources.empty and properties is None:
        hint = "no settings: pass --conf, or set BOOKIE_CONF or variables BK_<key>"
        fail("; ".join([hint, *loading.warnings]), EXIT_USAGE)
    if java and properties:
        fail("--java concerns a bookie: omit it or --properties", EXIT_USAGE)

    async def work(runtime: Runtime) -> Report:
        if properties is None:
            report = await examine(runtime, sources, defaults=defaults)
        else:
            report = Report(ignored_security=sources.ignored_security())
        if properties is not None:
            _check_broker(runtime, sources, properties, report)
        elif sources.path is not None and _is_node_conf(sources):
            _check_node(runtime, sources, NodeDirectory(runtime.files, sources.path.absolute().parent.parent), report)
        if properties is not None or _is_node_conf(sources):
            await _check_formats(runtime, sources, report)
        if java and report.is_valid and report.is_safe_for_java:
            admit_java(runtime, sources)
        return report

    report = execute(work)
    report.warnings += loading.warnings
    if as_json:
        print_json({**asdict(report), "valid": report.is_valid, "safe_for_java": report.is_safe_for_java})
    else:
        server = "broker" if properties else "node" if _is_node_conf(sources) else "bookie"
        _print(report, server)
        if server == "bookie" or java:
            _print_java_verdict(report)
    if not report.is_valid or (java and not report.is_safe_for_java):
        raise typer.Exit(EXIT_ERROR)


def _is_node_conf(sources: Sources) -> bool:
    return sources.path is not None and sources.path.name == "node.conf" and sources.is_of_node


def _check_node(runtime: Runtime, sources: Sources, directory: NodeDirectory, report: Report) -> None:
    """Add what the settings of a node's bookies do not show."""
    if (broker_file := directory.conf / "broker.properties").exists():
        _check_broker(runtime, sources, broker_file, report)
    if not directory.machine_record.exists():
        report.changed_defaults.append(
            "beyond loopback, --status-address and --console-address need tokens, client certificates or "
            f"{ALLOW_UNAUTHENTICATED}=true: check the node's options, which are not in this file"
        )
    elif overridden := token_only_settings(sources.values):
        report.changed_defaults.append(f"{TOKENS_NEED_PROFILE}: remove {' and '.join(overridden)}")


def _check_broker(runtime: Runtime, sources: Sources, path: Path, report: Report) -> None:
    with report.step():
        from ..broker.startup import changed_defaults, check_ports, configure, read_properties

        settings = sources.resolve()
        config = configure(read_properties(path, runtime.environ()), settings)
        report.changed_defaults += changed_defaults(config, settings)
        check_ports(runtime, config, settings)


async def _check_formats(runtime: Runtime, sources: Sources, report: Report) -> None:
    """Report an error if the cluster needs `metadata upgrade`, and a warning if that is unknown."""
    from ..node.checks import check_formats

    with report.step():
        was_checked = await check_formats(runtime, sources.resolve())
        if not was_checked:
            report.warnings.append(
                "no cluster responds at metadataServiceUri, so it is unknown whether it needs `bookkeeper metadata "
                "upgrade`: check again while the cluster runs"
            )


def _print(report: Report, server: str) -> None:
    if report.settings:
        rows = [(key, each.value, each.source) for key, each in report.settings.items()]
        print_table(None, ("Setting", "Value", "Source"), rows)
        console.print()
    no_engine = None if report.has_data else "none"  # with --instances, the data is in subdirectories
    facts = {
        "Bookie id": report.bookie_id,
        "Engine on disk": report.engine and (report.engine_on_disk or no_engine),
        "Engine": report.engine and f"{report.engine} (Java would use {report.java_engine})",
        "No effect here": ", ".join(report.ignored),
        "Ignored by Java": ", ".join(report.ignored_by_java),
    }
    lines = [f"{name}: {value}" for name, value in facts.items() if value]
    lines += [f"changed default: {text}" for text in report.changed_defaults]
    lines += [f"warning: {text}" for text in report.warnings]
    for line in lines:
        print_line(line)
    for text in (*report.ignored_security, *report.errors):
        print_error(text)
    print_line("The settings are valid." if report.is_valid else f"The {server} would not start.")
    if server == "broker":
        print_line("Only the broker was checked. To check a bookie, omit --properties.")


def _print_java_verdict(report: Report) -> None:
    if report.java_obstacles:
        print_line("\n".join(["Going back to Java is NOT safe:", *(f"  - {text}" for text in report.java_obstacles)]))
    elif not report.errors and not report.has_data:
        print_line("Going back to Java was not checked: no data found. Check the working directory and the mounts.")
    elif not report.errors:
        print_line("Going back to Java is safe after a clean stop.")


@dataclass(frozen=True)
class ChangeOptions:
    bookies: Annotated[
        list[str] | None, typer.Option("--bookie", "-b", metavar="BOOKIE", help="Change this bookie. Repeatable.")
    ] = None
    every: Annotated[bool, typer.Option("--all", help="Change all running bookies.")] = False
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only check the change.")] = False


@app.command("set")
def set_(
    settings: Annotated[list[str], typer.Argument(metavar="KEY=VALUE", help="Such as logLevel=DEBUG.")],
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
    keys: Annotated[list[str], typer.Argument(metavar="KEY", help="Settings that `config set` has changed.")],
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
