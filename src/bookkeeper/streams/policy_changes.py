"""Applies changes of single fields to a stored policy (spec streams §15.4). No I/O.

A change maps names to new values. A name is a field of `StreamPolicy`, which is replaced or with None removed, or a
field of one of its parts, such as `max_age`. The fields of `MergingPolicy` have the prefix `merge_`, and the booleans
`compact` and `merge` switch those features.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields, replace
from typing import Any

from pydantic import TypeAdapter, ValidationError

from ..client.placement.groups import ALL, BookieGroups
from ..errors import ConfigurationError, IncorrectParameterError, WrongTypeError
from .formats.codec import Compression
from .formats.keyed import Codec
from .ledgers import Replication
from .policies.compaction import CompactionPolicy, MergingPolicy
from .policies.writing import Visibility, WritePolicy
from .retention.choice import OffloadedFiles, RetentionMode, RetentionPolicy
from .retention.policies import FIELD_GROUPS, StreamPolicy

Changes = Mapping[str, Any]

DEFAULTS = StreamPolicy(RetentionPolicy(), Replication(), WritePolicy(), Codec.RAW, BookieGroups(ALL))

LIMITS = "max_age", "max_bytes"

_PARTS: dict[str, type] = {
    "retention": RetentionPolicy,
    "replication": Replication,
    "write": WritePolicy,
    "placement": BookieGroups,
    "compaction": CompactionPolicy,
    "merging": MergingPolicy,
}

_TYPES: dict[str, Any] = {
    "codec": Codec | None,
    "offloaded_files": OffloadedFiles | None,
    "mode": RetentionMode,
    "visibility": Visibility,
    "compression": Compression,
    **dict.fromkeys(["protect_subscriptions", "compact", "merge"], bool),
    **dict.fromkeys(["max_age", "roll_age", "max_lag"], float | None),
    **dict.fromkeys(["max_bytes", "roll_bytes", "roll_records"], int | None),
    **dict.fromkeys(["linger", "min_lag", "min_dirty_ratio", "delete_retention", "grace", "merge_grace"], float),
    **dict.fromkeys(["min_segments", "buffer_bytes", "merge_segment_bytes", "merge_min_segments"], int),
    **dict.fromkeys(["ensemble_size", "write_quorum", "ack_quorum"], int),
    **dict.fromkeys(["primary", "secondary"], list[str]),
}
"""The type of each value that is not a whole part."""


def checked_changes(changes: Changes) -> dict[str, Any]:
    """Return the changes with the types of their fields. Raises `IncorrectParameterError`."""
    checked = {}
    for name, value in changes.items():
        if name in _PARTS:
            if value is not None and not isinstance(value, _PARTS[name]):
                raise WrongTypeError(f"{name} must be a {_PARTS[name].__name__} or None, not {type(value).__name__}")
            checked[name] = value
        elif name in _TYPES:
            try:
                checked[name] = TypeAdapter(_TYPES[name]).validate_python(value)
            except ValidationError as error:
                raise IncorrectParameterError(f"{name}={value!r} is invalid: {error.errors()[0]['msg']}") from None
        else:
            known = ", ".join(sorted([*_PARTS, *_TYPES]))
            raise IncorrectParameterError(f"a policy has no field {name}: expected one of {known}")
    return checked


def changes_retention(changes: Changes) -> bool:
    return "retention" in changes or bool(_given(RetentionPolicy, changes))


def with_inherited(own: StreamPolicy, inherited: StreamPolicy) -> StreamPolicy:
    """Return a policy whose missing fields are those of `inherited`."""
    return StreamPolicy(**{name: getattr(own, name) or getattr(inherited, name) for name in FIELD_GROUPS})


def changed_policy(own: StreamPolicy, inherited: StreamPolicy, changes: Changes) -> StreamPolicy:
    """Return a stored policy with checked changes applied. Raises `ConfigurationError`.

    A part, such as retention, is inherited only as a whole. One that `own` lacks is therefore copied from `inherited`
    before one of its fields is changed.
    """
    own = replace(own, **_given(StreamPolicy, changes))
    current = with_inherited(own, with_inherited(inherited, DEFAULTS))
    parts: dict[str, Any] = {"compaction": _changed_compaction(own.compaction, changes)}
    for name in ("retention", "replication", "write", "placement"):
        part = getattr(current, name)
        given = _given(type(part), changes)
        if name == "retention":
            given = _with_implied_fields(part, given)
        if given:
            parts[name] = _replaced(part, given)
    own = replace(own, **parts)
    return replace(own, merging=_changed_merging(own, inherited, changes))


def _given(kind: type, changes: Changes, prefix: str = "") -> dict[str, Any]:
    """Return the changed fields of a dataclass."""
    return {each.name: changes[prefix + each.name] for each in fields(kind) if prefix + each.name in changes}


def _replaced(part: Any, given: Changes) -> Any:
    try:
        return replace(part, **given)
    except IncorrectParameterError as error:
        raise ConfigurationError(f"invalid --groups or --secondary-groups: {error}") from None


def _with_implied_fields(current: RetentionPolicy, given: Changes) -> dict[str, Any]:
    """Add the changes that follow from those of the limits."""
    implied: dict[str, Any] = {}
    if "max_bytes" in given:
        implied["keep_bytes"] = None
    names_limit = any(limit in given for limit in LIMITS)
    if names_limit and "mode" not in given and current.mode is not RetentionMode.EXPLICIT:
        implied["mode"] = _implied_mode(current, given)
    return {**given, **implied}


def _implied_mode(current: RetentionPolicy, given: Changes) -> RetentionMode:
    """A new limit turns retention on, and removing the last one turns it off."""
    new = [limit for limit in LIMITS if given.get(limit) is not None]
    stored = [limit for limit in LIMITS if limit not in given and getattr(current, limit) is not None]
    if not new:
        return current.mode if stored else RetentionMode.NONE
    for limit in new:
        if given[limit] == 0:
            raise ConfigurationError(
                f"{limit} 0 would delete every completed segment at once. To remove the limit, pass none (None); to "
                "delete them, add --retention auto (mode=RetentionMode.AUTO)"
            )
    if stored and current.mode is RetentionMode.NONE:
        raise ConfigurationError(
            f"retention is off, and turning it on would also apply the stored {stored[0]} "
            f"{getattr(current, stored[0])}. Name that limit too, or add --retention auto (mode=RetentionMode.AUTO)"
        )
    return RetentionMode.AUTO


def _changed_merging(own: StreamPolicy, inherited: StreamPolicy, changes: Changes) -> MergingPolicy | None:
    """A stream is exempt from the namespace's default, and from that of compacted streams, by a size limit of 0."""
    given = _given(MergingPolicy, changes, "merge_")
    if not given and "merge" not in changes:
        return own.merging
    current = own.merging or inherited.merging or MergingPolicy()
    is_on = bool(own.merging or inherited.merging or own.compaction) and current.segment_bytes > 0
    if changes.get("merge", is_on):
        return replace(current, **{"segment_bytes": current.segment_bytes or MergingPolicy().segment_bytes, **given})
    if given:
        remedy = "omit them" if "merge" in changes else "add --merge (merge=True)"
        raise ConfigurationError(f"merging is off, so its settings have no effect; {remedy}")
    return replace(current, segment_bytes=0)


def _changed_compaction(current: CompactionPolicy | None, changes: Changes) -> CompactionPolicy | None:
    given = _given(CompactionPolicy, changes)
    if changes.get("compact", current is not None):
        return replace(current or CompactionPolicy(), **given)
    if given:
        raise ConfigurationError("compaction is off, so its settings have no effect; add --compact (compact=True)")
    return None
