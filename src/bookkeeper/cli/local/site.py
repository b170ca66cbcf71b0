"""The start of `localbookie --from-bucket`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from ...administration.admin import connect_admin
from ...errors import MetadataError
from ...processes.cluster import LocalCluster
from ..output import print_notice
from ..settings import Sources

ROLL_FORWARD_ATTEMPTS = 120
RETRY_SECONDS = 0.5


@asynccontextmanager
async def local_site(cluster: LocalCluster, url: str) -> AsyncIterator[str]:
    """Wait until the site has rolled forward, print its report, and yield the line that announces its bucket."""
    config = Sources(cluster.bookies[0].configuration).load(**{**cluster.settings, "metadataServiceUri": cluster.uri})
    async with connect_admin(config=config, runtime=cluster.runtime) as admin:
        for attempts_left in reversed(range(ROLL_FORWARD_ATTEMPTS)):
            try:
                report = await admin.roll_forward()
                break
            except MetadataError:  # the bookies have yet to report, or to get the ledgers
                if not attempts_left:
                    raise
                await asyncio.sleep(RETRY_SECONDS)
    if report is not None:
        print_notice(str(report))
    yield f"bucket={url}"
