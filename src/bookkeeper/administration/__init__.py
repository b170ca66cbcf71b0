"""Cluster administration: `Admin`, the operations behind the commands, the HTTP routes and the console."""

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
