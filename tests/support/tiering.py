"""Shortens the periods of a cluster's tiering, which no user can set."""

from dataclasses import replace

from bookkeeper.metadata.cluster_state.bookie_records import cluster_directory
from bookkeeper.metadata.cluster_state.tier_config import StoredTierConfig


async def stored_config(driver):
    return StoredTierConfig(driver.tree, await cluster_directory(driver))


async def tune(driver, **changes):
    """Change fields of `Tuning`. The workers start a round at once."""
    stored = await stored_config(driver)
    await stored.update(lambda old: replace(old, tuning=replace(old.tuning, **changes), scans=old.scans + 1))
