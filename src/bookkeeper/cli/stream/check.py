"""The `stream verify` and `stream maintain` commands: integrity checks, retention and cleanup."""

from __future__ import annotations

import logging
from contextlib import aclosing
from dataclasses import asdict
from typing import Annotated

import typer

from ... import CheckedSegment, Maintained, Namespace, Orphans
from ...processes.notification import notify_ready
from ...runtime import Runtime
from ...streams.segments.orphans import GRACE_SECONDS
from ..logs import log_warnings
from ..options import JsonOption, duration_option
from ..output import (
    EXIT_ERROR,
    cli_errors,
    counted,
    print_error,
    print_json,
    print_line,
    print_notice,
    print_table,
    progress_bar,
    text_of,
)
from ..session import stoppable
from .common import NamespaceOptions, compaction_json, compaction_text, ledger_text, number_text


def verify(
    at: NamespaceOptions,
    names: Annotated[
        list[str] | None, typer.Argument(metavar="STREAM", help="Streams or topics. Default: all.")
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Read streams, including their offloaded files, and compare them with their metadata. Changes nothing.

    Exits with 1 if it finds a problem.
    """

    async def work(namespace: Namespace, _: Runtime) -> dict[str, list[CheckedSegment]]:
        wanted = (
            await _streams_of(namespace, names) if names else [name async for name in namespace.list(recursive=True)]
        )
        return {name: await _verify(namespace, name) for name in wanted}

    found = at.run(work)
    if as_json:
        print_json([_described(name, each) for name, segments in found.items() for each in segments])
    else:
        print_table(
            None,
            ["stream", "segment", "ledger", "records", "payload bytes", ""],
            [
                (name, number_text(each.segment), ledger_text(each.segment), each.records, each.bytes, _state(each))
                for name, segments in found.items()
                for each in segments
            ],
        )
        for name, segments in found.items():
            for each in segments:
                for finding in each.findings:
                    print_line(f"{name}, segment {each.segment.number}: {finding}")
    wrong = sum(len(each.findings) for segments in found.values() for each in segments)
    total = sum(each.records for segments in found.values() for each in segments)
    print_notice(f"{counted(total, 'record')} read; {counted(wrong, 'finding') if wrong else 'nothing is wrong'}")
    if wrong:
        raise typer.Exit(EXIT_ERROR)


async def _streams_of(namespace: Namespace, names: list[str]) -> list[str]:
    """Replace each name that is only a topic's with the streams of its partitions."""
    streams: list[str] = []
    for name in names:
        topic = None if await namespace.exists(name) else await namespace.topics.get(name)
        streams += topic.streams if topic else [name]
    return streams


async def _verify(namespace: Namespace, name: str) -> list[CheckedSegment]:
    info = await namespace.info(name)
    segments = {each.number for each in info.segments} | {each.segment.number for each in info.offloaded}
    found = []
    with progress_bar() as progress:
        bar = progress.add_task(name, total=len(segments))
        async with aclosing(namespace.verify(name)) as checking:
            async for checked in checking:
                found.append(checked)
                progress.update(bar, completed=len(found))
    return found


def _state(checked: CheckedSegment) -> str:
    if checked.findings:
        return "wrong"
    if checked.is_gone and checked.file is not None:
        return "offloaded"
    return "deleted" if checked.is_gone else "whole"


def _described(name: str, checked: CheckedSegment) -> dict[str, object]:
    return {
        "stream": name,
        "segment": checked.segment.number,
        "ledger": checked.segment.stored_ledger_id,
        "records": checked.records,
        "bytes": checked.bytes,
        **({} if checked.file is None else {"file": checked.file}),
        "state": _state(checked),
        "findings": checked.findings,
    }


def maintain(
    at: NamespaceOptions,
    every: Annotated[
        float | None,
        duration_option(
            "--every", min=0.1, help="Repeat at this interval in seconds. If several run, one does the work."
        ),
    ] = None,
    orphan_grace: Annotated[
        float,
        duration_option("--orphan-grace", help="Seconds to keep a crashed writer's unused ledger after finding it."),
    ] = GRACE_SECONDS,
    create: Annotated[bool, typer.Option("--create", help="Create the namespace if it does not exist.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Apply all streams' retention, compaction and merging, and clean up after dead writers and publishers."""
    target = at.target()
    if every is not None:  # nothing else tells what was deleted
        log_warnings()
        with cli_errors():
            at.cluster.sources.refuse_ignored_security()
        logging.getLogger("bookkeeper.streams").setLevel(logging.INFO)

    async def work(namespace: Namespace, _: Runtime) -> Maintained | int:
        if every is None:
            return await namespace.maintain(orphan_grace=orphan_grace)
        with stoppable() as stop:
            print_notice(f"maintaining the streams of {target} every {every:g} s, until Ctrl-C")
            notify_ready()
            running = await stop.race(namespace.run_maintenance(interval=every, orphan_grace=orphan_grace))
            if not running.cancelled() and (error := running.exception()) is not None:
                raise error
            return 0

    done = at.run(work, create=create, doing="maintaining streams" if every is None else "")
    if isinstance(done, Maintained):
        _print_maintained(done, target, as_json)


def _print_maintained(done: Maintained, target: str, as_json: bool) -> None:
    deleted = {name: [segment.number for segment in each.deleted] for name, each in done.retained.items()}
    ledgers = list(done.collected.ledgers) if done.collected is not None else []
    orphans = done.orphans or Orphans()
    if as_json:
        failed = {name: text_of(error) for name, error in done.failed.items()}
        counts = {"streams": done.streams, "deleted": deleted, "failed": failed, "collected_ledgers": ledgers}
        if done.compacted:
            counts["compacted"] = {name: compaction_json(each) for name, each in done.compacted.items()}
        print_json(counts | {"recovered": list(done.recovered), "orphans": asdict(orphans)})
    else:
        for name in done.recovered:
            print_line(f"{name}: recovered the last records of a dead writer")
        for name, segments in deleted.items():
            numbers = ", ".join(map(str, segments))
            print_line(f"{name}: deleted segments {numbers}")
        for name, result in done.compacted.items():
            print_line(f"{name}: {compaction_text(result)}")
        for ids, fate in (
            (orphans.deleted, "deleted"),
            (orphans.waiting, "left for a later run"),
            (orphans.kept, "kept, because of their entries"),
        ):
            if ids:
                print_line(f"unreferenced ledgers {fate}: {', '.join(map(str, ids))}")
        for name, error in done.failed.items():
            print_error(f"{name}: {text_of(error)}")
        print_notice(
            f"{counted(done.streams, 'stream')} examined; {counted(sum(map(len, deleted.values())), 'segment')} and "
            f"{counted(len(ledgers), 'ledger')} of dead publishers deleted from {target}"
        )
    if done.failed or done.collected is None or done.orphans is None:
        raise typer.Exit(EXIT_ERROR)
