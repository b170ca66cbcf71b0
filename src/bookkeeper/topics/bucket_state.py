"""Reads whether the cluster has a bucket (spec broker §2.9). Calls raise `MetadataError`."""

from __future__ import annotations

from ..client.client import BookKeeper
from ..metadata.cluster_state.tier_config import StoredTierConfig, TierConfig, TierState
from .tier_settings import depends_on_bucket
from .topic import Configs


async def stored_tier_config(client: BookKeeper) -> StoredTierConfig:
    driver = client.context.driver
    return StoredTierConfig(driver.tree, await driver.cluster_directory())


def is_enabled(config: TierConfig | None) -> bool:
    return config is not None and config.state is TierState.ENABLED


async def has_bucket(client: BookKeeper) -> bool:
    """Read whether the cluster has an enabled bucket."""
    stored = await stored_tier_config(client)
    return is_enabled(await stored.read())


async def has_bucket_for(client: BookKeeper, configs: Configs) -> bool:
    """Like `has_bucket`, but return False without a request if the result does not matter to these configurations."""
    return depends_on_bucket(configs) and await has_bucket(client)
