"""Identifies the holder of a revocable profile, and decides whether a server admits it (spec cluster §11).

Such profiles have an issuer of their own. Only servers that use `Admission` trust it, so etcd and earlier releases
refuse them. A node gives its servers two files in `certsDir`:

    profile-issuers.crt    the issuer that belongs to each trusted CA
    revoked.json           the revocations; missing until the node has caught up with the cluster
"""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import StrEnum
from pathlib import Path
from typing import Any, NamedTuple

from ..record_format import RecordFormat
from ..runtime import Runtime

ISSUERS_FILE, REVOKED_FILE = "profile-issuers.crt", "revoked.json"

ISSUER_PREFIX = "BookKeeper profiles "
"""Starts an issuer's common name, which ends with its CA's fingerprint."""

REFUSAL_PREFIX = "the profile "
"""Starts each reason for a refusal that every server would repeat."""

NOT_READY = "this machine has not yet read which profiles are revoked"

RELOAD_SECONDS = 0.5


class Role(StrEnum):
    """The rights of a native profile."""

    FULL = "full"
    WRITE = "write"
    READ = "read"
    METRICS = "metrics"


ACCESS: Mapping[str, str] = {
    Role.FULL: "full access",
    Role.WRITE: "access to read and change all data",
    Role.READ: "read-only access to all data",
    Role.METRICS: "access to metrics only",
}


def utc_text(time_ms: int) -> str:
    return f"{datetime.fromtimestamp(time_ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"


class Holder(NamedTuple):
    """The contents of a revocable profile's certificate."""

    name: str
    role: str
    """A role of a later release allows nothing."""
    issued_ms: int
    expires_ms: int
    ca: str

    def expiry(self, now_ms: int) -> str | None:
        """Return the reason for a refusal, if the profile has expired."""
        if now_ms < self.expires_ms:
            return None
        remedy = f"renew it with `bookkeeper profile create {self.name} --replace`"
        return f"{REFUSAL_PREFIX}{self.name} expired at {utc_text(self.expires_ms)}: {remedy}"

    def cannot(self, action: str) -> str:
        return f"{REFUSAL_PREFIX}{self.name} has the role {self.role}, so it cannot {action}"


def holder_of(certificate: Mapping[str, Any] | None) -> Holder | None:
    """Return the holder of a verified `peercert`, or None unless it belongs to a revocable profile."""
    if not certificate:
        return None
    issuer, subject = (dict(each[0] for each in certificate.get(key, ())) for key in ("issuer", "subject"))
    if not (name := issuer.get("commonName", "")).startswith(ISSUER_PREFIX):
        return None
    return Holder(
        subject["commonName"].removeprefix("client "),
        subject["title"],
        int(subject["serialNumber"]),
        int(ssl.cert_time_to_seconds(certificate["notAfter"])) * 1000,
        name.removeprefix(ISSUER_PREFIX),
    )


def issuers_path(certificates: str | None) -> str | None:
    return str(Path(certificates, ISSUERS_FILE)) if certificates else None


@dataclass(frozen=True)
class Revoked:
    names: dict[str, int]
    """For each name, the latest `issued_ms` that is revoked."""


REVOKED = RecordFormat(Revoked, "revocations", closed=True)


class Admission:
    """Checks holders against the revocations in a certificate directory, and against the clock."""

    def __init__(self, runtime: Runtime, certificates: str | None) -> None:
        self._runtime = runtime
        self._path = str(Path(certificates, REVOKED_FILE)) if certificates else None
        self._data = b""
        self._revoked: Revoked | None = None
        self._read_at = 0.0

    def refusal(self, holder: Holder) -> str | None:
        """Return why a holder is shut out now, or None. A client should try again only after `NOT_READY`."""
        if self._path and (self._revoked is None or self._runtime.now() - self._read_at >= RELOAD_SECONDS):
            self._reload(self._path)
        if self._revoked is None:
            return NOT_READY
        if holder.issued_ms <= self._revoked.names.get(holder.name, -1):
            return f"{REFUSAL_PREFIX}{holder.name} was revoked: ask the cluster's operator for a new one"
        return holder.expiry(self._runtime.wall_ms())

    def _reload(self, path: str) -> None:
        self._read_at = self._runtime.now()
        try:
            with self._runtime.files.open(path) as file:
                data = file.pread(file.size(), 0)
        except OSError:
            data = b""
        if data != self._data:
            self._data, self._revoked = data, REVOKED.decode_or_none(data)
