"""What an operator must know of the topics before enabling a bucket (spec broker §2.9)."""

from __future__ import annotations

from .catalog import Topics
from .tier_settings import LocalPolicy


async def topics_kept_local(topics: Topics) -> list[str]:
    """Return the names of the topics with an explicit `remote.storage.enable=false`. They are uploaded too."""
    stored = await topics.stored()
    return sorted(name for name, topic in stored.items() if LocalPolicy.of(topic.configs).pinned)
