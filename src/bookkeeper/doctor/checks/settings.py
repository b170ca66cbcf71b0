"""Checks of the settings that bookies and their nodes were started with."""

from __future__ import annotations

from ...types import is_loopback
from ..findings import NEEDS_ROLE, Finding, Severity
from ..snapshot import EXAMPLES, Snapshot
from ..wording import listed


def ignored_security(snapshot: Snapshot) -> Finding | None:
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
        "correct or remove the settings, and restart one machine at a time",
    )


def http_tokens(snapshot: Snapshot) -> Finding | None:
    exposed = {
        snapshot.machine_of(bookie)
        for bookie, info in snapshot.services.items()
        for api in info.endpoints
        if api.id == "httpserver" and tuple(api.auth) == ("bearer",)
        if not is_loopback(info.properties.get("httpServerHost", api.host))
    }
    if not (exposed and snapshot.members.is_run_by_nodes):
        return None
    return Finding(
        "http-tokens",
        Severity.WARNING,
        f"a token alone reads every ledger on {listed(exposed)}, and revoking a profile does not withdraw it",
        "remove httpServerReadOnlyTokenPath, httpServerAdminTokenPath, httpServerTlsClientAuthentication and "
        "httpServerHost from the nodes' settings, and restart one machine at a time. The console and Prometheus need "
        "only a profile (see docs/operate/console.md)",
    )


def not_permitted(snapshot: Snapshot) -> Finding | None:
    what = f"could not check the expiry of profiles: {snapshot.refusal}"
    return Finding("not-permitted", Severity.NOTE, what, NEEDS_ROLE) if snapshot.refusal else None
