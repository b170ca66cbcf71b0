"""Starts the metadata of a local cluster from a bucket."""

from __future__ import annotations

from collections.abc import Callable

from ..administration.admin import admin_for
from ..administration.context import AdminContext
from ..config import ServerConfiguration
from ..errors import ConfigurationError
from ..metadata.api import MetadataDriver
from ..metadata.cluster_state.restores import RestoreRecords
from ..metadata.cluster_state.tier_config import Ownership
from ..metadata.stores.identity import RESTORING
from ..processes.cluster import LocalCluster
from .starting import BACKUP_NAME, write_site_backup
from .takeover import SiteRequest


async def fill_store(
    request: SiteRequest, say: Callable[[str], None], cluster: LocalCluster, driver: MetadataDriver
) -> None:
    """Load the site's metadata into an empty store. A store that an earlier run has filled stays as it is."""
    directory = cluster.directory / "from-bucket"
    found = await driver.admin.instance_id()
    if found is not None and not found.startswith(RESTORING):
        await _require_same_site(request, cluster, RestoreRecords(driver, found))
        say(f"{cluster.directory} has started from the bucket before, so it continues with its own data")
    else:
        if found is None:  # else an interrupted run has begun to load its backup
            await write_site_backup(cluster.runtime, request, cluster.count, directory, say)
        config = ServerConfiguration.from_mapping({})
        timeout = config.client_settings().metadataTimeoutSec
        admin = admin_for(AdminContext(cluster.runtime, config, cluster.uri, driver, timeout))
        await admin.restore(await admin.plan_restore(directory / BACKUP_NAME))
    if cluster.runtime.files.exists(str(directory)):
        cluster.runtime.files.remove_tree(str(directory))


async def _require_same_site(request: SiteRequest, cluster: LocalCluster, records: RestoreRecords) -> None:
    tier = await records.tier.read()
    has_bucket = tier is not None and tier.url == request.url.rstrip("/") and tier.recovery is not None
    is_drill = tier is not None and tier.ownership is Ownership.DRILL
    if not has_bucket or is_drill != request.is_drill:
        raise ConfigurationError(f"{cluster.directory} has another cluster already: pass a new --dir")
