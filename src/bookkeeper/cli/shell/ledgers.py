"""Shell commands that list, read and delete ledgers, and save or restore their metadata."""

from __future__ import annotations

import base64
import json
import os
import sys
from contextlib import aclosing
from pathlib import Path
from textwrap import indent
from typing import Annotated, Any

import typer

from ...administration import Admin
from ...autorecovery.checker import digest_of
from ...client.deletion import is_open_segment
from ...client.reads.replicas import Copy, CopyStatus, Replicas
from ...errors import CorruptMetadata
from ...metadata.formats.ledger import parse, serialize
from ...metadata.ledger_metadata import LedgerMetadata
from ...runtime.disk.files import RealFiles
from ...types import BookieId
from ..ledger import IgnoreStreamOption, describe
from ..options import JavaForceOption, JsonOption, java_option, read_file
from ..output import (
    EXIT_ERROR,
    EXIT_USAGE,
    confirm_on_terminal,
    console,
    fail,
    print_error,
    print_json,
    print_line,
    print_notice,
)
from ..session import Access, Session, administer, announce, run_on_cluster
from ..settings import ClusterOptions
from .records import JsonLinesOption, json_line

LedgerOption = Annotated[int, java_option("--ledgerid", "-l", min=0, help="Ledger id.")]


def listledgers(
    cluster: ClusterOptions,
    meta: Annotated[bool, java_option("--meta", "-m", help="Also print their metadata.")] = False,
    bookie: Annotated[
        str | None, java_option("--bookieid", help="Only ledgers that have, or may get, entries on this bookie.")
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """List all ledgers."""

    async def show(admin: Admin) -> None:
        separator = "["
        async with aclosing(admin.ledgers.scan(metadata=meta, bookie=bookie)) as rows:
            async for row in rows:
                ledger_id, record = row.ledger_id, row.metadata
                if row.error:
                    print_error(row.error)
                if as_json:
                    text = json.dumps(describe(record) if record else {"ledger": ledger_id}, indent=2, default=str)
                    sys.stdout.write(f"{separator}\n{indent(text, '  ')}")
                    separator = ","
                    continue
                sys.stdout.write(f"ledgerID: {ledger_id}\n")
                if record is not None:
                    print_line(metadata_line(record))
        if as_json:
            sys.stdout.write("[]\n" if separator == "[" else "\n]\n")

    administer(cluster, show)


def ledgermetadata(
    ledger_id: LedgerOption,
    cluster: ClusterOptions,
    dump: Annotated[Path | None, java_option("--dumptofile", help="Save the serialized metadata to this file.")] = None,
    restore: Annotated[
        Path | None, java_option("--restorefromfile", help="Restore the metadata from this file.")
    ] = None,
    update: Annotated[
        bool, java_option("--update", help="With --restorefromfile, overwrite existing metadata.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Print a ledger's metadata, save it to a file, or restore it from one."""
    if dump is not None and restore is not None:
        fail("--dumptofile and --restorefromfile are mutually exclusive", EXIT_USAGE)
    saved = _saved(restore, ledger_id) if restore is not None else None

    async def work(admin: Admin) -> LedgerMetadata:
        if saved is not None:
            return await admin.low_level.write_ledger_metadata(saved, replace=update, on_replace=_print_replaced)
        found = await admin.ledgers.metadata(ledger_id)
        if dump is not None:
            _write(dump, serialize(found))
        return found

    record = administer(cluster if saved is None else announce(cluster, f"ledger {ledger_id}"), work)
    if as_json:
        print_json(describe(record))
        return
    console.print(f"ledgerID: {ledger_id}")
    print_line(metadata_line(record))


def _print_replaced(old: LedgerMetadata | CorruptMetadata) -> None:
    text = metadata_line(old) if isinstance(old, LedgerMetadata) else f"a record that cannot be parsed: {old}"
    print_notice(f"replacing {text}")


def _saved(file: Path, ledger_id: int) -> LedgerMetadata:
    try:
        return parse(read_file(file), ledger_id)
    except CorruptMetadata as error:
        fail(f"{file} does not contain ledger metadata: {error}", EXIT_USAGE)


def _write(file: Path, data: bytes) -> None:
    try:
        with file.open("wb") as out:
            out.write(data)
            out.flush()
            if file.is_file():  # it may soon be the only copy; a pipe cannot be synced
                os.fsync(out.fileno())
                RealFiles().fsync_dir(str(file.resolve().parent))
    except OSError as error:
        fail(f"cannot write {file}: {error.strerror}")


def readledger(
    ledger_id: LedgerOption,
    cluster: ClusterOptions,
    first: Annotated[int, java_option("--firstentryid", "-fe", min=0, help="First entry id.")] = 0,
    last: Annotated[
        int, java_option("--lastentryid", "-le", min=-1, help="Last entry id; -1 is the last confirmed entry.")
    ] = -1,
    message: Annotated[bool, java_option("--msg", "-m", help="Also print the payloads.")] = False,
    recover: Annotated[
        bool, java_option("--force-recovery", "-r", help="Recover the ledger first: fence its writer and close it.")
    ] = False,
    bookie: Annotated[str | None, java_option("--bookie", "-b", help="Read only the replicas on this bookie.")] = None,
    as_json: JsonLinesOption = False,
) -> None:
    """Print a ledger's entries without needing its password. Fences the writer only with --force-recovery."""
    if recover:
        announce(cluster, f"ledger {ledger_id}")

    async def work(session: Session) -> int:
        async with session.client.open_ledger_as_admin(ledger_id, recover=recover) as reader:
            end = reader.last_add_confirmed if last < 0 else last
            if bookie is not None:
                replicas = Replicas(session.client.context, reader.metadata, digest_of(reader.metadata))
                return await _print_copies(replicas, BookieId(bookie), first, end, message, as_json)
            if end > reader.last_add_confirmed:
                print_error(f"there is no entry {end}: {reader.last_add_confirmed} is the last confirmed")
            async with aclosing(reader.entries(first, min(end, reader.last_add_confirmed))) as entries:
                async for entry in entries:
                    about = {"ledger": ledger_id, "entry": entry.entry_id, "size": entry.ledger_length}
                    _print_entry(about, bytes(entry.data), message, as_json)
            return EXIT_ERROR if end > reader.last_add_confirmed else 0

    raise typer.Exit(run_on_cluster(cluster, work, Access.ADMIN))


async def _print_copies(
    replicas: Replicas, bookie: BookieId, first: int, last: int, message: bool, as_json: bool
) -> int:
    """Print one bookie's replicas of a range of entries. Return `EXIT_ERROR` if any is missing or damaged."""
    code = 0
    for entry_id in range(first, last + 1):
        if bookie not in replicas.bookies(entry_id):
            continue
        reply = await replicas.one(bookie, entry_id)
        copy = replicas.examine(entry_id, reply)
        if isinstance(copy, Copy):
            _print_entry(
                {"ledger": replicas.metadata.ledger_id, "entry": entry_id}, bytes(copy.payload), message, as_json
            )
        else:
            status = CopyStatus.UNREADABLE if reply.unreadable else copy.status
            print_error(f"Failed to read entry {entry_id} -- {status.value}: {copy.detail}")
            code = EXIT_ERROR
    return code


def _print_entry(about: dict[str, Any], data: bytes, message: bool, as_json: bool) -> None:
    if as_json:
        json_line(about | ({"data": data.hex()} if message else {}))
        return
    size = f", EntrySize={about['size']}" if "size" in about else ""
    typer.echo(f"--------- Lid={about['ledger']}, Eid={about['entry']}{size} ---------")
    if message:
        try:
            typer.echo(data.decode())
        except UnicodeDecodeError:
            typer.echo(data.hex())


def deleteledger(
    ledger_id: LedgerOption,
    cluster: ClusterOptions,
    force: JavaForceOption = False,
    as_json: JsonOption = False,
    ignore_stream: IgnoreStreamOption = False,
) -> None:
    """Delete a ledger. Garbage collection reclaims its disk space later."""
    target = announce(cluster, f"ledger {ledger_id}")
    plan = administer(
        target, lambda admin: admin.ledgers.plan_delete([ledger_id], missing_ok=True, ignore_stream=ignore_stream)
    )
    confirm_on_terminal(f"Are your sure to delete Ledger : {ledger_id}?", force)
    access = Access.ADMIN if any(map(is_open_segment, plan.ledgers.values())) else Access.METADATA
    administer(target, lambda admin: admin.ledgers.delete(plan), access)
    if as_json:
        print_json({"ledger": ledger_id, "deleted": True})


def metadata_line(record: LedgerMetadata) -> str:
    """Format ledger metadata as Java's shell does, without the password."""
    fields = [
        f"formatVersion={record.format_version}",
        f"ensembleSize={record.ensemble_size}",
        f"writeQuorumSize={record.write_quorum}",
        f"ackQuorumSize={record.ack_quorum}",
        f"state={record.state.name}",
    ]
    if record.closed:
        fields += [f"length={record.length}", f"lastEntryId={record.last_entry_id}"]
    if record.digest_type is not None:
        fields.append(f"digestType={record.digest_type.name}")
    if record.password is not None:
        fields.append("password=OMITTED")
    ensembles = ", ".join(f"{first}=[{', '.join(members)}]" for first, members in record.ensembles.items())
    custom = ", ".join(
        f"{key}=base64:{base64.b64encode(value).decode()}" for key, value in record.custom_metadata.items()
    )
    return f"LedgerMetadata{{{', '.join(fields)}, ensembles={{{ensembles}}}, customMetadata={{{custom}}}}}"
