"""Reports the policy in force, for `bookkeeper stream policy`. A stream name of None stands for the namespace."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from ...streams.policies.quorums import min_quorums_in
from ...streams.policy_changes import DEFAULTS, with_inherited
from ...streams.retention.choice import RetentionPolicy
from ...streams.retention.policies import LAST_GRACE, StreamPolicy, encode_policy
from ...streams.stream import Stream
from ...topics.guards import TopicGuards
from ..namespace import Namespace


async def policy_in_force(namespace: Namespace, name: str | None) -> StreamPolicy:
    """Return a policy with everything that it inherits filled in. Raises `StreamNotFoundError`."""
    defaults = with_inherited(await namespace.policy(), DEFAULTS)
    if name is None:
        return defaults
    stream = await Stream.load(namespace.context, name)
    own = await TopicGuards(namespace).with_topic_limits(name, await stream.settings.own_policy())
    policy = with_inherited(own, defaults)
    bound = min_quorums_in(await stream.settings.effective())
    if bound is None or policy.replication is None:
        return policy
    return replace(policy, replication=bound.applied_to(policy.replication))


def shown_policy(policy: StreamPolicy) -> dict[str, Any]:
    """Return the result of `policy_in_force` as JSON, without the fields that only the stored format needs."""
    shown = encode_policy(policy, {})
    shown.pop(LAST_GRACE, None)
    shown["retention"].pop("expire_newest", None)
    shown["retention"]["min_segments"] = (policy.retention or RetentionPolicy()).min_segments
    return shown
