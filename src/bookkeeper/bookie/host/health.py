"""Encodes and reads the health report that a running bookie publishes for the `doctor` command and the web console.

The report is a session record (`metadata.session_record`): a JSON object with `"v": 1` and the fields of `Health`.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field, fields

from ...metadata.api import MetadataDriver
from ...metadata.cluster_state.session_record import read_session_records
from ...record_format import RecordFormat
from ...types import BookieId

LISTED_LEDGERS = 20


@dataclass(frozen=True, slots=True)
class Health:
    registrations: int = 0
    """The number of times the bookie has registered. Each registration thus rewrites the report, so that a rollback of
    the metadata store to before that registration is noticed."""
    stalled: list[str] = field(default_factory=list)
    """The directories whose disk hangs: a sync has exceeded `diskStallTimeoutSec`."""
    substitutes: dict[str, str] = field(default_factory=dict)
    """Maps each configured directory that has failed to the directory that replaces it."""
    old_files: dict[str, list[str]] = field(default_factory=dict)
    """Maps configured directories to their folders outside the storage that may still hold entries (`old_files`)."""
    failed_journals: list[str] = field(default_factory=list)
    without_inodes: list[str] = field(default_factory=list)
    certificates: dict[str, int] = field(default_factory=dict)
    """When each certificate in use expires, in ms since 1970, by file."""
    unrestored_count: int = 0
    unrestored: list[int] = field(default_factory=list)
    """Ids of ledgers that keep failing to be restored from other bookies; at most `LISTED_LEDGERS`."""
    damaged_count: int = 0
    damaged: list[int] = field(default_factory=list)
    """Ids of ledgers with unreadable entries that await repair; at most `LISTED_LEDGERS`."""
    changed_settings: dict[str, str] = field(default_factory=dict)
    """The settings whose values were changed at run time."""
    read_only_by: str = ""
    """Who made the bookie read-only on purpose: "setting", "operator" or nobody."""
    ignored_security: list[str] | None = None
    """The security settings without effect of a bookie of release 0.7.0. A later one does not start with any."""

    @property
    def unread(self) -> list[str]:
        """The configured directories that may hold entries which the bookie does not serve."""
        return sorted({*self.substitutes, *self.old_files})

    def encode(self) -> bytes:
        return _FORMAT.encode(self)


_FORMAT = RecordFormat(Health, "health report", optional=[each.name for each in fields(Health)])


async def read_health(driver: MetadataDriver, bookies: Collection[BookieId]) -> dict[BookieId, Health]:
    """Read the health reports of these bookies. Java bookies publish none. Raises `MetadataError`."""
    records = await read_session_records(driver, bookies)
    return {BookieId(bookie): health for bookie, data in records.items() if (health := _FORMAT.decode_or_none(data))}
