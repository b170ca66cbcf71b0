"""Checks of etcd's members. Operators wait for `doctor` before they restart the next machine, which may run one."""

from __future__ import annotations

from ..findings import Finding, Severity
from ..snapshot import Snapshot

MOVE = "'Move a member' in docs/etcd.md"


def etcd_member_down(snapshot: Snapshot) -> Finding | None:
    members = snapshot.members
    problems = [*members.failures.values(), *(f"{url} was added, but has never started" for url in members.unstarted)]
    if not problems:
        return None
    return Finding(
        "etcd-member-down",
        Severity.WARNING,
        f"not all etcd members serve requests: {', and '.join(problems)}",
        "stop no other machine until this is resolved. If the member has moved, change its address in the URI; "
        "otherwise start it. A new member needs an empty data directory and `--initial-cluster-state existing`. If its "
        f"data is lost, follow 'Replace a node's disk' in docs/cluster.md. If its machine is gone, follow {MOVE}",
    )


def etcd_two_members(snapshot: Snapshot) -> Finding | None:
    if snapshot.members.voters != 2:
        return None
    return Finding(
        "etcd-two-members",
        Severity.WARNING,
        "etcd has two members, so the failure of either one stops the metadata store",
        f"add a third member with `etcdctl member add`, as in {MOVE}",
    )
