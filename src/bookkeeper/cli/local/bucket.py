"""The bucket of `localbookie --bucket`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from urllib.parse import unquote

from ...administration.admin import connect_admin
from ...administration.tier import TierState
from ...errors import ConfigurationError
from ...processes.cluster import LocalCluster
from ..settings import Sources


def bucket_directory(url: str) -> Path:
    """Return the directory of a `file://` URL. Raises `ConfigurationError` for any other."""
    has_options = "?" in url or "#" in url
    if not url.startswith("file:///") or has_options:
        raise ConfigurationError(
            "--bucket takes the URL of a directory with its full path, such as file:///tmp/bucket; "
            "for S3, pass --autorecovery instead, and run `bookkeeper tier enable URL`"
        )
    return Path(unquote(url.removeprefix("file://")))


@asynccontextmanager
async def local_bucket(cluster: LocalCluster, url: str, directory: Path) -> AsyncIterator[str]:
    """Make a directory the running cluster's bucket, unless it already is, and yield the line that announces it."""
    config = Sources(cluster.bookies[0].configuration).load(**{**cluster.settings, "metadataServiceUri": cluster.uri})
    async with connect_admin(config=config, runtime=cluster.runtime) as admin:
        status = await admin.tier.status()
        has_bucket = status is not None and status.state in (TierState.ENABLED, TierState.DISABLING)
        if not has_bucket:  # an empty directory must not take the place of a missing one
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        await admin.tier.enable(url, upload_local_topics=True)  # their data stays on this machine
    yield f"bucket={url}"
