"""The records in which bookies and workers report on their use of the bucket (spec tiering §2).

    <cluster directory>/tier-bookies/report-<session>-<number>
    <cluster directory>/tier-workers/report-<session>-<number>

They are ephemeral, so a report ends with its process. Only a cluster with a bucket has any.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import Generic, TypeVar

from ...errors import MetadataError
from ...record_format import RecordFormat
from ..tree import EphemeralNode, RecordTree

TIERING = "tiering"
"""The property in the registration of every bookie that can serve a ledger from a bucket."""

_SEQUENCE_DIGITS = 10


@dataclass(frozen=True, slots=True)
class Report:
    """What every server reports."""

    server: str
    roll_call: int
    """The `TierConfig.roll_call` to which this responds. While checking, the server has tried the probe since."""
    error: str = ""
    """Why the server cannot use the bucket at present, or an empty string."""


@dataclass(frozen=True, slots=True)
class BookieReport(Report):
    """A bookie's report. `server` is its id."""

    disk_id: str = ""
    """A random value that the bookie keeps on its disks. It tells the site from a copy with other disks."""
    cached_bytes: int = 0
    """An estimate of the bytes of uploaded ledgers that the bookie has not evicted."""


@dataclass(frozen=True, slots=True)
class WorkerReport(Report):
    """An uploading worker's report on its share of the closed ledgers. Bytes are payload, without replicas."""

    is_complete: bool = False
    """Whether the worker has examined its whole share since it started."""
    uploaded_ledgers: int = 0
    uploaded_bytes: int = 0
    object_bytes: int = 0
    """The size of those ledgers in the bucket."""
    waiting_ledgers: int = 0
    waiting_bytes: int = 0
    waiting_since_ms: int | None = None
    """When the worker first found the oldest of its waiting ledgers closed."""
    damaged_ledgers: int = 0
    """How many of the waiting ledgers have a damaged upload."""
    with_record: int = 0
    """How many of all its ledgers have a tier record."""
    failure: str = ""
    """Why one ledger cannot be uploaded, although the bucket works."""
    leader_error: str = ""
    """Why the leader, if it runs in this process, cannot write `head`, import or sweep."""


R = TypeVar("R", bound=Report)


class Reports(Generic[R]):
    """Reads all reports of one kind, and keeps at most one of its own. Calls raise `MetadataError`."""

    def __init__(self, tree: RecordTree, directory: str, kind: type[R]) -> None:
        self._tree = tree
        self._directory = directory
        self._format = RecordFormat(kind, "report on the bucket")
        self._report: R | None = None
        self._node: EphemeralNode | None = None

    async def read(self) -> dict[str, R]:
        """Return each server's latest report."""
        nodes = []
        for _ in range(3):  # a record that has just gone may have a successor
            listing = await self._tree.children(self._directory)
            names = sorted(listing.names if listing else (), key=lambda name: name[-_SEQUENCE_DIGITS:])
            nodes = await self._tree.get_many([f"{self._directory}/{name}" for name in names]) if names else []
            if None not in nodes:
                break
        reports = (self._format.decode_or_none(node.data) for node in nodes if node is not None)
        return {report.server: report for report in reports if report is not None}

    async def publish(self, report: R) -> None:
        """Replace the own report, without a moment in which there is none. Also restores one that was lost."""
        old = self._node
        is_stored = old is not None and not old.lost.is_set() and await self._tree.get(old.path) is not None
        if is_stored and report == self._report:
            return
        await self._tree.make(self._directory)
        data = self._format.encode(report)
        self._node = await self._tree.create_ephemeral(self._directory, lambda session: f"report-{session:x}-", data)
        self._report = report
        await _release(old)

    async def withdraw(self) -> None:
        """Remove the own report, if there is one. Never fails."""
        old = self._node
        self._node = None
        await _release(old)


async def _release(node: EphemeralNode | None) -> None:
    if node is not None:
        with suppress(MetadataError):  # it is then deleted later, or with its session
            await node.release()


def bookie_reports(tree: RecordTree, cluster_directory: str) -> Reports[BookieReport]:
    return Reports(tree, f"{cluster_directory}/tier-bookies", BookieReport)


def worker_reports(tree: RecordTree, cluster_directory: str) -> Reports[WorkerReport]:
    return Reports(tree, f"{cluster_directory}/tier-workers", WorkerReport)
