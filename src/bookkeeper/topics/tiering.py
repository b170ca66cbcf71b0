"""Kafka's settings for tiered storage, and what they mean in a cluster with a bucket (spec broker §2.3)."""

from __future__ import annotations

from .catalog import Topics


async def topics_kept_local(topics: Topics) -> list[str]:
    """Return the names of the topics with an explicit `remote.storage.enable=false`. They are uploaded too."""
    stored = await topics.stored()
    return sorted(name for name, topic in stored.items() if topic.configs.get("remote.storage.enable") == "false")
