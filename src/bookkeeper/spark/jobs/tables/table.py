"""A table together with the job's state, which change in one atomic step.

The state is a JSON file that is named after a version and written first. The table's commit then records that version.
So the table always names the state, and thus the position in the source, that matches its rows. Versions only grow,
and every file's name has the version for which it was written. An unused file of a version up to the committed one can
never be committed, even by a second job, and is safe to delete.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Protocol, TypeVar

from pyarrow import fs

from ....record_format import RecordFormat
from ....streams.internal import DataType
from ...errors import JobError, OptionError
from ...files import make_directory, make_durable, open_files
from .columns import is_widened
from .formats import Commit, TableFormat
from .layout import TableFile, packed, small_file_groups, version_of
from .tasks import DATA, ROWS, STAGING, TOMBSTONES, Piece, Rewrite, Writing

T = TypeVar("T")
R = TypeVar("R")

STATES = "_bookkeeper/state"


class RunTasks(Protocol):
    """Runs `work` on each unit in a task of its own, and returns the results in order."""

    def __call__(self, units: Sequence[T], work: Callable[[T], R]) -> list[R]: ...


@dataclass(frozen=True)
class State:
    """What the job must remember with a version of a table."""

    job: Mapping[str, Any]
    """The arguments that must not change between runs."""
    subscriber: str = ""
    offset: Mapping[str, Any] | None = None
    """The position after the table's rows, in the JSON of a streaming query's offset."""
    large: Sequence[str] = ()
    """The value of `Columns.large`."""
    tombstones: Sequence[TableFile] = ()
    """The files that remember recently deleted keys, so that an older record cannot bring one back."""
    removed: Sequence[str] = ()
    """The files that this version has replaced. Readers of the previous one may still need them."""
    dead_letters: Sequence[TableFile] = ()
    """The staged dead letters of this version's batch, unless it is known that their table has them."""
    delivered: Sequence[str] = ()
    """In a dead-letter table: the staged files that were appended last."""


STATE = RecordFormat(State, "state of the table", error=JobError)


class Table:
    """A table that the job writes.

    - `initial`: the columns of a new table. An existing one must have those in `required`.
    - `history`: the seconds for which replaced files are kept.
    """

    def __init__(
        self, format: TableFormat, initial: DataType, required: DataType, job: Mapping[str, Any], history: float
    ) -> None:
        self.format = format
        self._initial, self._required, self._job, self._history = initial, required, job, history
        self.state = State(job)

    def load(self) -> None:
        """Read the table and its state, creating them if necessary. Raises `OptionError` for another job's table."""
        table = self.format
        table.load(self._initial)
        self._files, self._root = open_files(table.location)
        if table.version is None:
            if table.files or not set(self._required.fields) <= set(table.row.fields):
                raise OptionError(f"the table {table.location} was not written by this job; use a new one")
            for folder in DATA, STAGING, TOMBSTONES, STATES:
                make_directory(self._files, f"{self._root}/{folder}")
            return
        try:
            self.state = self._read_state(table.version)
        except FileNotFoundError:
            raise JobError(f"the table {table.location} lacks {STATES}; restore that, or use a new table") from None
        if not (table.files or self.state.offset):  # only failed attempts so far
            self.state = replace(self.state, job=self._job)
        for name, value in self._job.items():
            if (stored := self.state.job.get(name)) != value:
                raise OptionError(f"the table {table.location} has {name}={stored}, not {value}; use a new table")

    def _read_state(self, version: int) -> State:
        path = f"{self._root}/{STATES}/{version}.json"
        with self._files.open_input_stream(path) as source:
            return STATE.decode(source.read(), path)

    def next_version(self) -> int:
        """Return the version for an attempt to commit: the time in microseconds, so that attempts differ."""
        return max((self.format.version or 0) + 1, time.time_ns() // 1000)

    def commit(
        self, version: int, row: DataType, state: State, written: Sequence[TableFile], replaced: Sequence[TableFile],
        *, changes_data: bool = True,
    ) -> None:  # fmt: skip
        """Replace files and the state atomically, and load the result. Raises `CommitConflictError`."""
        added, removed = ([file for file in some if not _has_tombstones(file)] for some in (written, replaced))
        tombstones = sorted({*self.state.tombstones, *filter(_has_tombstones, written)} - set(replaced))
        state = replace(state, tombstones=tombstones, removed=[file.path for file in removed])
        path = f"{self._root}/{STATES}/{version}.json"
        with self._files.open_output_stream(path) as sink:
            sink.write(STATE.encode(state))
        make_durable(self._files, path)
        self.format.commit(Commit(version, row, added, removed, changes_data))
        self.load()

    def append(
        self, run: RunTasks, version: int, row: DataType, state: State, location: str, staged: Sequence[TableFile]
    ) -> None:
        """Commit the rows of files that are staged at `location`."""
        replaced = self.format.files if is_widened(self.format.row, row) else []
        units = [Rewrite(group) for group in packed(replaced)]
        units += [Rewrite((), [Piece(location, file.path) for file in group]) for group in packed(staged)]
        self.commit(version, row, state, self.write(run, version, row, units), replaced)

    def write(
        self, run: RunTasks, version: int, row: DataType, units: Sequence[Rewrite], horizon: int = -1
    ) -> list[TableFile]:
        """Write the files for a commit."""
        work = Writing(self.format.location, version, self.format.file_schema(row), horizon)
        return [file for files in run(units, work) for file in files]

    def merge_small_files(self, run: RunTasks) -> None:
        """Bound the number of small files. The commit is marked so that streaming readers of the table skip it."""
        if groups := small_file_groups(self.format.files):
            version, row = self.next_version(), self.format.row
            written = self.write(run, version, row, [Rewrite(group) for group in groups])
            replaced = [file for group in groups for file in group]
            self.commit(version, row, self.state, written, replaced, changes_data=False)

    def discard_attempts(self) -> None:
        """Delete the files of failed attempts, so that repeated failures do not fill the storage.

        They could belong to a second job. That only retries if its staged rows vanish, but it could commit the other
        files. So an empty commit first makes that impossible.
        """
        self._delete([file.path for file in self._list(STAGING) if file.extension == ROWS])
        versions = [version_of(file.path) or 0 for folder in (STAGING, DATA) for file in self._list(folder)]
        if (newest := max(versions, default=0)) > (self.format.version or 0):
            self.commit(max(newest + 1, self.next_version()), self.format.row, self.state, [], [], changes_data=False)
            self.drop_staged()
            self.clean()

    def drop_staged(self) -> None:
        """Delete the temporary files of past batches."""
        self._delete_unused(STAGING, {file.path for file in self.state.dead_letters})
        self._delete_unused(TOMBSTONES, {file.path for file in self.state.tombstones})

    def clean(self) -> None:
        """Delete unused data files, except those that were replaced within the history."""
        used, expired = self.format.clean() | {file.path for file in self.format.files}, []
        for file in self._list(STATES):
            if not (name := file.base_name.removesuffix(".json")).isdecimal():
                continue
            if file.mtime_ns / 1e9 > time.time() - self._history:
                with suppress(FileNotFoundError, JobError):  # a crash has left it incomplete, and so uncommitted
                    used.update(self._read_state(int(name)).removed)
            elif int(name) < (self.format.version or 0):
                expired.append(file.path)
        self._delete_unused(DATA, used)
        self._delete(expired)

    def _list(self, folder: str) -> list[fs.FileInfo]:
        return list(self._files.get_file_info(fs.FileSelector(f"{self._root}/{folder}", allow_not_found=True)))

    def _delete_unused(self, folder: str, used: set[str]) -> None:
        committed = self.format.version or 0
        ours = [file for file in self._list(folder) if 0 < (version_of(file.base_name) or 0) <= committed]
        self._delete([file.path for file in ours if f"{folder}/{file.base_name}" not in used])

    def _delete(self, paths: Sequence[str]) -> None:
        for path in paths:
            with suppress(FileNotFoundError):
                self._files.delete_file(path)


def _has_tombstones(file: TableFile) -> bool:
    return file.path.startswith(TOMBSTONES)
