"""The interface of a table format: a list of Parquet files with a schema, which changes by atomic commits."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass

import pyarrow as pa

from ....errors import BookKeeperError
from ....streams.internal import DataType
from .layout import TableFile

VERSION_KEY = "bookkeeper.to-table"
"""The name under which a table stores the job's version: Delta's application id, and Iceberg's property."""


class CommitConflictError(BookKeeperError):
    """Another writer has changed the table since it was loaded. A retry may succeed."""


@dataclass(frozen=True)
class Commit:
    """One atomic change of a table."""

    version: int
    row: DataType
    """The table's columns afterwards. If one has changed its type, all files are replaced."""
    added: Sequence[TableFile]
    removed: Sequence[TableFile]
    changes_data: bool = True
    """False if the added files have the same rows as the removed ones."""


class TableFormat(ABC):
    """A table, as of the last `load`. Only metadata is read and written here."""

    location: str
    """The table's folder."""
    row: DataType
    files: list[TableFile]
    version: int | None
    """The version of the job's last commit, if it has made one."""

    @abstractmethod
    def load(self, initial: DataType) -> None:
        """Read the table's current state. A missing table is created with the columns `initial`.

        Raises `OptionError` if it uses features that the job cannot preserve.
        """

    @abstractmethod
    def file_schema(self, row: DataType) -> pa.Schema:
        """Return the schema for the data files of the next commit, which has these columns."""

    @abstractmethod
    def commit(self, commit: Commit) -> None:
        """Change the table durably. Raises `CommitConflictError` if it has changed since it was loaded."""

    def clean(self) -> set[str]:
        """Delete expired metadata. Returns the paths of the data files that the user has pinned, as by a tag."""
        return set()
