"""What a Delta table's protocol and properties demand of the job. No I/O."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Any

from deltalake.table import ProtocolVersions

FILE_RETENTION, LOG_RETENTION = "delta.deletedFileRetentionDuration", "delta.logRetentionDuration"
LOG_CLEANUP = "delta.enableExpiredLogCleanup"
PROTECTED_BEFORE = "delta.requireCheckpointProtectionBeforeVersion"
VECTORS, CHANGE_FEED, APPEND_ONLY = "delta.enableDeletionVectors", "delta.enableChangeDataFeed", "delta.appendOnly"

_IMPLEMENTED = {
    "timestampNtz", "appendOnly", "deletionVectors", "changeDataFeed", "vacuumProtocolCheck", "checkpointProtection",
}  # fmt: skip
_DORMANT = {
    "invariants", "checkConstraints", "generatedColumns", "columnMapping", "identityColumns", "allowColumnDefaults",
    "variantType",
}  # fmt: skip
"""A protocol may list these, but the job refuses a table that uses one."""
_DROPPABLE = (
    "coordinatedCommits-preview", "inCommitTimestamp", "materializePartitionColumns", "rowTracking", "domainMetadata",
    "typeWidening", "typeWidening-preview", "v2Checkpoint",
)  # fmt: skip
"""The other features that Delta's Spark library can remove, each before those that it depends on."""
_IMPLIED = {
    "appendOnly": 2, "invariants": 2, "checkConstraints": 3, "changeDataFeed": 4, "generatedColumns": 4,
    "columnMapping": 5,
}  # fmt: skip
"""The writer version from which a protocol without a list has each feature."""
_SECONDS = {
    "microsecond": 1e-6, "millisecond": 1e-3, "second": 1, "minute": 60, "hour": 3600, "day": 86_400, "week": 604_800,
    "month": 30 * 86_400, "year": 360 * 86_400,  # Spark accepts these two only where they add up to zero
}  # fmt: skip
_PART = rf"\s*([+-]?)\s*(\d+\.?\d*|\.\d+)\s*({'|'.join(_SECONDS)})s?"
FOREVER = 1e10
"""Seconds that reach back before any file was written."""


def refusals(protocol: ProtocolVersions, settings: Mapping[str, str], schema: str) -> list[str]:
    """Describe everything in a table that the job cannot preserve, each with its remedy. `schema` is Delta's JSON."""
    features = {*(protocol.writer_features or ())} - _IMPLEMENTED - _DORMANT
    lasting = [f"the feature {name}" for name in sorted(features.difference(_DROPPABLE))]
    if protocol.min_writer_version > 7:
        lasting.append(f"writer version {protocol.min_writer_version}")
    if re.search(r'"delta\.(invariants|generationExpression|identity\.\w+)":', schema):
        lasting.append("generated columns and invariants")
    found = [f"the feature {name}; run ALTER TABLE DROP FEATURE {name}" for name in _DROPPABLE if name in features]
    if protocol.min_writer_version == 6:
        found.append("writer version 6; set the property delta.feature.timestampNtz to supported, which ends it")
    if settings.get("delta.columnMapping.mode", "none").lower() != "none":
        found.append("column mapping; set the property delta.columnMapping.mode to none")
    if '"CURRENT_DEFAULT":' in schema:
        found.append("default values; run ALTER TABLE ALTER COLUMN DROP DEFAULT")
    found += [f"the constraint {key[18:]}; drop it" for key in settings if key.startswith("delta.constraints.")]
    if lasting:  # no other remedy is worth trying
        names = [*lasting, *(each.partition(";")[0] for each in found)]
        return [f"{', '.join(names)}; Spark cannot remove {lasting[0]}, so write a new table"]
    return found


def with_features(protocol: ProtocolVersions, names: set[str]) -> dict[str, Any] | None:
    """Return the protocol action that adds these features for readers and writers, or None if it has them."""
    if names.issubset(protocol.writer_features or ()):
        return None
    writers = protocol.writer_features or [
        name for name, since in _IMPLIED.items() if since <= protocol.min_writer_version < 7
    ]
    readers = protocol.reader_features or ["columnMapping"] * (protocol.min_reader_version == 2)
    return {
        "minReaderVersion": 3,
        "minWriterVersion": 7,
        "readerFeatures": sorted(names.union(readers)),
        "writerFeatures": sorted(names.union(writers)),
    }


def is_on(settings: Mapping[str, str], name: str) -> bool:
    return settings.get(name, "").lower() == "true"


def file_retention(settings: Mapping[str, str]) -> float:
    return seconds_of(settings.get(FILE_RETENTION, "1 week"))


def log_retention(settings: Mapping[str, str]) -> float:
    cleans = settings.get(LOG_CLEANUP, "").lower() != "false"
    return seconds_of(settings.get(LOG_RETENTION, "30 days")) if cleans else FOREVER


def seconds_of(interval: str) -> float:
    """Parse an interval as Spark does, such as `2 Days -1 hour`. One that is not understood lasts for centuries."""
    text = interval.strip().lower().removeprefix("interval")
    if not re.fullmatch(f"(?:{_PART})+", text):
        return FOREVER
    total = sum(float(sign + count) * _SECONDS[unit] for sign, count, unit in re.findall(_PART, text))
    return min(total, FOREVER) if total >= 0 else FOREVER


def interval_of(seconds: float) -> str:
    return f"interval {math.ceil(seconds)} seconds"


def respelled(settings: Mapping[str, str]) -> dict[str, str]:
    """Return the files' retention as `deltalake` understands it, if it would otherwise use its default.

    Its checkpoints would then drop tombstones too early, and with them the protection of those files from VACUUM.
    """
    given = settings.get(FILE_RETENTION)
    if given is None or re.fullmatch(r"interval \d+ (second|minute|hour|day|week)s?", given):
        return {}
    return {FILE_RETENTION: interval_of(seconds_of(given))}
