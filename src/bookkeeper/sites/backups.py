"""Stores the metadata backups of recovery points in the bucket (spec sites §3)."""

from __future__ import annotations

import zlib
from dataclasses import dataclass
from gzip import GzipFile
from io import BytesIO
from typing import BinaryIO, cast

from ..administration.backup.export import write_backup
from ..administration.backup.files import verify
from ..administration.backup.namespaces import select_namespaces
from ..autorecovery.tiering.context import TierContext
from ..bucket import keys
from ..bucket.bucket import Bucket
from ..bucket.head import Point
from ..errors import DamagedObject
from ..metadata.cluster_state.backup_file import BackupError, Header
from ..metadata.cluster_state.tier_config import Position


@dataclass(frozen=True, slots=True)
class StoredBackup:
    token: str
    size: int
    namespaces: tuple[str, ...]


async def store_backup(tier: TierContext, uri: str, position: Position) -> StoredBackup:
    """Back the metadata up. `position` is that of `head` before this call. Raises `BucketError`, `MetadataError`."""
    driver, instance_id = tier.driver, tier.bucket.instance_id
    header = Header(instance_id=instance_id, time_ms=tier.runtime.wall_ms(), layout=await driver.layout.read())
    namespaces, _ = await select_namespaces(driver.tree, uri, instance_id, None)
    compressed = BytesIO()
    with GzipFile(fileobj=compressed, mode="wb", compresslevel=1, mtime=0) as file:
        await write_backup(driver, header, namespaces, cast(BinaryIO, file))
    data = compressed.getvalue()
    token = keys.new_token(position, tier.runtime.random("point tokens"))
    await tier.bucket.create(keys.point_key(token, keys.BACKUP), data)
    return StoredBackup(token, len(data), tuple(namespaces))


async def load_backup(bucket: Bucket, point: Point) -> BinaryIO:
    """Download and verify a point's backup. Raises `BucketError`."""
    key = keys.point_key(point.backup, keys.BACKUP)

    def decode(data: bytes) -> BinaryIO:
        file = cast(BinaryIO, GzipFile(fileobj=BytesIO(data)))
        try:
            verify(file)
        except (BackupError, OSError, EOFError, zlib.error) as error:
            raise DamagedObject(f"{key} is damaged: {error}") from None
        return file

    return await bucket.read_decoded(key, point.backup_size, decode)
