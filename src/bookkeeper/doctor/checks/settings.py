"""Checks of the settings that bookies and their nodes were started with."""

from __future__ import annotations

from ..findings import NEEDS_ROLE, Finding, Severity
from ..snapshot import Snapshot
from ..thresholds import EXAMPLES
from ..wording import listed


def ignored_security(snapshot: Snapshot) -> Finding | None:
    """Name the machines of release 0.7.0 that will not start after their upgrade."""
    machines: dict[str, set[str]] = {}
    for bookie, health in snapshot.health.items():
        if health.ignored_security:
            machines.setdefault("; ".join(health.ignored_security), set()).add(snapshot.machine_of(bookie))
    if not machines:
        return None
    details = ". ".join(f"On {listed(names)}, {text}" for text, names in sorted(machines.items())[:EXAMPLES])
    return Finding(
        "security-settings-ignored",
        Severity.WARNING,
        f"security settings have no effect, so the cluster may be open to anyone. {details}",
        "give the clients the credentials and ACLs that these settings require (see docs/concepts/security.md). Then "
        "correct or remove the settings, because upgraded servers do not start with them",
    )


def not_permitted(snapshot: Snapshot) -> Finding | None:
    what = f"could not check the expiry of profiles: {snapshot.refusal}"
    return Finding("not-permitted", Severity.NOTE, what, NEEDS_ROLE) if snapshot.refusal else None
