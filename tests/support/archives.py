"""Offloads segments as the job does, but from asyncio code and without Spark."""

import pyarrow as pa
import pyarrow.parquet as pq

from bookkeeper import Position
from bookkeeper.streams.catalog.offloads import Offloaded
from bookkeeper.streams.stream import Stream


async def write_file(stream, segment, archive, *, old=False, change=bytes):
    """Write a segment's file, and return its index record.

    - `old`: name and identify the file as release 0.7.0 does.
    - `change`: alters each payload.
    """
    owner = await stream.files.owner()
    rows = []
    async for _, entry, _, stored in stream.history.cursor(segment).entries(segment.first):
        for record in stored.users():
            numbers = {"entry_id": entry, "slot": record.slot, "txid": record.txid}
            numbers["sequence_id"] = segment.sequence_id + record.position - 1
            rows.append(numbers | {"payload": change(record.payload), "key": None, "headers": None, "event_time": None})
    name = f"{segment.number:018d}-{segment.ledger_id}.parquet" if old else owner.file_name(segment)
    identity = f"{owner.namespace} {owner.stream}.7 segment {segment.number}" if old else owner.identity(segment)
    path = archive / owner.folder / name
    path.parent.mkdir(parents=True, exist_ok=True)
    footer = {"bookkeeper.sums": "sums", "bookkeeper.codec": "raw", "bookkeeper.segment": identity}
    pq.write_table(pa.Table.from_pylist(rows, metadata=footer), path)
    size = await stream.context.ledgers.size(segment.ledger_id)
    return Offloaded(segment, segment.sequence_id, segment.last_entry + 2, size, len(rows), str(path), 1, "sums")


async def offload(ns, name, archive, numbers, *, release=True, **options):
    """Copy the segments with these numbers, and with `release` delete their ledgers. Return the index records."""
    await ns.add_archive(str(archive))
    stream = await Stream.load(ns.context, name)
    segments = [each for each in (await ns.info(name)).segments if each.number in numbers]
    copies = [await write_file(stream, each, archive, **options) for each in segments]
    for copy in copies:
        await stream.offloads.add(copy, stream.records.incarnation)
    if release:
        await stream.release_offloaded(segments)
    return copies


async def expire_like_0_7(ns, name, before):
    """Delete the ledgers before a segment, whether or not they have files."""
    truncation = (await Stream.load(ns.context, name)).truncation()
    await truncation.truncate(Position(before, 0, 0), discard=False)
    await truncation.free()


def files_in(archive):
    """Return the segment numbers of the files in an archive."""
    return sorted(int(path.name[:18]) for path in archive.rglob("*.parquet"))
