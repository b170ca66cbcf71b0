"""SQLite as a `KeyValueStore`, for local clusters on a Python that has no RocksDB binding (spec bookie-storage §6.6).

Every write is synced, through a rollback journal. So one file holds all that was written, and no lost log can hide
changes. SQLite notices a truncated file and a broken tree, but its pages have no checksums.
"""

from __future__ import annotations

import errno
import fcntl
import sqlite3
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from ..errors import CorruptStorageError
from .api import Files, KeyValueBatch, KeyValueStore

DATABASE = "index.sqlite"

MARKER = "CURRENT"
MARKER_TEXT = b"This is a SQLite index, which RocksDB must not replace with an empty one"
"""RocksDB names its manifest in this file. It refuses a directory in which the file names none."""

FILE_MODE = 0o640

PAGE_PAIRS = 1000
"""An iteration reads this many pairs at a time, so that it holds no lock while its caller works."""

_PUT = "INSERT OR REPLACE INTO pairs VALUES (?, ?)"
_RANGE = "FROM pairs WHERE key >= ? AND key < ?"


class _Batch(KeyValueBatch):
    def __init__(self) -> None:
        self.statements: list[tuple[str, Iterable[Sequence[bytes]]]] = []
        self._changes = 0

    def put(self, key: bytes, value: bytes) -> None:
        self.put_many([key], [value])

    def put_many(self, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        self._add(_PUT, list(zip(keys, values, strict=True)))

    def delete(self, key: bytes) -> None:
        self._add("DELETE FROM pairs WHERE key = ?", [(key,)])

    def delete_range(self, start: bytes, end: bytes) -> None:
        self._add(f"DELETE {_RANGE}", [(start, end)])

    def _add(self, statement: str, rows: Sequence[Sequence[bytes]]) -> None:
        self.statements.append((statement, rows))
        self._changes += len(rows)

    def __len__(self) -> int:
        return self._changes


class SqliteStore(KeyValueStore):
    """One directory with a SQLite database. Its calls run one at a time."""

    def __init__(self, path: str, choices: Mapping[str, Any], files: Files) -> None:
        """Raises `CorruptStorageError` if the database is damaged, or is missing although it must exist; `OSError`."""
        self._path = path
        self._mutex = threading.Lock()
        self._is_opening = True
        is_read_only = bool(choices.get("read_only"))
        must_exist = bool(choices.get("must_exist"))
        database = Path(path, DATABASE).absolute()
        was_created = files.exists(f"{path}/{MARKER}")
        if (must_exist or was_created) and not (database.exists() and database.stat().st_size):
            raise CorruptStorageError(f"{database} is missing or empty")
        with ExitStack() as resources, self._translated_errors():
            if not is_read_only:
                self._lock_directory(resources)
                database.touch(FILE_MODE)
            # Even a reader opens it for writing, to roll back what a crash has interrupted.
            self._db = sqlite3.connect(f"{database.as_uri()}?mode=rw", uri=True, check_same_thread=False)
            resources.callback(self._db.close)
            self._db.execute("PRAGMA synchronous = EXTRA")
            self._db.execute("PRAGMA fullfsync = ON")
            if is_read_only:
                self._db.execute("PRAGMA query_only = ON")
            elif not was_created:
                self._create(files)
            self._check()
            self._resources = resources.pop_all()
        self._is_opening = False

    def _lock_directory(self, resources: ExitStack) -> None:
        """Take the lock that RocksDB would, which the offline tools check."""
        Path(self._path).mkdir(mode=0o750, parents=True, exist_ok=True)
        path = Path(self._path, "LOCK")
        path.touch(FILE_MODE)
        lock = resources.enter_context(path.open("ab"))
        try:
            fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except (BlockingIOError, PermissionError):
            raise OSError(errno.EIO, "another process has this index open", self._path) from None

    def _create(self, files: Files) -> None:
        self._db.execute("CREATE TABLE IF NOT EXISTS pairs (key BLOB PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID")
        files.write_atomically(f"{self._path}/{MARKER}", MARKER_TEXT)

    def _check(self) -> None:
        (result,) = self._db.execute("PRAGMA integrity_check(1)").fetchone()
        if result != "ok":
            raise CorruptStorageError(f"{self._path}: {result}")

    @contextmanager
    def _translated_errors(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.Error as error:
            code = getattr(error, "sqlite_errorcode", 0) & 0xFF
            is_damage = code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
            if is_damage and self._is_opening:
                raise CorruptStorageError(f"{self._path}: {error}") from error
            raise OSError(errno.ENOSPC if code == sqlite3.SQLITE_FULL else errno.EIO, str(error), self._path) from error

    def _query(self, statement: str, *parameters: bytes | int) -> list[tuple[bytes, bytes]]:
        with self._mutex, self._translated_errors():
            return self._db.execute(statement, parameters).fetchall()

    def get(self, key: bytes) -> bytes | None:
        found = self._query("SELECT key, value FROM pairs WHERE key = ?", key)
        return found[0][1] if found else None

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return [self.get(key) for key in keys]

    def batch(self) -> KeyValueBatch:
        return _Batch()

    def write(self, batch: KeyValueBatch, *, sync: bool) -> None:  # noqa: ARG002
        assert isinstance(batch, _Batch)
        with self._mutex, self._translated_errors(), self._db:
            for statement, rows in batch.statements:
                self._db.executemany(statement, rows)

    def iterate(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        while page := self.first_in(start, end, PAGE_PAIRS):
            yield from page
            start = page[-1][0] + b"\0"

    def first_in(self, start: bytes, end: bytes, count: int) -> list[tuple[bytes, bytes]]:
        return self._query(f"SELECT key, value {_RANGE} ORDER BY key LIMIT ?", start, end, count)

    def last_in(self, start: bytes, end: bytes) -> tuple[bytes, bytes] | None:
        found = self._query(f"SELECT key, value {_RANGE} ORDER BY key DESC LIMIT 1", start, end)
        return found[0] if found else None

    def compact(self) -> None:
        self._query("VACUUM")

    def close(self) -> None:
        with self._mutex:
            self._resources.close()
