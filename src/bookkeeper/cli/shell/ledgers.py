"""Shell commands that list, read and delete ledgers, and save or restore their metadata."""

from __future__ import annotations

import base64
import json
import os
import sys
from collections.abc import AsyncGenerator
from contextlib import aclosing
from pathlib import Path
from textwrap import indent
from typing import Annotated, Any

import typer

from ...autorecovery.checker import digest_of
from ...autorecovery.manual import stores_entries
from ...client.reads.replicas import Copy, CopyStatus, Replicas
from ...errors import CorruptMetadata, NoSuchLedger
from ...metadata.api import ANY, MetadataDriver
from ...metadata.formats.ledger import parse, serialize
from ...metadata.ledger_metadata import LedgerMetadata
from ...metadata.walking import records
from ...runtime.disk.files import RealFiles
from ...types import BookieId
from ..ledger import describe
from ..options import JsonOption, grouped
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
from ..session import Access, Session, run_on_cluster
from ..settings import ClusterOptions
from ..target import LedgerTargets, announce
from .records import JsonLinesOption, json_line

LedgerOption = Annotated[int, typer.Option("--ledgerid", "-ledgerid", "-l", min=0, help="Ledger id.")]


@grouped
def listledgers(
    cluster: ClusterOptions,
    meta: Annotated[bool, typer.Option("--meta", "-meta", "-m", help="Also print their metadata.")] = False,
    bookie: Annotated[
        str | None,
        typer.Option("--bookieid", "-bookieid", help="Only ledgers that have, or may get, entries on this bookie."),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """List all ledgers."""

    async def show(session: Session) -> None:
        separator = "["
        async with aclosing(_listed(session.driver, bookie, meta)) as rows:
            async for ledger_id, record in rows:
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

    run_on_cluster(cluster, show)


async def _listed(
    driver: MetadataDriver, bookie: str | None, meta: bool
) -> AsyncGenerator[tuple[int, LedgerMetadata | None], None]:
    """Yield the rows of `listledgers` as they are read, so that memory does not grow with the number of ledgers."""
    if bookie is None and not meta:
        async with aclosing(driver.ledgers.ranges()) as ranges:
            async for bucket in ranges:
                for ledger_id in bucket.ids:
                    yield ledger_id, None
        return
    async with aclosing(records(driver.ledgers)) as found:
        async for ledger_id, record in found:
            if isinstance(record, LedgerMetadata):
                if bookie is None or stores_entries(record, BookieId(bookie)):
                    yield ledger_id, record if meta else None
            elif bookie is None:
                print_error(str(record))
                yield ledger_id, None


@grouped
def ledgermetadata(
    ledger_id: LedgerOption,
    cluster: ClusterOptions,
    dump: Annotated[
        Path | None, typer.Option("--dumptofile", "-dumptofile", help="Save the serialized metadata to this file.")
    ] = None,
    restore: Annotated[
        Path | None, typer.Option("--restorefromfile", "-restorefromfile", help="Restore the metadata from this file.")
    ] = None,
    update: Annotated[
        bool, typer.Option("--update", "-update", help="With --restorefromfile, overwrite existing metadata.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Print a ledger's metadata, save it to a file, or restore it from one."""
    if dump is not None and restore is not None:
        fail("--dumptofile and --restorefromfile are mutually exclusive", EXIT_USAGE)
    saved = _saved(restore, ledger_id) if restore is not None else None

    async def work(session: Session) -> LedgerMetadata:
        if saved is not None:
            return await _restored(session.driver, saved, update)
        found = (await session.driver.ledgers.read(ledger_id)).value
        if dump is not None:
            _write(dump, serialize(found))
        return found

    record = run_on_cluster(cluster if saved is None else announce(cluster, f"ledger {ledger_id}"), work)
    if as_json:
        print_json(describe(record))
        return
    console.print(f"ledgerID: {ledger_id}")
    print_line(metadata_line(record))


async def _restored(driver: MetadataDriver, record: LedgerMetadata, update: bool) -> LedgerMetadata:
    """Store a ledger's saved metadata. Raises `LedgerExists` if it already has metadata and `update` is false."""
    if update:
        try:
            stored = await driver.ledgers.read(record.ledger_id)
            print_notice(f"replacing {metadata_line(stored.value)}")
            return (await driver.ledgers.write(record.ledger_id, record, stored.version)).value
        except CorruptMetadata as error:
            print_notice(f"replacing a record that cannot be parsed: {error}")
            return (await driver.ledgers.write(record.ledger_id, record, ANY)).value
        except NoSuchLedger:
            pass
    return (await driver.ledgers.create(record.ledger_id, record)).value


def _saved(file: Path, ledger_id: int) -> LedgerMetadata:
    try:
        return parse(file.read_bytes(), ledger_id)
    except OSError as error:
        fail(f"cannot read {file}: {error.strerror}", EXIT_USAGE)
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


@grouped
def readledger(
    ledger_id: LedgerOption,
    cluster: ClusterOptions,
    first: Annotated[int, typer.Option("--firstentryid", "-firstentryid", "-fe", min=0, help="First entry id.")] = 0,
    last: Annotated[
        int,
        typer.Option(
            "--lastentryid", "-lastentryid", "-le", min=-1, help="Last entry id; -1 is the last confirmed entry."
        ),
    ] = -1,
    message: Annotated[bool, typer.Option("--msg", "-msg", "-m", help="Also print the payloads.")] = False,
    recover: Annotated[
        bool,
        typer.Option(
            "--force-recovery", "-force-recovery", "-r", help="Recover the ledger first: fence its writer and close it."
        ),
    ] = False,
    bookie: Annotated[
        str | None, typer.Option("--bookie", "-bookie", "-b", help="Read only the replicas on this bookie.")
    ] = None,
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

    if code := run_on_cluster(cluster, work, Access.ADMIN):
        raise typer.Exit(code)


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


@grouped
def deleteledger(
    ledger_id: LedgerOption,
    cluster: ClusterOptions,
    force: Annotated[bool, typer.Option("--force", "-force", "-f", help="Do not ask for confirmation.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Delete a ledger. Garbage collection reclaims its disk space later."""
    target = announce(cluster, f"ledger {ledger_id}")
    ledgers = LedgerTargets(target, [ledger_id])
    if not force and not confirm_on_terminal(f"Are your sure to delete Ledger : {ledger_id}?"):
        fail("nothing was changed", EXIT_ERROR)
    run_on_cluster(target, ledgers.delete)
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
