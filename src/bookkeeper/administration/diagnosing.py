"""`Admin.diagnose`, which combines the checks of bookies and ledgers with those of streams and topics."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from ..doctor.findings import UNCHECKED, Finding, Severity, by_severity
from ..doctor.thresholds import Thresholds
from ..errors import IncorrectParameterError
from .context import Operations, operation
from .progress import Progress, ProgressCallback, ignore

if TYPE_CHECKING:
    from ..autorecovery.tiering.status import TierStatus

DEFAULTS = Thresholds()


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """A cluster's problems with their remedies, and a summary of its bookies and ledgers."""

    findings: tuple[Finding, ...]
    """All findings, the most severe first."""
    initialised: bool
    """Whether the metadata store holds a cluster."""
    writable_bookies: tuple[str, ...]
    read_only_bookies: tuple[str, ...]
    down_bookies: tuple[str, ...]
    ledgers: int
    open_ledgers: int
    marked_ledgers: int
    """The number of ledgers that are marked for repair."""
    auditor: str | None
    backup_age_seconds: float | None = None
    """The age of the newest rotating metadata backup on any machine, or None if there is none."""
    tier: TierStatus | None = None
    """The state of the cluster's bucket, or None if it uses none."""

    @property
    def healthy(self) -> bool:
        """Whether no action is needed, because every finding is only a note."""
        return all(finding.severity is Severity.NOTE for finding in self.findings)

    @property
    def complete(self) -> bool:
        """Whether every check has run, except for those that the profile's role does not allow."""
        return self.initialised and all(finding.name != UNCHECKED for finding in self.findings)


class Diagnostics(Operations):
    """The diagnosis behind `bookkeeper doctor`."""

    @operation
    async def diagnose(
        self,
        *,
        disk_full: float = DEFAULTS.disk_full,
        slow_seconds: float = DEFAULTS.slow_seconds,
        lag: int = DEFAULTS.lag,
        progress: ProgressCallback = ignore,
    ) -> Diagnosis:
        """Check every bookie, the metadata of every ledger, and all streams, topics and groups. Changes nothing.

        It warns about a bookie whose disks are used to the fraction `disk_full` or that needs more than `slow_seconds`
        to respond, and about a consumer group that is `lag` records behind. With `metadata_only`, it can only report
        that the store holds no cluster, and raises `IllegalOpError` otherwise.
        """
        from ..doctor.checks import run_checks
        from ..doctor.inspection import inspect_cluster
        from ..doctor.namespaces.space import space_findings
        from ..doctor.namespaces.streams import stream_findings
        from ..doctor.snapshot import Snapshot

        _check_number("disk_full", disk_full, 0, 1)
        _check_number("slow_seconds", slow_seconds, 0)
        _check_number("lag", lag, 1)

        def report(done: int) -> None:
            progress(Progress("checking ledgers", done))

        snapshot, of_streams = Snapshot(initialised=False), []
        if await self._driver.admin.exists():
            snapshot = await inspect_cluster(client := self._context.client, progress=report)
            progress(Progress("checking streams"))
            of_streams = await stream_findings(client, lag, open_ledgers=snapshot.ledgers.open.count > 0)
            snapshot.thresholds = Thresholds(disk_full, slow_seconds, lag)
            of_streams += await space_findings(client, snapshot)
        return Diagnosis(
            findings=tuple(by_severity([*run_checks(snapshot), *of_streams])),
            initialised=snapshot.initialised,
            writable_bookies=tuple(sorted(snapshot.writable)),
            read_only_bookies=tuple(sorted(snapshot.read_only)),
            down_bookies=tuple(sorted(snapshot.down)),
            ledgers=snapshot.ledgers.count,
            open_ledgers=snapshot.ledgers.open.count,
            marked_ledgers=snapshot.marked.count,
            auditor=snapshot.auditor,
            backup_age_seconds=snapshot.backups.age_seconds,
            tier=snapshot.tier,
        )


def _check_number(name: str, value: object, least: float, most: float = float("inf")) -> None:
    if not isinstance(value, int | float) or not least <= value <= most:
        raise IncorrectParameterError(f"{name} must be a number from {least} to {most}, not {value!r}")
