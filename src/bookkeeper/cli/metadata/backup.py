"""Writes and verifies a backup file of a cluster's metadata store.

The cluster may be running. Records are read before the records they refer to: streams, ledgers, cookies, and the id
counter last. The file gets its name only after it was synced and read back.
"""

from __future__ import annotations

import json
import logging
import os
import tempfile
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO

from ...client.placement.mapping import parse_mapping, read_record
from ...errors import (
    CookieNotFound,
    CorruptMetadata,
    MetadataError,
    NotInitialized,
    SerializationError,
    ServiceUnavailable,
    StreamMetadataError,
)
from ...metadata.api import MetadataDriver
from ...metadata.formats import ledger as ledger_format
from ...metadata.formats.backup import (
    BackupError,
    BackupWriter,
    Cluster,
    Cookie,
    End,
    Header,
    Ledger,
    Line,
    Mark,
    TreeNode,
    parse_backup,
)
from ...metadata.walking import AT_ONCE, batches, concurrently
from ...runtime import Runtime
from ...streams.internal import DIRECTORY, IDENTIFIER, OFFSETS_TOPIC, decode_topics
from .namespaces import belongs_to, find_namespaces, read_namespace
from .stream_copy import open_ledgers

log = logging.getLogger(__name__)

LONGEST_LINE = 128 * 1024 * 1024
"""Maximum bytes per line of a backup. It exceeds any store's largest record in Base64."""


@dataclass(slots=True)
class Contents:
    """The header, checksum and record counts of a verified backup."""

    header: Header
    sha256: str = ""
    ledgers: int = 0
    open_ledgers: int = 0
    cookies: int = 0
    namespaces: list[str] = field(default_factory=list)
    topics: int = 0


def read_lines(file: BinaryIO) -> Iterator[Line]:
    """Parse a backup file from its start. Raises `BackupError`."""
    file.seek(0)
    return parse_backup(iter(partial(file.readline, LONGEST_LINE), b""))


def verify(file: BinaryIO) -> Contents:
    """Verify a backup's checksum and count its records. Raises `BackupError`."""
    lines = read_lines(file)
    header = next(lines)
    assert isinstance(header, Header)
    contents = Contents(header)
    for line in lines:
        if isinstance(line, Ledger):
            contents.ledgers += 1
            contents.open_ledgers += line.open
        elif isinstance(line, Cookie):
            contents.cookies += 1
        elif isinstance(line, TreeNode) and line.path == line.namespace:
            contents.namespaces.append(line.path)
        elif isinstance(line, TreeNode) and line.path == f"{line.namespace}/{DIRECTORY}/topics":
            with suppress(StreamMetadataError):  # a newer format is restored all the same
                contents.topics += len(decode_topics(line.data, line.path).keys() - {OFFSETS_TOPIC})
        elif isinstance(line, End):
            contents.sha256 = line.sha256
    return contents


async def back_up(
    runtime: Runtime, driver: MetadataDriver, uri: str, path: Path, namespaces: Sequence[str] | None = None
) -> tuple[Contents, list[str]]:
    """Back up a cluster's metadata. Return the backup's contents, and the skipped namespaces of other clusters.

    If `namespaces` is None, the whole store is searched for stream namespaces. Raises `MetadataError` and `OSError`.
    """
    if not await driver.admin.exists():
        raise NotInitialized(f"there is no cluster at {uri}; check the address")
    instance_id = await driver.admin.instance_id() or ""
    header = Header(instance_id=instance_id, time_ms=runtime.wall_ms(), layout=await driver.layout.read())
    path = path.resolve()
    _check_destination(path, instance_id)
    foreign = []
    if namespaces is None:
        try:
            namespaces = await find_namespaces(driver.tree)
        except ServiceUnavailable as error:
            raise BackupError(
                f"cannot search for stream namespaces: {error}; list them with --namespace, or pass --no-streams"
            ) from None
        foreign = [each for each in namespaces if not await belongs_to(driver.tree, each, uri, instance_id)]
    descriptor, temporary = tempfile.mkstemp(prefix=f".{path.name}.", suffix=".partial", dir=path.parent)
    try:
        with open(descriptor, "w+b") as file:  # noqa: ASYNC230  (the command has nothing else to do)
            await write_backup(driver, header, sorted(set(namespaces) - set(foreign)), file)
            file.flush()
            os.fsync(descriptor)
            contents = verify(file)
        runtime.files.rename(temporary, str(path))
    except BaseException:
        with suppress(FileNotFoundError):
            runtime.files.unlink(temporary)
        raise
    runtime.files.fsync_dir(str(path.parent))
    return contents, foreign


async def write_backup(driver: MetadataDriver, header: Header, namespaces: Sequence[str], file: BinaryIO) -> None:
    """Write the cluster's metadata and these namespaces to an open file. Raises `MetadataError`, `OSError`."""
    writer = BackupWriter(file.write)
    writer.add(header)
    async with aclosing(_records(driver, namespaces)) as records:
        async for record in records:
            writer.add(record)
    writer.finish()


def _check_destination(path: Path, instance_id: str) -> None:
    """Raise `BackupError` if writing to `path` would overwrite anything but a backup with this instance id. This
    protects the last good backup after a cluster is re-initialised."""
    if not path.parent.is_dir():
        raise BackupError(f"directory {path.parent} does not exist")
    if not path.exists():
        return
    if path.is_file():
        if not path.stat().st_size:
            return
        with path.open("rb") as file, suppress(BackupError):
            header = next(read_lines(file))
            if isinstance(header, Header) and header.instance_id == instance_id:
                return
    raise BackupError(f"{path} exists and is not a backup of cluster {instance_id}; choose another file name")


async def _records(driver: MetadataDriver, namespaces: Sequence[str]) -> AsyncGenerator[Line, None]:
    needed: dict[int, Ledger] = {}
    for namespace in namespaces:
        nodes, ledgers = await _read_with_open_ledgers(driver, namespace)
        needed |= ledgers
        for node in nodes:
            yield node
    async with aclosing(driver.underreplication.list()) as marks:
        async for mark in marks:
            yield Mark(id=mark.ledger_id, replicas=mark.replicas)
    async with aclosing(batches(driver.ledgers, AT_ONCE)) as listed:
        async for ids in listed:
            for ledger in await _export(driver, ids):
                needed.pop(ledger.id, None)
                yield ledger
    for ledger in needed.values():  # deleted during the backup
        yield ledger
    for bookie in sorted((await driver.discovery.list_all()).value):
        with suppress(CookieNotFound):
            yield Cookie(bookie=bookie, data=(await driver.cookies.read(bookie)).value)
    delay = None
    with suppress(NotInitialized):  # no auditor has run yet
        delay = await driver.underreplication.get_lost_bookie_recovery_delay()
    yield Cluster(
        health_check=await driver.flags.health_check_enabled(),
        autorecovery=await driver.underreplication.is_enabled(),
        recovery_delay=delay,
        bookie_mapping=await _bookie_mapping(driver),
        next_id=await driver.restores.next_id(),
    )


async def _read_with_open_ledgers(driver: MetadataDriver, namespace: str) -> tuple[list[TreeNode], dict[int, Ledger]]:
    """Return a namespace's metadata nodes and the ledger metadata of its open segments, which writers need after a
    restore. That is read together with each stream, because a writer may delete an empty segment at any time."""
    ledgers: dict[int, Ledger] = {}

    async def export(ids: Sequence[int]) -> None:
        ledgers.update({ledger.id: ledger for ledger in await _export(driver, ids)})

    nodes = await read_namespace(driver.tree, namespace, export)
    segments = {node.path: node.data for node in nodes if f"/{IDENTIFIER}/ledgers/" in node.path}
    return nodes, {each: ledgers[each] for each in open_ledgers(segments) if each in ledgers}


async def _export(driver: MetadataDriver, ids: Sequence[int]) -> list[Ledger]:
    """Read the metadata of these ledgers, skipping deleted ones."""
    found = []
    for start in range(0, len(ids), AT_ONCE):
        found += await concurrently(map(driver.restores.export_ledger, ids[start : start + AT_ONCE]))
    return [_ledger(ledger_id, *each) for ledger_id, each in zip(ids, found, strict=True) if each is not None]


async def _bookie_mapping(driver: MetadataDriver) -> dict[str, dict[str, Any]]:
    """Read the bookies' groups and racks, or {} if another application uses or protects their metadata node."""
    try:
        path, node = await read_record(driver.tree)
        return json.loads(node.data) if node and parse_mapping(node.data, path).groups else {}
    except ServiceUnavailable:
        raise
    except MetadataError as error:
        log.warning("the groups and racks of bookies are not in the backup: %s", error)
        return {}


def _ledger(ledger_id: int, data: bytes, ctime_ms: int) -> Ledger:
    """Build a ledger's backup record. The creation time is added to metadata that can be re-encoded without loss."""
    try:
        metadata = ledger_format.parse(data, ledger_id, ctime_ms)
        if ctime_ms >= 0 and ledger_format.serialize(metadata) == data:
            data = ledger_format.serialize(replace(metadata, store_ctime=True))
    except (CorruptMetadata, SerializationError):
        return Ledger(id=ledger_id, open=False, data=data)
    return Ledger(id=ledger_id, open=not metadata.closed, data=data)
