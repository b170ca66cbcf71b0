"""The settings and ACLs that `topic info` and the console show for a topic."""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from ...metadata.stores.records.store import RoleRefused
from ...topics.acls import AclFilter, PatternType, ResourceType
from ...topics.config_table import MAX_LONG
from ...topics.configs import COMPACTING, RETENTION, ROLLING
from ...topics.topic import Topic
from ..namespace import Namespace

ACL_COLUMNS = "principal", "permission", "operation", "host", "pattern"


class Setting(NamedTuple):
    name: str
    value: str
    source: str


async def main_settings(namespace: Namespace, topic: Topic) -> list[Setting]:
    """Return the configurations that the topic sets, and the inherited ones that decide what it stores."""
    main = {*RETENTION, *ROLLING, "max.message.bytes", *(COMPACTING if topic.compacts else ())}
    found = []
    for name, value in (await namespace.topics.configs(topic.name)).items():
        if (is_own := topic.configs.get(name) is not None) or name in main:
            unlimited = name in main and value in ("-1", str(MAX_LONG))
            found.append(Setting(name, "unlimited" if unlimited else value, "topic" if is_own else "inherited"))
    return found


async def compaction_obstacle(namespace: Namespace, topic: Topic) -> str | None:
    """Return what must hold before the compaction that a topic requests can be enabled, or None if nothing is amiss."""
    context = namespace.context
    for stream in topic.streams:
        if await context.settings(stream).is_offloaded():
            return "its offloaded segments are truncated"
        if not await context.settings(stream).keyed():
            return f"stream {stream} has the codec kv1"
    return None


async def topic_acls(namespace: Namespace, name: str) -> list[tuple[str, ...]]:
    """Return `ACL_COLUMNS` for each ACL that applies to a topic, also by a prefix or a wildcard."""
    applying = AclFilter(resource_type=ResourceType.TOPIC, resource_name=name, pattern_type=PatternType.MATCH)
    return [
        (
            acl.principal,
            acl.permission_type.name.lower(),
            acl.operation.name.lower(),
            acl.host,
            f"{acl.pattern_type.name.lower()} {acl.resource_name}",
        )
        for acl in await namespace.acls.list(applying)
    ]


async def visible_acls(namespace: Namespace, name: str) -> list[tuple[str, ...]] | None:
    """Like `topic_acls`, but return None if the profile's role may not read them."""
    with suppress(RoleRefused):
        return await topic_acls(namespace, name)
    return None
