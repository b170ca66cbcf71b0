"""The checks of a snapshot: one function for each problem, which returns a finding or None. No I/O.

Advice lists its steps in order, and a step that gives up data comes last. `tests/integration/advice` follows it.
"""

from __future__ import annotations

from collections.abc import Callable

from ..findings import Finding, by_severity
from ..snapshot import Snapshot
from . import backups, bookies, bucket, clocks, disks, ledgers, machines, members, quota, repair, settings, tls

CHECKS: tuple[Callable[[Snapshot], Finding | None], ...] = (
    bookies.not_initialised,
    quota.etcd_alarm,
    quota.etcd_space,
    ledgers.metadata_restored,
    ledgers.restore_suspected,
    bucket.taken_over,
    bucket.older_bookies,
    bucket.unusable,
    bucket.damaged,
    ledgers.unreadable,
    ledgers.unrecoverable,
    ledgers.corrupt_metadata,
    disks.entries_lost,
    disks.disk_waiting,
    disks.disk_stalled,
    disks.journal_failed,
    bookies.silent_bookies,
    bookies.handshake_failed,
    settings.ignored_security,
    bookies.certificate_expiry,
    tls.etcd_certificate_expiry,
    tls.etcd_plaintext_peers,
    tls.ca_replacement,
    tls.profile_expiry,
    bookies.too_few_bookies,
    machines.too_few_machines,
    disks.refilling,
    disks.entries_damaged,
    ledgers.last_copy,
    ledgers.under_replicated,
    ledgers.misplaced,
    machines.shared_machine,
    ledgers.outside_groups,
    ledgers.small_groups,
    bookies.lost_bookies,
    bookies.no_cookie,
    bookies.demoted_machine,
    bookies.lagging_bookies,
    bookies.slow_bookies,
    disks.disk_failed,
    disks.old_files,
    disks.disk_full,
    disks.out_of_inodes,
    bookies.read_only,
    disks.nearly_full,
    members.etcd_member_down,
    members.etcd_one_member,
    members.etcd_two_members,
    members.etcd_cannot_run,
    members.gateway_down,
    clocks.clock_skew,
    clocks.time_unknown,
    bucket.contested,
    bucket.unclaimed,
    bucket.no_worker,
    bucket.stale_point,
    bucket.incomplete_point,
    bucket.drill,
    bucket.uploads_overdue,
    bucket.deletions_stalled,
    bucket.disabling,
    backups.backup_overdue,
    backups.backup_failing,
    repair.repair_needs_space,
    repair.no_headroom,
    repair.repair_disabled,
    repair.no_auditor,
    machines.few_machines,
    repair.marked,
    bookies.unauthenticated_http,
    repair.rebalancing,
    repair.unbalanced,
    repair.long_delay,
    bookies.changed_settings,
    ledgers.open_ledgers,
    bookies.health_check_disabled,
    backups.no_backup,
    settings.not_permitted,
)
"""All checks, in the order in which findings of equal severity are reported."""


def run_checks(snapshot: Snapshot) -> list[Finding]:
    """Return the findings of all checks, the most severe first."""
    checks = CHECKS if snapshot.initialised else (bookies.not_initialised,)
    return by_severity(finding for check in checks if (finding := check(snapshot)) is not None)
