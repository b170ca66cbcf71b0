"""A machine's copy of the lists of ACLs and users, which is newer than its backups (spec metadata §12.13). No I/O."""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Iterable
from dataclasses import dataclass, field

from ..record_format import RecordFormat, Style
from ..topics.parts import Parts
from .baseline import block_of


@dataclass(frozen=True, slots=True)
class CopiedList:
    """One list in its stored form, with bytes in Base64."""

    namespace: str
    next_id: int
    """The ledger id counter before the list was read. Its block tells which write ids `write_id` compares with."""
    write_id: int
    data: str
    parts: dict[str, str]

    @classmethod
    def of(cls, *, namespace: str, next_id: int, write_id: int, data: bytes, parts: Parts) -> CopiedList:
        encoded = {name: b64encode(part).decode() for name, part in parts.items()}
        return cls(namespace, next_id, write_id, b64encode(data).decode(), encoded)

    @property
    def order(self) -> tuple[int, int]:
        return block_of(self.next_id), self.write_id

    def stored(self) -> tuple[bytes, Parts]:
        """Return the data of the list's record, and of its parts."""
        return b64decode(self.data), {name: b64decode(part) for name, part in self.parts.items()}


@dataclass(frozen=True, slots=True)
class AccessCopy:
    lists: dict[str, CopiedList] = field(default_factory=dict)
    """By path."""

    @property
    def namespaces(self) -> set[str]:
        return {each.namespace for each in self.lists.values()}


ACCESS_COPY_FORMAT = RecordFormat(
    AccessCopy,
    "copy of the ACLs and users",
    Style.CHECKSUMMED,
    remedy="use another machine's backups, or delete it and check the ACLs and users after the restore",
)


def newest_lists(copies: Iterable[AccessCopy]) -> AccessCopy:
    """Combine the copies of several machines."""
    lists = [item for each in copies for item in each.lists.items()]
    return AccessCopy(dict(sorted(lists, key=lambda item: item[1].order)))
