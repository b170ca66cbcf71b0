"""Settings that are accepted although no code reads them. A test checks that every other setting is read."""

from __future__ import annotations

from pydantic import BaseModel

_WITHOUT_EFFECT = """
    sanityCheckMetricsEnabled
    minUsableSizeForIndexFileCreation gcOverreplicatedLedgerMaxConcurrentRequests compactionMaxOutstandingRequests
    auditorAcquireConcurrentOpenLedgerOperationsTimeOutMSec
"""

WITHOUT_EFFECT: frozenset[str] = frozenset(_WITHOUT_EFFECT.split())
"""Settings of a bookie that do nothing yet: one metric, and waiting that does not happen here."""

ALWAYS_SO: frozenset[str] = frozenset({"verifyMetadataOnGC", "useTransactionalCompaction"})
"""Garbage collection always asks the store again before it deletes; compaction always survives a crash."""


def without_effect(settings: BaseModel) -> list[str]:
    """The settings that were chosen and do nothing yet."""
    changed = settings.model_dump(include=set(WITHOUT_EFFECT), exclude_defaults=True)
    return [key for key in type(settings).model_fields if key in changed]


def as_written(value: object) -> str:
    """A value as a file has it."""
    if isinstance(value, list):
        return ",".join(map(str, value))
    return str(value).lower() if isinstance(value, bool) else str(value)
