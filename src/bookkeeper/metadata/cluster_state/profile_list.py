"""The list of a cluster's revocable profiles (spec cluster §11).

    <cluster directory>/profiles              a JSON object with `"v": 1` and the fields of `ProfileList`
    <cluster directory>/profiles/<machine>    the digest of the list that the machine has stored and applies

A list changes only by merging another into it, and no merge undoes a revocation. So the copies in the store, in backups
and on the machines can be merged in any order. All functions raise `MetadataError`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from ...errors import RecordChanged, ServiceUnavailable
from ...record_format import RecordFormat, Style
from ..tree import Node, RecordTree

ATTEMPTS = 20


@dataclass(frozen=True, order=True)
class Issued:
    """One certificate of a profile."""

    name: str
    issued_ms: int
    role: str
    ca: str
    expires_ms: int = 0
    """0 if it lasts as long as its CA."""


@dataclass(frozen=True)
class ProfileList:
    """The certificates serve only for listing. A revocation also covers those that are missing here."""

    certificates: tuple[Issued, ...] = ()
    revoked: dict[str, int] = field(default_factory=dict)
    """For each name, the latest `issued_ms` that is revoked."""

    def __bool__(self) -> bool:
        return bool(self.certificates or self.revoked)

    def is_revoked(self, certificate: Issued) -> bool:
        return certificate.issued_ms <= self.revoked.get(certificate.name, -1)

    def newest(self) -> dict[str, Issued]:
        return {each.name: each for each in sorted(self.certificates)}

    def next_time(self, name: str, now_ms: int) -> int:
        """Return a time after all of a name's certificates and revocations, even if the clock is behind."""
        issued = (each.issued_ms + 1 for each in self.certificates if each.name == name)
        return max(now_ms, self.revoked.get(name, 0) + 1, *issued)

    def merged(self, other: ProfileList) -> ProfileList:
        """Return the union, without the certificates that are both replaced and no longer valid."""
        revoked = dict(sorted([*self.revoked.items(), *other.revoked.items()]))
        union = ProfileList(tuple(sorted({*self.certificates, *other.certificates})), revoked)
        newest = union.newest()

        def is_kept(each: Issued) -> bool:
            last = newest[each.name]
            return each == last or not (union.is_revoked(each) or 0 < each.expires_ms <= last.issued_ms)

        return ProfileList(tuple(filter(is_kept, union.certificates)), revoked)

    def digest(self) -> bytes:
        return hashlib.sha256(FORMAT.encode(self)).hexdigest().encode()


FORMAT = RecordFormat(ProfileList, "list of profiles", Style.CHECKSUMMED, closed=True)


class StoredProfiles:
    """The store's copy of the list, in the cluster with this directory."""

    def __init__(self, tree: RecordTree, directory: str) -> None:
        self._tree = tree
        self.path = f"{directory}/profiles"

    async def read(self) -> ProfileList:
        return self._decode(await self._tree.get(self.path, fresh=True))

    def _decode(self, node: Node | None) -> ProfileList:
        """A damaged record counts as lost, so that the machines write their copies back."""
        if node is None or not node.data:
            return ProfileList()
        if FORMAT.is_newer(node.data):
            return FORMAT.decode(node.data, self.path)
        return FORMAT.decode_or_none(node.data, warn_about=self.path) or ProfileList()

    async def merge(self, other: ProfileList) -> ProfileList:
        """Merge a list into the stored one, and return the result."""
        for _ in range(ATTEMPTS):
            stored = self._decode(node := await self._tree.get(self.path, fresh=True))
            if (merged := stored.merged(other)) == stored:
                return stored
            if node is None:
                await self._tree.make(self.path)
                continue
            with suppress(RecordChanged):
                await self._tree.write(self.path, FORMAT.encode(merged), node.version)
                return merged
        raise ServiceUnavailable("others keep changing the list of profiles")

    async def confirm(self, machine: str, applied: ProfileList) -> None:
        if await self.unconfirmed([machine], applied):
            await self._tree.make(path := f"{self.path}/{machine}")
            await self._tree.write(path, applied.digest())

    async def unconfirmed(self, machines: Sequence[str], wanted: ProfileList) -> list[str]:
        """Return the machines that have not confirmed this list."""
        nodes, digest = await self._tree.get_fresh([f"{self.path}/{each}" for each in machines]), wanted.digest()
        return [each for each, node in zip(machines, nodes, strict=True) if node is None or node.data != digest]
