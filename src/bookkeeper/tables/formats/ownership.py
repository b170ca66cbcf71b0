"""Decides which of the files in a table's folder are provably that table's.

Usually the folder is the table's own, and so is every file that has one of the job's names. But a catalog can give a
new table the folder of one that was renamed or dropped, and earlier releases accepted that. While the metadata of
another table is there, a name proves nothing. The job then records each version that it writes under the table's
identity, and keeps its key indexes there too.
"""

from __future__ import annotations

from collections.abc import Iterable

from ...spark.errors import OptionError
from ..storage.files import Storage
from ..storage.layout import CLAIMS, DATA, INDEXES, STAGING, version_of
from .api import TableFormat


def has_committed_files(storage: Storage) -> bool:
    """Return whether a folder has data files of the job, apart from those of attempts that are still unfinished."""
    versions = set(map(version_of, storage.listing(DATA)))
    return bool(versions and versions.difference([0], map(version_of, storage.listing(STAGING))))


def check_unused_folder(storage: Storage, name: str) -> None:
    """Raise `OptionError` if a table that the job has never written would share its folder with another's rows."""
    if has_committed_files(storage):
        place = "the folder" if name == storage.location else f"the folder {storage.location} of the new table"
        raise OptionError(f"{place} {name} has the files of another table; delete them, or choose another name")


class Ownership:
    """The files of a loaded table."""

    def __init__(self, table: TableFormat) -> None:
        self._table, self._versions = table, set[int]()
        self.others: list[str] = []
        """A metadata file of each other table in the folder, as of the last `refresh`."""

    @property
    def _folder(self) -> str:
        return f"{CLAIMS}/{self._table.binding.identity}"

    @property
    def indexes(self) -> str:
        """The folder of the key indexes."""
        return f"{self._folder}/keys" if self.others else INDEXES

    def refresh(self, known: Iterable[int]) -> None:
        """Check whether the folder is shared. The table itself shows that the versions `known` are its own."""
        self.others = self._table.other_tables()
        claims = self._table.storage.listing(self._folder) if self.others else {}
        self._versions = set(map(version_of, claims))
        for version in set(known) - self._versions - {0}:
            self.claim(version)

    def claim(self, version: int) -> None:
        """Record a version before any of its files is written."""
        if self.others:
            self._table.storage.write(f"{self._folder}/{version}.json", b"")
            self._versions.add(version)

    def owns(self, path: str) -> bool:
        """Return whether the job has written a file for this table."""
        return (version := version_of(path)) > 0 and (not self.others or version in self._versions)

    def stale_claims(self, remaining: Iterable[str]) -> list[str]:
        """Return the records that prove nothing about the `remaining` files, nor about an attempt in flight."""
        if not self.others:
            return list(self._table.storage.listing(CLAIMS, recursive=True))
        unused = self._versions.difference(map(version_of, remaining))
        return [f"{self._folder}/{version}.json" for version in unused if version < self._table.version]
