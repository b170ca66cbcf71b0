"""Checks of etcd's TLS, of a replacement of the cluster's CA, and of its profiles."""

from __future__ import annotations

from ..findings import Finding, Severity
from ..snapshot import Snapshot
from ..wording import duration
from .bookies import CERTIFICATE_WARNING_SECONDS


def etcd_plaintext_peers(snapshot: Snapshot) -> Finding | None:
    if not (urls := snapshot.members.plaintext_peers):
        return None
    return Finding(
        "etcd-plaintext-peers",
        Severity.WARNING,
        f"etcd's clients use TLS, but its peer ports do not, and expose the metadata: {', '.join(urls)}",
        "restart each member with the `--peer-*` flags of deploy/bookkeeper-etcd.service. Then, one member at a "
        "time, run `etcdctl member update ID --peer-urls=https://HOST:2380`, and restart it with https peer URLs",
    )


def etcd_certificate_expiry(snapshot: Snapshot) -> Finding | None:
    left = {host: (expiry - snapshot.now_ms) / 1000 for host, expiry in sorted(snapshot.members.expiries.items())}
    soon = [
        f"the certificate of etcd at {host} expires in {duration(max(seconds, 0))}"
        for host, seconds in left.items()
        if seconds < CERTIFICATE_WARNING_SECONDS
    ]
    if not soon:
        return None
    return Finding(
        "etcd-certificate-expiry",
        Severity.WARNING,
        "; ".join(soon),
        "replace the files of `--cert-file` and `--key-file`, and check those for peers. Only a new CA needs a restart",
    )


def ca_replacement(snapshot: Snapshot) -> Finding | None:
    hosts = {bookie.rpartition(":")[0] for bookie in snapshot.cookies}  # retired machines leave their reports behind
    if not (both := sorted(host for host, each in snapshot.cas.items() if host in hosts and not each.exclusive)):
        return None
    return Finding(
        "ca-replacement",
        Severity.NOTE,
        f"a replacement of the CA has begun on {', '.join(both)}, but old join files and profiles still work",
        "complete the steps of docs/operate/replace-ca.md",
    )


def profile_expiry(snapshot: Snapshot) -> Finding | None:
    profiles, cas = snapshot.profiles, {each.ca for each in snapshot.cas.values()}
    left = {
        name: seconds
        for name, each in profiles.newest().items()
        if each.expires_ms and each.ca in cas and not profiles.is_revoked(each)
        if (seconds := (each.expires_ms - snapshot.now_ms) / 1000) < CERTIFICATE_WARNING_SECONDS
    }
    if not left:
        return None
    return Finding(
        "profile-expiry",
        Severity.WARNING,
        "; ".join(
            f"the profile {name} {f'expires in {duration(seconds)}' if seconds > 0 else 'has expired'}"
            for name, seconds in left.items()
        ),
        "renew each with `bookkeeper profile create NAME --replace`, and give its client the new file. If it is no "
        "longer needed, run `bookkeeper profile revoke NAME`",
    )
