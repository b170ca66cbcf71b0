"""Destroys the metadata store of an `EmbeddedCluster`."""

import asyncio
from pathlib import Path

from bookkeeper.administration import connect_admin


def restart(cluster, backup=None):
    """Restart all bookies. With a backup, replace the store with it meanwhile."""

    async def restore():
        async with connect_admin(cluster.uri, metadata_only=True) as admin:
            await admin.restore(await admin.plan_restore(backup))

    for bookie in cluster.bookies:
        cluster.stop_bookie(bookie)
    if backup is not None:
        for each in Path(cluster.uri.removeprefix("sqlite://")).parent.glob("meta.db*"):
            each.unlink()
        asyncio.run(restore())
    for bookie in cluster.bookies:
        cluster.start_bookie(bookie)
