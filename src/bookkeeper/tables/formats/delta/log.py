"""The parts of Delta's log that `deltalake` does not offer: commits by number, and commits with any actions.

A commit is the exclusive creation of a file. But on S3, Delta's Spark library only checks that the file is absent, and
can then overwrite the job's. So each of the job's commits names the one before it, which shows such a loss afterwards.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Any, NamedTuple

from ....spark.errors import JobError
from ...failures import CommitConflictError
from ...storage.files import Storage
from ..api import STATE_KEY, VERSION_KEY, Checkpoint
from .store import DeltaStore

Action = Mapping[str, Any]

LOG = "_delta_log"
PARENT_KEY = f"{VERSION_KEY}.parent"
"""The name under which a commit has the job's version that it builds on."""
RACE_SECONDS, RACE_COMMITS = 120, 32
"""How long another writer may take from finding a commit's number free to overwriting it. A request to S3 takes under a
second, and each of the job's commits makes about ten."""


class Entry(NamedTuple):
    """A commit in the log."""

    number: int
    actions: Sequence[Action]

    def of(self, kind: str) -> list[Action]:
        return [each[kind] for each in self.actions if kind in each]

    @property
    def info(self) -> Action:
        return next(iter(self.of("commitInfo")), {})

    @property
    def version(self) -> int:
        """The job's version, or 0 for another program's commit."""
        return next((each["version"] for each in self.of("txn") if each["appId"] == VERSION_KEY), 0)

    @property
    def changes_table(self) -> bool:
        return bool(self.of("metaData")) or any(each.get("dataChange") for each in self.of("add") + self.of("remove"))

    @property
    def is_restore(self) -> bool:
        return self.info.get("operation") == "RESTORE"


class Gap(NamedTuple):
    """A commit of the job whose parent the log lacks."""

    number: int
    parent: int
    owners_changes: bool
    """Whether another program has changed the table since."""


class DeltaLog:
    """The log of one table."""

    def __init__(self, storage: Storage, store: DeltaStore) -> None:
        self._storage, self._store = storage, store

    def text(self, number: int) -> bytes | None:
        with suppress(FileNotFoundError):
            return self._storage.read(commit_path(number))
        return None

    def read(self, number: int) -> Entry | None:
        return None if (text := self.text(number)) is None else parsed(number, text)

    def has(self, number: int) -> bool:
        return bool(self._storage.info(commit_path(number)).is_file)

    def write(self, number: int, actions: Sequence[Action]) -> bytes:
        """Create a commit, and return its text. Raises `CommitConflictError` if it exists."""
        text = "".join(f"{as_json(each)}\n" for each in actions).encode()
        if not self._store.create(commit_path(number), text):
            raise CommitConflictError(f"another writer has changed the table {self._store.name}")
        return text

    def sync(self, numbers: range) -> None:
        """Make commits durable, since neither library syncs local files."""
        for number in numbers:
            with suppress(FileNotFoundError):
                self._storage.sync(commit_path(number))

    def lineage(self, entry: Entry | None) -> Iterator[Entry]:
        """Yield a commit and the earlier ones that the log has, without those that RESTORE has undone."""
        while entry is not None:
            yield entry
            previous = entry.number - 1
            if entry.is_restore:
                target = str(entry.info.get("operationParameters", {}).get("version"))
                if not target.isdecimal() or int(target) >= entry.number:
                    return
                previous = int(target)
            entry = self.read(previous) if previous >= 0 else None

    def checkpoint(self, head: Entry, version: int) -> Checkpoint:
        """Find the job's last commit among the rows of `head`, whose snapshot has the transaction `version`."""
        restored, state, entry = False, None, head
        for entry in self.lineage(head):
            state = state or entry.info.get(STATE_KEY)
            if entry.version:
                if entry.version < version and not restored:
                    return Checkpoint(version)  # an overwritten commit lives on in one of Delta's checkpoints
                return Checkpoint(entry.version, state)
            restored |= entry.is_restore
        if not restored:
            return Checkpoint(version, state)
        if entry.number == 0:
            return Checkpoint(0, state)
        raise JobError(
            f"the table {self._store.name} was restored, but its log does not show the job's position then; "
            "restore it with VERSION AS OF to a version that the job wrote"
        )

    def first_gap(self, head: Entry, checked: int) -> Gap | None:
        """Return the earliest loss of a commit that was still at risk when the job's version was `checked`."""
        found: Gap | None = None
        child, changed, entry, repeated = found, False, head, 0
        for entry in self.lineage(head):
            if not entry.version:
                changed |= entry.changes_table and not entry.is_restore
                continue
            if child is not None and child.parent != entry.version:
                found = child
            repeated += entry.version <= checked
            if entry.version < checked - RACE_SECONDS * 1e6 or repeated > RACE_COMMITS or PARENT_KEY not in entry.info:
                return found
            child = Gap(entry.number, int(entry.info[PARENT_KEY]), changed)
        return child if child is not None and child.parent and entry.number == 0 else found

    def in_place_of(self, head: Entry | None, version: int) -> list[Entry]:
        """Return the owner's commits where the job's commit `version` should be, newest first, if the log lacks it."""
        found: list[Entry] = []
        for entry in takewhile(lambda each: not each.is_restore, self.lineage(head)):
            if entry.version:
                return found if entry.version < version else []
            found.append(entry)
        return []

    def last_state(self, last: int) -> str | None:
        """Return the newest state in the log, even if a RESTORE has undone it."""
        entries = filter(None, takewhile(lambda each: each is not None, map(self.read, range(last, -1, -1))))
        return next((str(each.info[STATE_KEY]) for each in entries if STATE_KEY in each.info), None)


def commit_path(number: int) -> str:
    return f"{LOG}/{number:020}.json"


def parsed(number: int, text: bytes) -> Entry:
    return Entry(number, [json.loads(line) for line in text.splitlines() if line.strip()])


def as_json(value: Action) -> str:
    """Return JSON without escaped surrogate pairs, some of which `deltalake` and DuckDB decode wrongly."""
    return json.dumps(value, ensure_ascii=False, default=str)
