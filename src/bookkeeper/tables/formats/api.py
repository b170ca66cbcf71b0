"""The interface of a table format: Parquet files with a schema and deleted rows, which change by atomic commits."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import pyarrow as pa
from pyroaring import BitMap64

from ...streams.rows.types import DataType
from ..columns import Path
from ..plan import PartitionBy
from ..storage.exchange import RowNumbers
from ..storage.files import Storage
from .binding import Binding
from .statistics import Statistics, StoredBounds

VERSION_KEY = "bookkeeper.to-table"
"""The name under which a table stores the job's version: Delta's application id, and Iceberg's property."""
STATE_KEY = "bookkeeper.to-table.state"
"""The name under which a commit has the job's state."""


@dataclass(frozen=True)
class DataFile:
    """A Parquet file with rows of the table."""

    path: str
    size: int = field(compare=False)
    partition: tuple[Any, ...] = field(default=(), compare=False)
    deletions: Callable[[Storage], BitMap64] | None = field(default=None, compare=False)
    """Reads the numbers of the rows that are marked as deleted."""
    constants: Mapping[str, Any] = field(default_factory=dict, compare=False)
    """The partition values, which other programs do not store in the file."""
    statistics: Statistics | None = field(default=None, compare=False)
    """Only a file that is about to be committed has these."""
    marked_share: float = field(default=0.0, compare=False)
    """The share of its rows that are known to be marked as deleted."""

    def deleted(self, storage: Storage) -> BitMap64:
        return BitMap64() if self.deletions is None else self.deletions(storage)


class FileLayout(NamedTuple):
    """How the data files of a commit are written."""

    schema: pa.Schema
    partitions: Sequence[tuple[Path, Callable[[pa.Array], pa.Array]]] = ()
    """For each partition value, its column and the function that computes it."""
    replaces_all: bool = False
    """Whether the present files do not fit the new columns or partitions."""
    same_rows: bool = True
    """Whether rows that are rewritten in this way have the same columns, types and values as before."""


Marking = Callable[[Sequence[tuple[DataFile, RowNumbers]]], list[Any]]
"""A task that adds to the deleted rows of files. It writes them durably, and returns what a commit needs for each."""


class Checkpoint(NamedTuple):
    """The job's last commit that a table's present rows include."""

    version: int = 0
    state: str | None = None
    """None if only the state's file has it."""
    columns_state: str | None = None
    """The state that describes the columns, if a rollback has not restored those."""
    last_state: str | None = None
    """The job's newest state, if a rollback has undone it together with the columns."""


@dataclass(frozen=True)
class Commit:
    """One atomic change of a table, with the columns and partitions of the last `prepare`."""

    version: int
    state: str
    added: Sequence[DataFile] = ()
    removed: Sequence[DataFile] = ()
    marked: Mapping[DataFile, Any] = field(default_factory=dict)
    """The result of `Marking` for each file that gets more deleted rows."""
    changes_data: bool = True
    """False if the added files have the same rows as the removed ones."""
    corrected: Sequence[DataFile] | None = None
    """In the commit that repairs what older releases wrote: the present files that get new statistics."""
    feed: Sequence[DataFile] = ()
    """The files that describe all changed rows for a change feed."""
    erases: bool = False
    """Whether this is the commit for which `TableFormat.describes_removed_rows` has asked."""


class TableFormat(ABC):
    """A table, as of the last `load`. Only metadata is read and written here."""

    name: str
    binding: Binding
    storage: Storage
    row: DataType
    schema: pa.Schema
    """The columns with their field ids, if the format has those."""
    version: int
    """The version of the job's last commit, even if that was rolled back, or 0."""
    retention: float
    """The seconds for which a replaced version stays readable."""
    deletes_files = True
    """Whether the owner allows that versions expire and files are deleted."""
    marks_rows = True
    """Whether `Commit.marked` is allowed."""
    has_feed = False
    """Whether a commit that updates or deletes rows needs `Commit.feed`."""
    usual_retention: float
    """The format's own default for `retention`."""

    @abstractmethod
    def exists(self) -> bool: ...

    @abstractmethod
    def load(self, initial: DataType) -> None:
        """Read the table's current state. It is created with the columns `initial` if the job has never seen it.

        Raises `OptionError` if it uses features that the job cannot preserve, and the errors of `confirm`.
        """

    @abstractmethod
    def confirm(self) -> None:
        """Check that the folder still holds the table as it was loaded, apart from later commits.

        Raises `JobError` if the table is gone or replaced, and otherwise `CommitConflictError`.
        """

    def check_commits(self, *, replays: bool) -> int | None:  # noqa: ARG002
        """Check that the job's recent commits still exist. If one is lost, and the job `replays` its source after a
        rollback, roll the table back. Raises `CommitConflictError` after that, and otherwise `JobError`.

        Returns the number of an owner's commit that was lost instead, if that would have changed the table.
        """
        return None

    def close(self) -> None:  # noqa: B027
        """Close any connections."""

    def other_tables(self) -> list[str]:
        """Return a metadata file of each other table that may have files in this one's folder."""
        return []

    @abstractmethod
    def checkpoint(self) -> Checkpoint:
        """Find the job's state. Raises `JobError` if a rollback has made it unknown."""

    @abstractmethod
    def files(self) -> list[DataFile]: ...

    def file_count(self) -> int:
        return len(self.files())

    def unproven_bounds(self) -> dict[DataFile, StoredBounds]:
        """Return the bounds of the job's files, if older releases could store wrong ones in this format."""
        return {}

    def moved_columns(self) -> dict[Path, str | None]:
        """Return the value of `Naming.moved`."""
        return {}

    def never_empty(self, partitions: Sequence[PartitionBy] | None) -> list[str]:  # noqa: ARG002
        """Return the columns that cannot hold empty text, with these partitions or the present ones."""
        return []

    @abstractmethod
    def set_retention(self, seconds: float, *, replace: bool) -> None:
        """Store the retention in the properties, by the next commit. Without `replace`, a value of the owner stays."""

    def allow_marks(self) -> None:  # noqa: B027
        """Enable the features that `Commit.marked` needs, by the next commit."""

    @abstractmethod
    def marking(self, version: int, files: Iterable[DataFile]) -> Marking:
        """Return the task that marks rows of these files for the commit `version`."""

    @abstractmethod
    def prepare(
        self, row: DataType, partitions: Sequence[PartitionBy] | None, renamed: Mapping[str, str]
    ) -> FileLayout:
        """Set the columns of the next commit, and any new partitions. `renamed` has new names of top-level columns.

        Raises `OptionError` if the owner's settings do not allow them.
        """

    @abstractmethod
    def commit(self, commit: Commit) -> None:
        """Change the table durably. Raises `CommitConflictError` if it has changed since it was loaded."""

    @abstractmethod
    def expiring(self, *, streamed: bool) -> AbstractContextManager[set[str]]:
        """Expire old versions, and yield the files that may have become unused since the last block that succeeded.

        If the table may be `streamed`, this keeps what a stream needs that has caught up.
        """

    @abstractmethod
    def unused(self, paths: set[str]) -> set[str]:
        """Return those of the files that certainly belong to no retained version."""

    def expire_log(self) -> None:  # noqa: B027
        """Delete the expired metadata that `expiring` leaves."""

    @abstractmethod
    def describes_removed_rows(self) -> bool:
        """Return whether the metadata may keep values of removed files until a commit `erases` them."""

    @abstractmethod
    def holders(self, seconds: float) -> list[str]:
        """Describe what keeps replaced data for longer than this, apart from `retention`. Call it after `expiring`."""
