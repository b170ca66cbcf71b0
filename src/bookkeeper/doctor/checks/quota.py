"""Checks of etcd's quota and alarms. One full member makes all of them refuse writes."""

from __future__ import annotations

from ...metadata.space import FILLING, Space
from ..findings import Finding, Severity
from ..snapshot import Snapshot
from ..thresholds import EXAMPLES


def etcd_space(snapshot: Snapshot) -> Finding | None:
    if not snapshot.space:
        return None
    fullest = max(snapshot.space, key=lambda each: each.share)
    if any("NOSPACE" in each.alarms for each in snapshot.space):
        what = f"etcd has the alarm NOSPACE, and refuses all changes: {_describe(snapshot, fullest)}"
        return Finding("etcd-full", Severity.DANGER, what, _remedy(snapshot, fullest))
    if fullest.share >= FILLING:
        what = f"etcd will refuse all changes at its quota: {_describe(snapshot, fullest)}"
        return Finding("etcd-filling", Severity.WARNING, what, _remedy(snapshot, fullest))
    return None


def etcd_alarm(snapshot: Snapshot) -> Finding | None:
    if not (alarms := sorted({alarm for each in snapshot.space for alarm in each.alarms} - {"NOSPACE"})):
        return None
    return Finding(
        "etcd-alarm",
        Severity.DANGER,
        f"etcd has the alarm {', '.join(alarms)}",
        "`etcdctl alarm list` names the member. Replace it as in 'Move a member' in docs/deployments/etcd.md, and "
        "then run `etcdctl alarm disarm`",
    )


def _size(size: int) -> str:
    return f"{size / (1 << 20):,.1f} MiB" if size >= 100 << 10 else f"{size / 1024:.1f} KiB"


def _describe(snapshot: Snapshot, member: Space) -> str:
    assumed = "" if member.quota_known else " (etcd's default, because its /metrics cannot be read)"
    text = (
        f"the database of {member.url} has {_size(member.size)}, {member.share:.0%} of {_size(member.quota)}{assumed}. "
        f"Current and old versions use {_size(member.in_use)}"
    )
    if users := snapshot.usage.users:
        largest = ", ".join(f"{name} ({_size(size)})" for name, size in users[:EXAMPLES])
        bound = "about" if snapshot.usage.complete else "at least"
        text += f". Current ones have {bound} {_size(sum(size for _, size in users))}, and the largest are {largest}"
    return text


def _remedy(snapshot: Snapshot, member: Space) -> str:
    if snapshot.members.is_run_by_nodes:
        return (
            f"the nodes defragment etcd and clear its alarm. If a database stays above {FILLING:.0%}, restart each "
            f"node in turn with `--etcd-quota {2 * max(member.quota, member.size)}`, or see 'Space' in "
            "docs/deployments/etcd.md"
        )
    etcdctl = f"etcdctl --endpoints {','.join(each.url for each in snapshot.space)} --command-timeout 10m"
    return (
        f"drop old versions with `{etcdctl} compact --physical {member.revision}`, which fails harmlessly if there are "
        f"none, and shrink the files with `{etcdctl} defrag --cluster`. If a database stays above {FILLING:.0%}, "
        f"restart each member in turn with `--quota-backend-bytes={2 * max(member.quota, member.size)}`. Finally run "
        f"`{etcdctl} alarm disarm`. To keep it small, see 'Space' in docs/deployments/etcd.md"
    )
