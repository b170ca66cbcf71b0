"""`bookkeeper ledger ...`: create, append to, read, follow, inspect, list and delete ledgers.

A ledger has one writer in its life. `create` therefore only reserves a ledger; the first `append` to it claims it,
writes, and closes it. A second `append` is refused. Looking at a ledger (`read`, `tail`, `metadata`, `list`) changes
nothing: only `read --recover` fences a writer and closes the ledger.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import signal
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Annotated, Any

import typer

from ..client.client import RESERVED, BookKeeper
from ..client.deletion import is_open_segment
from ..client.reader import LedgerReader
from ..client.writer import LedgerWriter
from ..errors import BookKeeperError, IllegalOpError, NoSuchLedgerOnMetadataError, NotEnoughBookiesError
from ..metadata.ledger_metadata import LedgerMetadata
from ..runtime import Runtime
from ..types import DigestType
from ..units import date_text
from .append import LineSource, append_all, line_sources, report_end
from .options import Commands, ForceOption, JsonOption, PasswordOptions, pairs
from .output import (
    EXIT_USAGE,
    console,
    entries_text,
    fail,
    human_bytes,
    print_json,
    print_notice,
    print_result,
    print_table,
)
from .session import Access, Session, Stop, administer, announce, run_on_cluster, stoppable
from .settings import ClusterOptions
from .why import why

app = Commands("Create, append to, read, follow, inspect, list and delete ledgers.")

LedgerId = Annotated[int, typer.Argument(min=0, help="Ledger id.")]
RawOption = Annotated[bool, typer.Option("--raw", help="Do not add or strip newlines.")]
JsonLinesOption = Annotated[
    bool,
    typer.Option("--json", help="Print JSON lines with entry, length and data (data_base64 if not UTF-8)."),
]
CountOption = Annotated[int | None, typer.Option("--count", "-n", min=1, metavar="N", help="Print at most N entries.")]


# --- create ---


def quorums(ensemble: int, write_quorum: int | None, ack_quorum: int | None) -> tuple[int, int, int]:
    """Fill in the default quorums: at most three replicas, of which a majority must acknowledge."""
    write = min(3, ensemble) if write_quorum is None else write_quorum
    return ensemble, write, write // 2 + 1 if ack_quorum is None else ack_quorum


EnsembleOption = Annotated[
    int, typer.Option("--ensemble", "-e", min=1, help="Ensemble size: the number of bookies that store the ledger.")
]
WriteQuorumOption = Annotated[
    int | None,
    typer.Option("--write-quorum", "-w", min=1, help="Replicas of each entry. Default: the ensemble size, at most 3."),
]
AckQuorumOption = Annotated[
    int | None,
    typer.Option(
        "--ack-quorum",
        "-a",
        min=1,
        help="Replicas that must acknowledge an append. Default: a majority of the write quorum.",
    ),
]
MetadataOption = Annotated[
    list[str] | None,
    typer.Option("--metadata", "-m", metavar="KEY=VALUE", help="Custom metadata of the ledger. Repeatable."),
]


@app.command()
def create(
    cluster: ClusterOptions,
    password: PasswordOptions,
    ensemble: EnsembleOption = 3,
    write_quorum: WriteQuorumOption = None,
    ack_quorum: AckQuorumOption = None,
    digest: Annotated[DigestType, typer.Option("--digest", help="Digest type of the entries.")] = DigestType.CRC32C,
    metadata: MetadataOption = None,
    as_json: JsonOption = False,
) -> None:
    """Reserve a ledger and print its id. Write to it with `ledger append`."""
    size, write, ack = quorums(ensemble, write_quorum, ack_quorum)
    key = password.secret()
    custom = {name: value.encode() for name, value in pairs("--metadata", metadata)}

    async def work(session: Session) -> None:
        try:
            ledger_id = await session.client.reserve_ledger(
                ensemble_size=size,
                write_quorum=write,
                ack_quorum=ack,
                password=key,
                digest=digest,
                custom_metadata=custom,
            )
        except NotEnoughBookiesError as error:
            fail(f"{error}; check `bookkeeper bookies list`, or lower -e and -w")
        print_result(as_json, {"ledger": ledger_id}, str(ledger_id))

    run_on_cluster(cluster, work, Access.CLIENT)


# --- append ---


@app.command()
def append(
    ledger_id: LedgerId,
    cluster: ClusterOptions,
    password: PasswordOptions,
    files: Annotated[list[Path] | None, typer.Argument(help="Files to append. Default: standard input.")] = None,
    raw: RawOption = False,
    as_json: JsonOption = False,
) -> None:
    """Append one entry per line (with --raw, one per file), then close the ledger.

    Lines are sent as they arrive. At the end of the input, or on Ctrl-C or SIGTERM, the command closes the ledger and
    reports how many entries are stored.
    """
    sources = line_sources(files)
    key = password.secret()
    config = cluster.client_settings()

    async def work(session: Session) -> int:
        try:
            writer = await session.client.claim_ledger(ledger_id, password=key)
        except IllegalOpError as error:
            fail(f"{error}; a ledger is written once: create another with `bookkeeper ledger create`")
        with stoppable(signal.SIGHUP) as stop:
            failure = await _write(session.runtime, writer, sources, raw, config.nettyMaxFrameSizeBytes, stop)
            return _report(writer, failure, stop, as_json)

    raise typer.Exit(run_on_cluster(cluster, work, Access.CLIENT))


async def _write(
    runtime: Runtime, writer: LedgerWriter, sources: list[LineSource], raw: bool, limit: int, stop: Stop
) -> Exception | None:
    """Append the input files or stdin to a ledger, and close it. Return the error, if any."""
    try:
        async with writer:
            await append_all(runtime, writer, sources, raw=raw, limit=limit, stop=stop)
    except (BookKeeperError, OSError) as error:
        return error
    except asyncio.CancelledError:
        if stop.signal is None:
            raise
        task = asyncio.current_task()  # a second signal: the ledger is closed, so still report its contents
        assert task is not None
        task.uncancel()
    return None


def _report(writer: LedgerWriter, error: Exception | None, stop: Stop, as_json: bool) -> int:
    """Report how many entries were stored, and return the exit code."""
    count = writer.last_add_confirmed + 1
    sealed = writer.metadata.closed
    if as_json:
        print_json({"ledger": writer.id, "entries": count, "bytes": writer.length})
    ids = f" (ids 0 to {count - 1})" if count > 1 else " (id 0)" if count else ""
    stored = f"{entries_text(count)}{ids} in ledger {writer.id}, which is {'closed' if sealed else 'not closed'}"
    summary = f"{entries_text(count)}, {writer.length:,} bytes in ledger {writer.id}"
    return report_end(stored, error, stop, None if as_json else summary)


# --- read and tail ---


@app.command()
def read(
    ledger_id: LedgerId,
    cluster: ClusterOptions,
    password: PasswordOptions,
    first: Annotated[int, typer.Option("--from", min=0, help="First entry id.")] = 0,
    last: Annotated[
        int | None, typer.Option("--to", min=0, help="Last entry id. Default: the last confirmed entry.")
    ] = None,
    count: CountOption = None,
    recover: Annotated[
        bool,
        typer.Option("--recover", "-r", help="Recover the ledger first: fence its writer and close it."),
    ] = False,
    raw: RawOption = False,
    as_json: JsonLinesOption = False,
) -> None:
    """Print a ledger's entries, one per line.

    An open ledger is read up to its last confirmed entry. Its writer is fenced only with --recover.
    """
    key = password.secret()
    printer = _Printer(raw, as_json)
    if recover:
        announce(cluster, f"ledger {ledger_id}")

    async def work(session: Session) -> None:
        record = await session.client.get_ledger_metadata(ledger_id)
        if recover and is_reserved(record):
            fail(f"ledger {ledger_id} is reserved for `bookkeeper ledger append`: there is nothing to recover")
        async with await session.client.open_ledger(ledger_id, password=key, recover=recover) as reader:
            await _print_range(reader, first, last, count, printer)
            if last is None and count is None:
                _note_if_open(reader, is_reserved(record))

    run_on_cluster(cluster, work, Access.CLIENT)


async def _print_range(
    reader: LedgerReader, first: int, last: int | None, count: int | None, printer: _Printer
) -> None:
    """Print the existing entries from `first` to `last`, then fail if the range extends past the ledger's end."""
    end = reader.last_add_confirmed
    wanted = end if last is None else last
    if count is not None:
        wanted = min(wanted, first + count - 1)
    if first <= min(wanted, end):
        await printer.print(reader.entries(first, min(wanted, end)))
    missing = max(first, end + 1)
    if (first > end and first > 0) or wanted > end:
        has = f"its entries are 0 to {end}" if end >= 0 else "it has no entries"
        fail(f"there is no entry {missing} in ledger {reader.id}{'' if reader.closed else ' yet'}: {has}")


def _note_if_open(reader: LedgerReader, reserved: bool) -> None:
    if reserved:
        print_notice(f"ledger {reader.id} is empty: it is reserved for `bookkeeper ledger append`")
    elif not reader.closed:
        print_notice(
            f"ledger {reader.id} is not closed: {entries_text(reader.last_add_confirmed + 1)} confirmed so "
            "far; use `tail` to follow it, or `read --recover` if its writer has died"
        )


@app.command()
def tail(
    ledger_id: LedgerId,
    cluster: ClusterOptions,
    password: PasswordOptions,
    first: Annotated[
        int | None, typer.Option("--from", min=0, help="First entry id. Default: the next entry to be confirmed.")
    ] = None,
    count: CountOption = None,
    raw: RawOption = False,
    as_json: JsonLinesOption = False,
) -> None:
    """Print new entries until the ledger is closed. Does not fence the writer."""
    key = password.secret()
    printer = _Printer(raw, as_json)

    async def work(session: Session) -> None:
        async with await session.client.open_ledger(ledger_id, password=key) as reader:
            start = first if first is not None else reader.last_add_confirmed + 1
            await printer.print(reader.tail(start), count, flush=True)

    run_on_cluster(cluster, work, Access.CLIENT)


class _Printer:
    """Writes entries to stdout as lines, raw bytes or JSON."""

    def __init__(self, raw: bool, as_json: bool) -> None:
        if raw and as_json:
            fail("--raw and --json are mutually exclusive", EXIT_USAGE)
        self._newline = b"" if raw else b"\n"
        self._as_json = as_json

    async def print(self, entries: AsyncIterator[Any], count: int | None = None, *, flush: bool = False) -> None:
        """Print the entries, or only the first `count`."""
        out = sys.stdout.buffer
        try:
            async for entry in entries:
                out.write(self._line(entry))
                if flush:
                    out.flush()
                if count is not None:
                    count -= 1
                    if not count:
                        break
            out.flush()
        except BrokenPipeError:
            # The reader of our output has seen enough; do not complain at exit either.
            sys.stdout = None

    def _line(self, entry: Any) -> bytes:
        if not self._as_json:
            return bytes(entry.data) + self._newline
        row: dict[str, object] = {"entry": entry.entry_id, "length": len(entry.data)}
        try:
            row["data"] = bytes(entry.data).decode()
        except UnicodeDecodeError:
            row["data_base64"] = base64.b64encode(entry.data).decode()
        return json.dumps(row, ensure_ascii=False).encode() + b"\n"


# --- metadata ---


@app.command()
def metadata(ledger_id: LedgerId, cluster: ClusterOptions, as_json: JsonOption = False) -> None:
    """Show a ledger's metadata."""

    async def work(session: Session) -> None:
        record = await session.client.get_ledger_metadata(ledger_id)
        description = describe(record)
        if as_json:
            print_json(description)
            return
        rows = [(key, _shown(key, value)) for key, value in description.items() if key != "ensembles"]
        print_table(f"ledger {ledger_id}", ["field", "value"], rows)
        print_table(
            "fragments",
            ["first entry", "bookies"],
            [(str(first), ", ".join(members)) for first, members in record.ensembles.items()],
        )

    run_on_cluster(cluster, work, Access.CLIENT)


def _shown(key: str, value: Any) -> str:
    """Format the value of one field for the table that `ledger metadata` prints."""
    if key == "ctime":
        return date_text(value)
    if key == "length":
        return f"{value:,}"
    if key == "custom_metadata":
        return ", ".join(f"{name}={text}" for name, text in value.items()) or "-"
    return "-" if value is None else str(value)


def describe(record: LedgerMetadata) -> dict[str, Any]:
    """Convert ledger metadata to JSON values, without the password."""
    return {
        "ledger": record.ledger_id,
        "state": record.state.name,
        "ensemble_size": record.ensemble_size,
        "write_quorum": record.write_quorum,
        "ack_quorum": record.ack_quorum,
        "last_entry_id": record.last_entry_id,
        "length": record.length,
        "digest": record.digest_type.value if record.digest_type else None,
        "ctime": record.ctime,
        "format_version": record.format_version,
        "custom_metadata": {key: value.decode(errors="replace") for key, value in record.custom_metadata.items()},
        "ensembles": {str(first): list(members) for first, members in record.ensembles.items()},
    }


@app.command("list")
def list_(
    cluster: ClusterOptions,
    long: Annotated[bool, typer.Option("--long", "-l", help="Also show state, entry count, size and quorums.")] = False,
    as_json: JsonOption = False,
) -> None:
    """List all ledger ids. With --json, include their metadata."""

    async def work(session: Session) -> None:
        ids = [ledger_id async for ledger_id in session.client.list_ledgers()]
        records = [record async for record in _records(session.client, ids)] if long or as_json else []
        if as_json:
            print_json([describe(record) for record in records])
        elif long:
            print_table(None, ["ledger", "state", "entries", "size", "bookies/copies/acks"], map(_row, records))
        else:
            for ledger_id in ids:
                console.print(str(ledger_id))

    run_on_cluster(cluster, work, Access.CLIENT)


async def _records(bk: BookKeeper, ids: list[int]) -> AsyncIterator[LedgerMetadata]:
    """Yield the metadata of these ledgers, skipping deleted ones."""
    for ledger_id in ids:
        with contextlib.suppress(NoSuchLedgerOnMetadataError):
            yield await bk.get_ledger_metadata(ledger_id)


def is_reserved(record: LedgerMetadata) -> bool:
    """Return whether `ledger create` made this ledger and no `ledger append` has claimed it yet."""
    return RESERVED in record.custom_metadata


def _row(record: LedgerMetadata) -> tuple[str, ...]:
    """Format a row of `ledger list --long`. Entry count and size are known only for closed ledgers."""
    return (
        str(record.ledger_id),
        "RESERVED" if is_reserved(record) else record.state.name,
        str(record.last_entry_id + 1) if record.closed else "-",
        human_bytes(record.length) if record.closed else "-",
        f"{record.ensemble_size}/{record.write_quorum}/{record.ack_quorum}",
    )


IgnoreStreamOption = Annotated[
    bool, typer.Option("--ignore-stream", help="Also delete a ledger of a stream or topic, which loses its records.")
]


@app.command()
def delete(
    ledger_ids: Annotated[list[int], typer.Argument(min=0, help="Ledger ids.")],
    cluster: ClusterOptions,
    force: ForceOption = False,
    as_json: JsonOption = False,
    ignore_stream: IgnoreStreamOption = False,
) -> None:
    """Delete ledgers. Garbage collection reclaims their disk space later.

    If any id is unknown, or belongs to a stream or topic, no ledger is deleted.
    """
    ledger_ids = list(dict.fromkeys(ledger_ids))
    target = announce(cluster, f"{'ledgers' if ledger_ids[1:] else 'ledger'} {', '.join(map(str, ledger_ids))}")
    plan = administer(target, lambda admin: admin.ledgers.plan_delete(ledger_ids, ignore_stream=ignore_stream))
    if not force and not typer.confirm(f"Permanently delete {len(ledger_ids)} ledger(s)?", err=True):
        raise typer.Exit(1)
    access = Access.ADMIN if any(map(is_open_segment, plan.ledgers.values())) else Access.METADATA
    administer(target, lambda admin: admin.ledgers.delete(plan), access)
    if as_json:
        print_json({"deleted": ledger_ids})


app.command()(why)
