"""Makes a new site's metadata from a recovery point's backup and manifest (spec sites §5).

The result is an ordinary backup. Its streams are the older backup's, and its ledgers are those of the cut, all closed
and all with a tier record. A backup may have newer ledgers than streams, so a restore rolls it forward as usual.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import BinaryIO

from ..administration.backup.files import read_header, read_lines
from ..autorecovery.tiering.placing import unplaced
from ..bucket.bucket import Bucket
from ..bucket.head import Head, Point
from ..bucket.manifest import CutLedger, Place
from ..errors import CorruptMetadata
from ..metadata.cluster_state.backup_file import BackupWriter, Cluster, Header, Ledger, Line, SavedBucket, TreeNode
from ..metadata.cluster_state.profile_list import ProfileList
from ..metadata.cluster_state.tier_config import Tuning
from ..metadata.cluster_state.tier_record import TierRecord, tier_record, with_tier_record
from ..metadata.formats import ledger as ledger_format
from ..metadata.ledger_metadata import STREAM_MARK, LedgerMetadata
from .backups import load_backup
from .tracking import is_recoverable

_VERSION_3 = ledger_format.MAGIC + b"3\n"


@dataclass(frozen=True, slots=True)
class LoadedPoint:
    """A recovery point with its verified backup and manifest."""

    instance_id: str
    point: Point
    backup: BinaryIO
    tuning: Tuning
    ledgers: Mapping[int, tuple[Place, CutLedger]]
    incomplete: tuple[int, ...]
    """The ledgers that may lack entries from before the cut, or that a new site cannot have at all."""


async def load_point(bucket: Bucket, head: Head) -> LoadedPoint:
    """Download the point that `head` names, but no entries. Raises `BucketError`."""
    point = head.point
    assert point is not None
    backup = await load_backup(bucket, point)
    saved = read_header(backup).bucket
    assert saved is not None
    manifest = await bucket.read_manifest(point.manifest, point.manifest_size)
    ledgers = {entry.metadata.ledger_id: (place, entry) for place, entry in manifest.items()}
    incomplete = [ledger_id for ledger_id, (_, entry) in ledgers.items() if entry.is_incomplete]
    incomplete += await bucket.workers.submit(_unrecoverable, backup)
    return LoadedPoint(head.instance_id, point, backup, saved.tuning, ledgers, tuple(sorted(incomplete)))


def _unrecoverable(backup: BinaryIO) -> list[int]:
    older = (line for line in read_lines(backup) if isinstance(line, Ledger) and not line.data.startswith(_VERSION_3))
    return [line.id for line in older if (metadata := _parsed(line)) and not is_recoverable(metadata)]


def write_spliced(point: LoadedPoint, bucket: SavedBucket, file: BinaryIO) -> None:
    """Write the backup of a site with this `bucket`. Blocks."""
    writer = BackupWriter(file.write)
    for line in _spliced(point, bucket):
        writer.add(line)
    writer.finish()


def _spliced(point: LoadedPoint, bucket: SavedBucket) -> Iterator[Line]:
    """Leave out all that concerns the earlier site's machines: cookies, marks for repair, racks and certificates."""
    missing = dict(point.ledgers)
    for line in read_lines(point.backup):
        if isinstance(line, Header):
            yield line.model_copy(update={"bucket": bucket})
        elif isinstance(line, TreeNode):
            yield line
        elif isinstance(line, Ledger) and line.id in missing:
            yield _cut_ledger(point.point, *missing.pop(line.id), is_new=False)
        elif isinstance(line, Ledger):
            yield from _uploaded_ledger(line)
        elif isinstance(line, Cluster):  # it follows all ledgers
            yield from (_cut_ledger(point.point, *each, is_new=True) for each in missing.values())
            yield line.model_copy(update={"bookie_mapping": {}, "machines": {}, "profiles": ProfileList()})


def _uploaded_ledger(line: Ledger) -> Iterator[Ledger]:
    """Yield a ledger that the manifest lacks, unless it has no upload. It was then deleted before the cut."""
    metadata = _parsed(line)
    if metadata is None:  # it stays damaged, and keeps its objects from being swept
        yield line
    elif tier_record(metadata) is not None:
        yield _line(metadata)


def _cut_ledger(point: Point, place: Place, entry: CutLedger, *, is_new: bool) -> Ledger:
    """Return a ledger of the manifest. Rolling forward deletes a stream's new ledger again unless it adopts it."""
    metadata = entry.metadata
    record = tier_record(metadata) or TierRecord(
        ledger=metadata.ledger_id,
        token=point.manifest,
        size=0,
        time_ms=point.time_ms,
        place=place,
        is_cut_short=entry.is_cut_short or None,
    )
    if is_new and STREAM_MARK in metadata.custom_metadata:
        record = replace(record, unclaimed=True)
    return _line(with_tier_record(metadata, record))


def _line(metadata: LedgerMetadata) -> Ledger:
    portable = replace(unplaced(metadata), store_ctime=metadata.ctime >= 0)
    return Ledger(id=metadata.ledger_id, open=False, data=ledger_format.serialize(portable))


def _parsed(line: Ledger) -> LedgerMetadata | None:
    try:
        return ledger_format.parse(line.data, line.id)
    except CorruptMetadata:
        return None
