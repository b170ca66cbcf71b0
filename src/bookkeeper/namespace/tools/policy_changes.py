"""Changes single fields of a stored policy, and reports the policy in force, for `bookkeeper stream policy`.

A change is a mapping from the names of policy fields to their new values. The fields of `MergingPolicy` have the prefix
`merge_`, and the booleans `compact` and `merge` switch those features. A stream name of None stands for the namespace.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields, replace
from typing import Any

from ...client.placement.groups import ALL, BookieGroups
from ...errors import ConfigurationError, IncorrectParameterError
from ...streams.features import Feature
from ...streams.formats.keyed import Codec
from ...streams.policies.compaction import CompactionPolicy, MergingPolicy
from ...streams.policies.writing import WritePolicy
from ...streams.policy_warnings import empty_group
from ...streams.retention.choice import RetentionMode, RetentionPolicy
from ...streams.retention.policies import LAST_GRACE, StreamPolicy, encode_policy
from ...streams.segments.ledgers import Replication
from ...streams.settings import SettingsRecord
from ...streams.stream import Stream
from ...topics.catalog import Topics
from ...topics.members import exclude_old_brokers
from ..namespace import Namespace

DEFAULTS = StreamPolicy(RetentionPolicy(), Replication(), WritePolicy(), Codec.RAW, BookieGroups(ALL))


async def policy_in_force(namespace: Namespace, name: str | None) -> StreamPolicy:
    """Return a policy with everything that it inherits filled in. Raises `StreamNotFoundError`."""
    settings, inherited = await _settings(namespace, name)
    return _over(await _with_topic_limits(namespace, name, await settings.own_policy()), inherited)


def shown_policy(policy: StreamPolicy) -> dict[str, Any]:
    """Return the result of `policy_in_force` as JSON, without the fields that only the stored format needs."""
    shown = encode_policy(policy, {})
    shown.pop(LAST_GRACE, None)
    shown["retention"].pop("expire_newest", None)
    shown["retention"]["min_segments"] = (policy.retention or RetentionPolicy()).min_segments
    return shown


async def change_policy(
    namespace: Namespace, name: str | None, values: Mapping[str, Any], *, reset: bool, ignore_topic: bool = False
) -> None:
    """Apply a change to a stored policy. With `reset`, first remove the policy, except the codec.

    Raises `ConfigurationError`, `OldBrokerError`, and the errors of `Namespace.set_policy`.
    """
    settings, inherited = await _settings(namespace, name)
    own = await settings.own_policy()
    if problem := await empty_group(namespace.context, [*values.get("primary", ()), *values.get("secondary", ())]):
        raise ConfigurationError(problem)
    if sets_retention := any(each.name in values for each in fields(RetentionPolicy)):
        own = await _with_topic_limits(namespace, name, own)
    changed = _changed(StreamPolicy(codec=own.codec) if reset else own, inherited, values)
    namespace.context.check_writable()
    if name is not None and changed.compaction not in (None, own.compaction):
        await exclude_old_brokers(namespace, Feature.COMPACTION)
    await namespace._set_policy(changed, name, ignore_topic, sets_retention=sets_retention)


async def _settings(namespace: Namespace, name: str | None) -> tuple[SettingsRecord, StreamPolicy]:
    """Return the record of a policy, and the policy that it inherits from."""
    if name is None:
        return namespace.context.defaults, DEFAULTS
    return (await Stream.load(namespace.context, name)).settings, _over(await namespace.policy(), DEFAULTS)


async def _with_topic_limits(namespace: Namespace, name: str | None, own: StreamPolicy) -> StreamPolicy:
    """Return a stream's policy, with the retention that the Kafka broker applies if the stream is a topic partition."""
    if name is None or own.retention is None:
        return own
    topics, stream = Topics(namespace), namespace.context.logs.paths(name).name
    topic = await topics.get(stream.partition("/")[0])
    if topic is None or stream not in topic.streams:
        return own
    return replace(own, retention=(await topics.policy(topic, topic.streams.index(stream))).retention)


def _over(own: StreamPolicy, inherited: StreamPolicy) -> StreamPolicy:
    return StreamPolicy(*(getattr(own, group.name) or getattr(inherited, group.name) for group in fields(own)))


def _changed(own: StreamPolicy, inherited: StreamPolicy, values: Mapping[str, Any]) -> StreamPolicy:
    """Return a stream's policy with a change applied. A section, such as retention, is inherited
    only as a whole, so a section that the stream lacks is copied from `inherited` before it is changed."""
    groups: dict[str, Any] = {"codec": values.get("codec", own.codec)}
    for group in ("retention", "replication", "write"):
        current = getattr(own, group) or getattr(inherited, group)
        given = {each.name: values[each.name] for each in fields(current) if each.name in values}
        if given.keys() & {"max_age", "max_bytes"} and current.mode is not RetentionMode.EXPLICIT:
            if any(given.get(limit) is not None for limit in ("max_age", "max_bytes")):
                given.setdefault("mode", RetentionMode.AUTO)
            elif all(given.get(limit, getattr(current, limit)) is None for limit in ("max_age", "max_bytes")):
                given.setdefault("mode", RetentionMode.NONE)
        if "max_bytes" in given:
            given["keep_bytes"] = None
        if given:
            groups[group] = replace(current, **given)
    if given := {name: values[name] for name in ("primary", "secondary") if name in values}:
        try:
            groups["placement"] = replace(own.placement or inherited.placement or BookieGroups(ALL), **given)
        except IncorrectParameterError as error:
            raise ConfigurationError(f"invalid --groups or --secondary-groups: {error}") from None
    own = replace(own, **groups, compaction=_changed_compaction(own.compaction, values))
    return replace(own, merging=_changed_merging(own, inherited, values))


def _changed_merging(own: StreamPolicy, inherited: StreamPolicy, values: Mapping[str, Any]) -> MergingPolicy | None:
    """A stream is exempt from the namespace's default, and from that of compacted streams, by a size limit of 0."""
    given = {each.name: values[key] for each in fields(MergingPolicy) if (key := f"merge_{each.name}") in values}
    if not given and "merge" not in values:
        return own.merging
    current = own.merging or inherited.merging or MergingPolicy()
    is_on = bool(own.merging or inherited.merging or own.compaction) and current.segment_bytes > 0
    if values.get("merge", is_on):
        return replace(current, **{"segment_bytes": current.segment_bytes or MergingPolicy().segment_bytes, **given})
    if given:
        remedy = "omit them" if "merge" in values else "add --merge"
        raise ConfigurationError(f"merging is off, so its settings have no effect; {remedy}")
    return replace(current, segment_bytes=0)


def _changed_compaction(current: CompactionPolicy | None, values: Mapping[str, Any]) -> CompactionPolicy | None:
    given = {each.name: values[each.name] for each in fields(CompactionPolicy) if each.name in values}
    if values.get("compact", current is not None):
        return replace(current or CompactionPolicy(), **given)
    if given:
        raise ConfigurationError("compaction is off, so its settings have no effect; add --compact")
    return None
