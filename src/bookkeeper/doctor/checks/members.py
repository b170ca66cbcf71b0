"""Checks of etcd's members. Operators wait for `doctor` before they restart the next machine, which may run one."""

from __future__ import annotations

from ..findings import Finding, Severity
from ..snapshot import Snapshot

MOVE = "'Move a member' in docs/deployments/etcd.md"
FOR_NODES = (
    "stop no other machine until this is resolved. Start the node that `bookkeeper cluster status` shows as down, or "
    "read its log. If its machine is gone, add another with `bookkeeper cluster invite`, and `cluster retire` it"
)


def etcd_member_down(snapshot: Snapshot) -> Finding | None:
    members = snapshot.members
    problems = [*members.failures.values(), *(f"{url} was added, but has never started" for url in members.unstarted)]
    if not problems:
        return None
    return Finding(
        "etcd-member-down",
        Severity.WARNING,
        f"not all etcd members serve requests: {', and '.join(problems)}",
        FOR_NODES
        if members.is_run_by_nodes
        else "stop no other machine until this is resolved. If the member has moved, change its address in the URI; "
        "otherwise start it. A new member needs an empty data directory and `--initial-cluster-state existing`. If its "
        f"data is lost or its machine is gone, follow {MOVE}",
    )


def etcd_cannot_run(snapshot: Snapshot) -> Finding | None:
    if not (unfit := snapshot.members.unfit):
        return None
    return Finding(
        "etcd-cannot-run",
        Severity.WARNING,
        "; ".join(f"{host} cannot be a voter of etcd ({reason})" for host, reason in sorted(unfit.items())),
        "correct that before you upgrade or stop another machine. The node's bookies keep serving, and it notices a "
        "suitable etcd without a restart (see docs/upgrade/operating-system.md)",
    )


def gateway_down(snapshot: Snapshot) -> Finding | None:
    if not (failing := snapshot.gateways):
        return None
    return Finding(
        "gateway-down",
        Severity.WARNING,
        "; ".join(f"native profiles cannot use the gateway at {at} ({reason})" for at, reason in failing.items()),
        "open that port in the firewall, or stop the other program that listens on it. The node takes the port as soon "
        "as it is free, and its bookies and broker keep serving meanwhile",
    )


def etcd_one_member(snapshot: Snapshot) -> Finding | None:
    if not (snapshot.members.is_run_by_nodes and snapshot.members.voters == 1):
        return None
    return Finding(
        "etcd-one-member",
        Severity.WARNING,
        "etcd has one voter, so the failure of its machine stops the cluster",
        "start the nodes of three machines, and wait a minute. If this finding stays, read their logs, and "
        "check that the machines reach each other on both of etcd's ports",
    )


def etcd_two_members(snapshot: Snapshot) -> Finding | None:
    if snapshot.members.voters != 2:
        return None
    return Finding(
        "etcd-two-members",
        Severity.WARNING,
        "etcd has two members, so the failure of either one stops the metadata store",
        FOR_NODES
        if snapshot.members.is_run_by_nodes
        else f"add a third member with `etcdctl member add`, as in {MOVE}",
    )
