"""Commands that create, list, inspect, truncate, seal, rename and delete streams."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from ... import Namespace, Retained, StreamInfo, StreamSchema
from ...namespace.tools.management import StreamManager
from ...runtime import Runtime
from ...streams.dlsn import position_text
from ...streams.formats.segment import SegmentMetadata
from ...topics.usage import Usage, stream_usage
from ...units import date_text
from ..options import ForceOption, JsonOption
from ..output import confirm, counted, fail, print_json, print_line, print_notice, print_table
from .common import (
    IgnoreTopicOption,
    NamespaceOptions,
    OffloadedFilesOption,
    StreamName,
    announce_wait,
    compaction_json,
    compaction_text,
    deletion_question,
    ledger_text,
    number_text,
    parse_position,
)
from .space import explained, space_text


def create(
    name: StreamName,
    at: NamespaceOptions,
    exist_ok: Annotated[bool, typer.Option("--exist-ok", help="Succeed if the stream already exists.")] = False,
    columns: Annotated[
        str | None, typer.Option("--columns", help='Make it a typed stream, as in "id bigint, note string".')
    ] = None,
    as_json: JsonOption = False,
    ignore_topic: IgnoreTopicOption = False,
) -> None:
    """Create a stream, and the namespace if necessary."""

    async def work(namespace: Namespace, _: Runtime) -> str:
        await namespace.create(name, exist_ok=exist_ok, columns=columns, ignore_topic=ignore_topic)
        return namespace.path

    path = at.run(work, create=True)
    if as_json:
        print_json({"stream": name, "namespace": path})
    else:
        print_notice(f"stream {name} in {path}")


def add_columns(
    name: StreamName,
    columns: Annotated[str, typer.Argument(help='Names and Spark SQL types, as in "note string, price double".')],
    at: NamespaceOptions,
) -> None:
    """Add columns to a typed or empty stream, or widen them. Earlier rows read as null in new columns."""
    target = at.describe(name)
    schema: StreamSchema = at.run(lambda namespace, _: namespace.add_columns(name, columns))
    print_notice(f"{target} has the columns {', '.join(map(' '.join, schema.columns.items()))}")


def list_(
    at: NamespaceOptions,
    prefix: Annotated[str, typer.Argument(help="List only streams below this name.")] = "",
    recursive: Annotated[bool, typer.Option("--recursive", "-r", help="Include nested streams.")] = False,
    as_json: JsonOption = False,
) -> None:
    """List the names of streams."""
    names, parents = at.run(lambda namespace, _: StreamManager(namespace, prefix).list(recursive=recursive))
    if as_json:
        print_json(names)
        return
    for name in names:
        print_line(name)
    if parents:
        some = ", ".join(f"{name}/" for name in parents[:5]) + (", ..." if len(parents) > 5 else "")
        print_notice(f"there are more names below {some}; add --recursive to list them")


def info(name: StreamName, at: NamespaceOptions, as_json: JsonOption = False) -> None:
    """Show a stream's writer, record count, bytes, segments and offloaded files."""

    async def work(namespace: Namespace, _: Runtime) -> tuple[StreamInfo, StreamSchema | None, Usage]:
        return await namespace.info(name), await namespace.schema(name), await stream_usage(namespace, name)

    found, schema, usage = at.run(work)
    hidden = at.run(lambda namespace, _: StreamManager(namespace, name).hidden_files())
    if as_json:
        print_json(
            {
                "stream": found.name,
                "owner": found.owner,
                "sealed": found.sealed,
                "records": found.records,
                "last_txid": found.last_txid,
                "bytes": usage.as_json(),
                "segments": [_describe(segment) for segment in found.segments],
                "offloaded": [_describe(copy.segment) | {"uri": copy.uri} for copy in found.offloaded],
                **({"truncated_files": [copy.uri for copy in hidden]} if hidden else {}),
                **({} if schema is None else {"columns": schema.columns, "avro": schema.avro}),
            }
        )
        return
    written = f"is written by {found.owner}" if found.owner else "has no writer"
    state = "is sealed" if found.sealed else written
    print_line(f"{found.name} {state}; {counted(found.records, 'record')} in completed segments; {space_text(usage)}")
    print_table(
        None,
        ["segment", "ledger", "state", "records", "txids", "completed"],
        [_row(segment) for segment in found.segments],
    )
    if schema is not None:
        print_table(None, ["column", "type"], list(schema.columns.items()))
    if found.offloaded:
        rows = [(copy.segment.number, copy.rows, copy.uri) for copy in found.offloaded]
        print_table(None, ["offloaded segment", "records", "file"], rows)
    if hidden:
        print_table(None, ["truncated segment", "file"], [(copy.segment.number, copy.uri) for copy in hidden])


def _describe(segment: SegmentMetadata) -> dict[str, object]:
    return {
        "number": segment.number,
        **({} if segment.merged is None else {"last_number": segment.last_number}),
        "ledger": segment.stored_ledger_id,
        "completed": segment.completed,
        "records": segment.stored_records,
        **({} if segment.cleaned is None else {"original_records": segment.records}),
        "first_txid": segment.first_txid,
        "last_txid": segment.last_txid,
        "truncation": segment.truncation.name.lower(),
    }


def _row(segment: SegmentMetadata) -> tuple[object, ...]:
    state = "compacted" if segment.cleaned else "completed" if segment.completed else "being written"
    cut = segment.truncation.name.lower()
    return (
        number_text(segment),
        ledger_text(segment),
        state if cut == "active" else f"{state}, {cut}",
        segment.stored_records if segment.completed else "",
        f"{segment.first_txid} to {segment.last_txid}" if segment.completed else f"from {segment.first_txid}",
        date_text(segment.completed_ms) if segment.completed else "",
    )


def truncate(
    name: StreamName,
    position: Annotated[str, typer.Argument(help="Position of the first record to keep: SEGMENT/ENTRY/SLOT.")],
    at: NamespaceOptions,
    delete_now: Annotated[bool, typer.Option("--delete", help="Also delete the fully truncated segments.")] = False,
    as_json: JsonOption = False,
    force: ForceOption = False,
) -> None:
    """Hide the records before a position from all readers.

    Passing a subscriber needs confirmation or --force. So does a position beyond the last segment, which hides every
    completed segment.
    """
    before, stream = parse_position(position), at.describe(name)
    life = at.run(lambda namespace, _: StreamManager(namespace, name).identity())
    if not force and (risk := at.run(lambda namespace, _: StreamManager(namespace, name).truncation_risk(before))):
        if sys.stdin is None or not sys.stdin.isatty():
            fail(f"{risk}. To truncate all the same, pass --force")
        print_notice(f"warning: {risk}")
        confirm(f"Truncate {stream}?")
    done = at.run(
        lambda ns, _: explained(ns, name, StreamManager(ns, name).truncate(life, before, delete_now), retention=False),
        doing=f"truncating {name}",
    )
    _print_retained(name, at.target(), done, as_json)


def purge(name: StreamName, at: NamespaceOptions, as_json: JsonOption = False) -> None:
    """Apply a stream's retention policy once. Without a policy, nothing is deleted."""
    target = at.target()
    done = at.run(lambda ns, _: explained(ns, name, ns.purge(name), retention=True), doing=f"purging {name}")
    _print_retained(name, target, done, as_json)


def compact(name: StreamName, at: NamespaceOptions, as_json: JsonOption = False) -> None:
    """Compact a stream now, however little has changed. Enable compaction with `stream policy --compact` first.

    The open segment, records within the minimum lag and those that a subscriber has not read are left as they are.
    """
    target = at.describe(name)
    done = at.run(lambda namespace, _: StreamManager(namespace, name).compact(), doing=f"compacting {name}")
    if as_json:
        print_json({"stream": name, **compaction_json(done)})
    else:
        print_notice(f"{target}: {compaction_text(done)}")


def _print_retained(name: str, target: str, done: Retained, as_json: bool) -> None:
    if as_json:
        first = position_text(done.truncated) if any(done.truncated) else None
        print_json({"stream": name, "begins": first, "deleted": [_describe(each) for each in done.deleted]})
        return
    begins = f"begins at {position_text(done.truncated)} or later" if any(done.truncated) else "was never truncated"
    print_notice(f"{name} {begins}; {counted(len(done.deleted), 'segment')} deleted from {target}")


def recover(
    name: StreamName,
    at: NamespaceOptions,
    drop_missing: Annotated[
        bool, typer.Option("--drop-missing", help="Remove open segments whose ledgers no longer exist.")
    ] = False,
    force: ForceOption = False,
) -> None:
    """Complete the segments that a failed writer left open."""
    if drop_missing:
        confirm(f"Give up the open segments without a ledger of {at.describe(name)}?", force)

    async def work(namespace: Namespace, _: Runtime) -> None:
        await announce_wait(namespace, name)
        await namespace.recover(name, drop_missing=drop_missing)

    at.run(work, doing=f"recovering {name}")
    print_notice(f"recovered {at.describe(name)}")
    if drop_missing:
        print_notice(
            "new records reuse the offsets of dropped ones: see 'After a lost segment' in docs/recover/lost-entries.md"
        )


def seal(name: StreamName, at: NamespaceOptions, force: ForceOption = False) -> None:
    """Seal a stream permanently, so that it accepts no more records."""
    confirm(f"Permanently seal {at.describe(name)}?", force)

    async def work(namespace: Namespace, _: Runtime) -> None:
        await announce_wait(namespace, name)
        await namespace.seal(name)

    at.run(work, doing=f"sealing {name}")
    print_notice(f"{name} is sealed in {at.target()}")


def rename(
    name: StreamName,
    new: Annotated[str, typer.Argument(help="New name.")],
    at: NamespaceOptions,
    ignore_topic: IgnoreTopicOption = False,
    reuse_name: Annotated[
        bool, typer.Option("--reuse-name", help="Allow an earlier stream's name, whose saved positions are discarded.")
    ] = False,
) -> None:
    """Rename a stream that has no writer. Repeat the command if it was interrupted."""

    async def work(namespace: Namespace, _: Runtime) -> None:
        await announce_wait(namespace, name)
        await namespace.rename(name, new, ignore_topic=ignore_topic, reuse_name=reuse_name)

    at.run(work, doing=f"renaming {name}")
    print_notice(f"renamed {name} to {new}")


def delete(
    name: StreamName,
    at: NamespaceOptions,
    force: ForceOption = False,
    ignore_topic: IgnoreTopicOption = False,
    offloaded_files: OffloadedFilesOption = None,
) -> None:
    """Delete a stream that has no writer, and its ledgers. If it has offloaded files, choose what becomes of them."""
    stream = at.describe(name)
    life = None
    if not force:
        life, files = at.run(lambda namespace, _: StreamManager(namespace, name).check_deletion(offloaded_files))
        confirm(deletion_question(stream, files))

    async def work(namespace: Namespace, _: Runtime) -> None:
        await announce_wait(namespace, name)
        await StreamManager(namespace, name).delete(life, offloaded_files, ignore_topic=ignore_topic)

    at.run(work, doing=f"deleting {name}")
    print_notice(f"{name} is deleted from {at.target()}")


def subscribers(
    name: StreamName,
    at: NamespaceOptions,
    delete: Annotated[str | None, typer.Option("--delete", help="Delete this subscriber.")] = None,
    lag: Annotated[bool, typer.Option("--lag", help="Also count each subscriber's unacknowledged records.")] = False,
    as_json: JsonOption = False,
) -> None:
    """List a stream's subscribers and their positions. Retention keeps their unread records."""
    positions, lags = at.run(lambda namespace, _: StreamManager(namespace, name).subscribers(delete=delete, lag=lag))
    known = {who: None if where is None else position_text(where) for who, where in positions.items()}
    if as_json:
        print_json({who: {"position": known[who], "lag": lags[who]} for who in known} if lag else known)
    elif known:
        rows = [(who, where or "the beginning", *([lags[who]] if lag else ())) for who, where in known.items()]
        print_table(None, ("subscriber", "position", "lag")[: len(rows[0])], rows)
    else:
        print_notice(f"stream {name} has no subscribers")
