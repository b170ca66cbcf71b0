"""The JSON encoding of stream and namespace policies (spec streams §15.4). No I/O.

    {"codec": "kv1", "integrity": {"digest": "crc32"},
     "compaction": {"delete_retention": 86400, "grace": 86400, "max_lag": null, "min_dirty_ratio": 0.5, "min_lag": 0},
     "merging": {"grace": 86400, "min_segments": 64, "segment_bytes": 134217728},
     "offloaded_files": "keep",
     "placement": {"groups": ["ssd"], "secondary_groups": [], "strict": true},
     "replication": {"ack_quorum": 2, "ensemble": 3, "write_quorum": 3},
     "retention": {"max_age": 86400, "max_bytes": null, "min_segments": 1, "mode": "auto",
                   "protect_subscriptions": true},
     "segment": {"roll_age": 7200, "roll_bytes": 1073741824, "roll_records": null},
     "write": {"buffer_bytes": 16384, "compression": "none", "linger": 0.001, "visibility": "linger"}, "v": 1}

A stream inherits from its namespace each group that its own record lacks. Unknown keys are preserved.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, fields, replace
from typing import Any, TypeVar

from ...client.placement.groups import BookieGroups
from ...errors import ConfigurationError, IncorrectParameterError, StreamMetadataError
from ...types import DigestType
from ..formats.codec import Compression
from ..formats.keyed import Codec
from ..ledgers import Replication
from ..policies.compaction import CompactionPolicy, MergingPolicy
from ..policies.writing import Visibility, WritePolicy
from .choice import MIN_KEPT, OffloadedFiles, RetentionMode, RetentionPolicy

P = TypeVar("P", CompactionPolicy, MergingPolicy)

RETENTION, REPLICATION, INTEGRITY, SEGMENT, WRITE = "retention", "replication", "integrity", "segment", "write"
ROLLING = {"roll_bytes": int, "roll_age": float, "roll_records": int}
WRITING: dict[str, Callable[[Any], Any]] = {
    "buffer_bytes": int,
    "linger": float,
    "visibility": Visibility,
    "compression": lambda name: Compression[name.upper()],
}
"""The parsers of the stored `WritePolicy` fields."""

INHERITING = "inheriting_retention"
"""A partition's topic id and a copy of its retention group. While both match, unset limits are the namespace's."""

LAST_GRACE = "compaction_grace"
"""A copy of the compaction or merging policy's grace period, which still applies after that policy is removed."""

MERGING_ENABLED = "merging_enabled"
"""In a namespace's settings: its streams may merge segments, which releases up to 0.3.0 cannot read."""

MIN_ROLL_AGE = 1.0
CODEC = "codec"
PLACEMENT = "placement"
COMPACTION = "compaction"
MERGING = "merging"
OFFLOADED_FILES = "offloaded_files"

FIELD_GROUPS = {
    "retention": (RETENTION,),
    "replication": (REPLICATION, INTEGRITY),
    "write": (SEGMENT, WRITE),
    "codec": (CODEC,),
    "placement": (PLACEMENT,),
    "compaction": (COMPACTION,),
    "merging": (MERGING,),
    "offloaded_files": (OFFLOADED_FILES,),
}
"""The stored keys of each field of `StreamPolicy`."""

GROUPS = tuple(key for keys in FIELD_GROUPS.values() for key in keys)


@dataclass(frozen=True, slots=True)
class StreamPolicy:
    """The stored policy of a stream or a namespace. A field that is None is inherited."""

    retention: RetentionPolicy | None = None
    """Which segments are deleted. Default: none."""
    replication: Replication | None = None
    """Quorums and digest of new segments. The password is not stored: pass it to `open_namespace`."""
    write: WritePolicy | None = None
    """Batching, visibility and rolling. `pending_bytes` is not stored."""
    codec: Codec | None = None
    """The payload encoding; kv1 enables keys, headers and timestamps."""
    placement: BookieGroups | None = None
    """The bookies that may store new segments. Default: any."""
    compaction: CompactionPolicy | None = None
    """Keeps only the last record of each key. Only for a keyed stream, not for a namespace. Default: off."""
    merging: MergingPolicy | None = None
    """Merges small segments, once `Namespace.enable_merging` allows it. Default: only if the stream is compacted."""
    offloaded_files: OffloadedFiles | None = None
    """Whether retention, truncation and deletion remove offloaded files. Default: the files are kept, and a stream that
    has any cannot be deleted."""

    def for_writer(self, explicit: WritePolicy | None) -> WritePolicy:
        """Return the `WritePolicy` for a new writer. Its `roll_age` is capped at the age limits of retention and
        compaction, because neither can process a segment that is still open."""
        policy = explicit or self.write or WritePolicy()
        limits = [
            self.retention.age_limit if self.retention else None,
            _longest_open(self.compaction) if self.compaction else None,
        ]
        limit = min((each for each in limits if each is not None), default=None)
        if limit is None:
            return policy
        limit = max(limit, MIN_ROLL_AGE)
        return replace(policy, roll_age=limit if policy.roll_age is None else min(policy.roll_age, limit))

    def applied_to(self, default: Replication) -> Replication:
        """Return the replication settings for new segments: this policy's if it has any, otherwise `default`. The
        ledger password always comes from `default`."""
        if self.replication is None:
            return default
        return replace(self.replication, password=default.password)


def _longest_open(policy: CompactionPolicy) -> float | None:
    """Return how long a segment may stay open so that the minimum lag, which follows, ends within the maximum lag."""
    return None if policy.max_lag is None else max(policy.max_lag - policy.min_lag, policy.max_lag / 10)


def encode_policy(policy: StreamPolicy, known: Mapping[str, Any]) -> dict[str, Any]:
    """Return the JSON object for a policy, keeping the unrelated keys of the stored object `known`."""
    groups: dict[str, Any] = {}
    if policy.retention is not None:
        groups[RETENTION] = {
            "mode": policy.retention.mode.value,
            "max_age": policy.retention.max_age,
            "max_bytes": policy.retention.max_bytes,
            "min_segments": max(policy.retention.min_segments, MIN_KEPT),
            "protect_subscriptions": policy.retention.protect_subscriptions,
        }
        if not policy.retention.min_segments:  # earlier releases refuse a stored 0
            groups[RETENTION]["expire_newest"] = True
        if policy.retention.keep_bytes is not None:
            groups[RETENTION]["keep_bytes"] = policy.retention.keep_bytes
    if policy.replication is not None:
        wanted = policy.replication
        groups[REPLICATION] = {
            "ensemble": wanted.ensemble_size,
            "write_quorum": wanted.write_quorum,
            "ack_quorum": wanted.ack_quorum,
        }
        groups[INTEGRITY] = {"digest": wanted.digest.value.lower()}
    if policy.write is not None:
        groups[SEGMENT] = {name: getattr(policy.write, name) for name in ROLLING}
        groups[WRITE] = {
            "buffer_bytes": policy.write.buffer_bytes,
            "linger": policy.write.linger,
            "visibility": policy.write.visibility.value,
            "compression": policy.write.compression.name.lower(),
        }
    if policy.codec is not None:
        groups[CODEC] = policy.codec.value
    if policy.offloaded_files is not None:
        groups[OFFLOADED_FILES] = policy.offloaded_files.value
    if policy.placement is not None:
        groups[PLACEMENT] = {
            "groups": list(policy.placement.primary),
            "secondary_groups": list(policy.placement.secondary),
            "strict": policy.placement.strict,
        }
    for name, rewriting in ((MERGING, policy.merging), (COMPACTION, policy.compaction)):
        if rewriting is not None:
            groups |= {name: asdict(rewriting), LAST_GRACE: rewriting.grace}
    kept = {name: value for name, value in known.items() if name not in GROUPS}
    return kept | groups


def decode_policy(settings: Mapping[str, Any], where: str) -> StreamPolicy:
    """Parse a stored policy. Raises `StreamMetadataError`, whose message names `where`."""
    try:
        return StreamPolicy(
            _retention(settings.get(RETENTION)),
            _replication(settings),
            _write(settings),
            _codec(settings.get(CODEC)),
            _placement(settings.get(PLACEMENT)),
            _with_defaults(CompactionPolicy, settings.get(COMPACTION)),
            _with_defaults(MergingPolicy, settings.get(MERGING)),
            _offloaded_files(settings.get(OFFLOADED_FILES)),
        )
    except (ConfigurationError, IncorrectParameterError, KeyError, ValueError, TypeError, AttributeError) as error:
        raise StreamMetadataError(f"invalid policy of {where}: {error}") from None


def _codec(name: str | None) -> Codec | None:
    return None if name is None else Codec(name)


def _offloaded_files(name: str | None) -> OffloadedFiles | None:
    return None if name is None else OffloadedFiles(name)


def _with_defaults(kind: type[P], group: Mapping[str, Any] | None) -> P | None:
    if group is None:
        return None
    return kind(**{each.name: group.get(each.name, each.default) for each in fields(kind)})


def _placement(group: Mapping[str, Any] | None) -> BookieGroups | None:
    if group is None:
        return None
    return BookieGroups(group["groups"], group.get("secondary_groups", ()), group.get("strict") is not False)


def _retention(group: Mapping[str, Any] | None) -> RetentionPolicy | None:
    if group is None:
        return None
    max_age, max_bytes = group.get("max_age"), group.get("max_bytes")
    return RetentionPolicy(
        RetentionMode(group.get("mode", RetentionMode.NONE)),
        None if max_age is None else float(max_age),
        None if max_bytes is None else int(max_bytes),
        0 if group.get("expire_newest") is True else int(group.get("min_segments", MIN_KEPT)),
        _boolean(group.get("protect_subscriptions", True)),
        None if group.get("keep_bytes") is None else int(group["keep_bytes"]),
    )


def _boolean(value: object) -> bool:
    if not isinstance(value, bool):
        raise TypeError(f"protect_subscriptions is {value!r}, neither true nor false")
    return value


def _replication(settings: Mapping[str, Any]) -> Replication | None:
    if settings.get(REPLICATION) is None and settings.get(INTEGRITY) is None:
        return None
    default = Replication()
    quorums = settings.get(REPLICATION) or {}
    found = Replication(
        int(quorums.get("ensemble", default.ensemble_size)),
        int(quorums.get("write_quorum", default.write_quorum)),
        int(quorums.get("ack_quorum", default.ack_quorum)),
        digest=DigestType((settings.get(INTEGRITY) or {}).get("digest", default.digest.value).upper()),
    )
    if not found.ensemble_size >= found.write_quorum >= found.ack_quorum >= 1:
        raise ValueError(
            f"{found.ensemble_size}, {found.write_quorum}, {found.ack_quorum} violate ensemble >= write >= ack >= 1"
        )
    return found


def _write(settings: Mapping[str, Any]) -> WritePolicy | None:
    if settings.get(SEGMENT) is None and settings.get(WRITE) is None:
        return None
    segment, write = settings.get(SEGMENT) or {}, settings.get(WRITE) or {}
    given: dict[str, Any] = {
        name: None if segment[name] is None else kind(segment[name])
        for name, kind in ROLLING.items()
        if name in segment
    }
    given |= {name: kind(write[name]) for name, kind in WRITING.items() if name in write}
    return WritePolicy(**given)
