"""Cluster administration: `Admin`, the operations behind the commands, the HTTP routes and the console.

Each name is imported on first use, so that a process which needs one module of this package does not load them all.
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from ..autorecovery.diagnosis import Findings, Verdict
    from ..autorecovery.manual import LedgerOutcome
    from ..autorecovery.renames import Renamed
    from ..autorecovery.tiering.status import TierStatus
    from ..autorecovery.unrecoverable import Loss
    from ..doctor.findings import Finding, Severity
    from ..metadata.api import BookieServiceInfo, CheckKind
    from ..restoring.expiring import Expiring
    from ..restoring.report import RestoredStream, RollForwardReport, SiteReport, StreamEnd
    from .admin import Admin, connect_admin
    from .backup.files import BackupInfo, verify_backup
    from .backup.operations import RestorePlan, RestoreResult, ResumeGcPlan
    from .bookies import Assignment, BookieAddress, BookieState, BookieStatus, SettingsResult
    from .cluster import ClusterIdentity, ClusterStatus
    from .diagnosing import Diagnosis
    from .ledgers import DeletionPlan, EntryDiagnosis, ListedLedger
    from .losses import LossPlan
    from .progress import Progress
    from .rebalancing import BookieUsage, RebalancePlan, RebalanceResult
    from .repair import RepairMark, RepairStatus
    from .tier import TierVerification

__all__ = [
    "Admin",
    "Assignment",
    "BackupInfo",
    "BookieAddress",
    "BookieServiceInfo",
    "BookieState",
    "BookieStatus",
    "BookieUsage",
    "CheckKind",
    "ClusterIdentity",
    "ClusterStatus",
    "DeletionPlan",
    "Diagnosis",
    "EntryDiagnosis",
    "Finding",
    "Findings",
    "LedgerOutcome",
    "ListedLedger",
    "Loss",
    "LossPlan",
    "Progress",
    "RebalancePlan",
    "RebalanceResult",
    "Renamed",
    "RepairMark",
    "RepairStatus",
    "RestorePlan",
    "RestoreResult",
    "RestoredStream",
    "ResumeGcPlan",
    "Expiring",
    "RollForwardReport",
    "SiteReport",
    "StreamEnd",
    "SettingsResult",
    "Severity",
    "TierStatus",
    "TierVerification",
    "Verdict",
    "connect_admin",
    "verify_backup",
]

_MODULES = {
    "..autorecovery.diagnosis": "Findings Verdict",
    "..autorecovery.manual": "LedgerOutcome",
    "..autorecovery.renames": "Renamed",
    "..autorecovery.tiering.status": "TierStatus",
    "..autorecovery.unrecoverable": "Loss",
    "..doctor.findings": "Finding Severity",
    "..metadata.api": "BookieServiceInfo CheckKind",
    "..restoring.expiring": "Expiring",
    "..restoring.report": "RestoredStream RollForwardReport SiteReport StreamEnd",
    ".admin": "Admin connect_admin",
    ".backup.files": "BackupInfo verify_backup",
    ".backup.operations": "RestorePlan RestoreResult ResumeGcPlan",
    ".bookies": "Assignment BookieAddress BookieState BookieStatus SettingsResult",
    ".cluster": "ClusterIdentity ClusterStatus",
    ".diagnosing": "Diagnosis",
    ".ledgers": "DeletionPlan EntryDiagnosis ListedLedger",
    ".losses": "LossPlan",
    ".progress": "Progress",
    ".rebalancing": "BookieUsage RebalancePlan RebalanceResult",
    ".repair": "RepairMark RepairStatus",
    ".tier": "TierVerification",
}
"""The imports under `TYPE_CHECKING`, for run time."""


def _load(name: str) -> Any:
    for module, names in _MODULES.items():
        if name in names.split():
            return getattr(importlib.import_module(module, __name__), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


if not TYPE_CHECKING:  # type checkers go by the imports above
    __getattr__ = _load
