"""Writes the files from which `metadata restore` starts a new site."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO

from ..administration.backup.files import replace_backup
from ..administration.backup.rotation import access_copy_name
from ..restoring.access_copy import ACCESS_COPY_FORMAT
from ..runtime import Runtime
from ..security.secret_files import write_secret
from ..units import date_text
from .splicing import write_spliced
from .takeover import SiteRequest, take_over

BACKUP_NAME = "site.backup"


async def write_site_backup(
    runtime: Runtime, request: SiteRequest, machines: int, directory: Path, say: Callable[[str], None]
) -> Path:
    """Take the bucket over, and return the new site's backup in `directory`. The ACLs and users are beside it.

    Raises as `take_over` does, and `OSError`.
    """
    runtime.files.makedirs(str(directory))
    path = directory / BACKUP_NAME
    site = await take_over(runtime, request, machines, say)
    say(f"starting from the recovery point of {date_text(site.point.point.time_ms)}")

    async def write(file: BinaryIO) -> None:
        worker = runtime.workers("backup")
        try:
            await worker.submit(write_spliced, site.point, site.bucket, file)
        finally:
            await worker.close()

    # First, so that no backup exists without it.
    write_secret(directory / access_copy_name(site.point.instance_id), ACCESS_COPY_FORMAT.encode(site.access))
    await replace_backup(runtime, path, write)
    return path
