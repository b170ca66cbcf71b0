"""The blocking side of the SQLite store: schema, transactions and sessions. Only one thread may use it.

    records(root, topic, key, version, ctime_ms, session, data)   the records of every cluster (`root`) in the file
    topics(root, topic, revision)                                 the version of each `Table`'s last change
    changes(revision, root, topic, key, at_ms)                    recent changes; row ids are versions, never reused
    sessions(id, boot_id, deadline_ms)                            live sessions, with deadlines on the monotonic clock

`PRAGMA user_version` is the schema version. The column `topic` holds the name of a `Table`.

- The write-ahead log uses `synchronous=FULL`, so a commit is durable when it returns. Readers never wait, and writers
  are serialized by `BEGIN IMMEDIATE`.
- A session ends at its deadline, on a reboot, or as soon as its process dies, which frees its lock on the file
  `<database>.s<id>`. Each poll and transaction first removes ended sessions and their records. To save system calls, a
  process usually checks only the lock of the session after its own, and all locks about once a second.
- Queued transactions share one SQLite transaction, and so one sync. Each has a savepoint, so one that fails leaves no
  trace. If the commit fails, all of them fail.
- A commit that fails because the file is locked was not applied. After any other failure, it may have been.

A forked child inherits the file locks and would keep its parent's session alive, so use spawned processes.
"""

from __future__ import annotations

import contextlib
import copy
import fcntl
import os
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Generic, TypeVar, cast

from ....errors import (
    ConfigurationError,
    CorruptMetadata,
    MetadataError,
    NotInitialized,
    RecordTooLarge,
    ServiceUnavailable,
    SessionLost,
)
from ...api import Version
from ..records.ledgers import ID_COUNTER, next_id_of
from ..records.store import END, PERMANENT, SCAN_LIMIT, Change, Changes, Record, Table, Transaction
from ..records.store_client import instance_of
from .ids import IdHighWater

T = TypeVar("T")

LAYOUT_VERSION = 1

_SCHEMA = """
CREATE TABLE records (
    root TEXT NOT NULL, topic TEXT NOT NULL, key TEXT NOT NULL, version INTEGER NOT NULL,
    ctime_ms INTEGER NOT NULL, session INTEGER NOT NULL, data BLOB NOT NULL,
    PRIMARY KEY (root, topic, key)
) WITHOUT ROWID;
CREATE INDEX records_of_session ON records (session) WHERE session != 0;
CREATE TABLE topics (
    root TEXT NOT NULL, topic TEXT NOT NULL, revision INTEGER NOT NULL, PRIMARY KEY (root, topic)
) WITHOUT ROWID;
CREATE TABLE changes (
    revision INTEGER PRIMARY KEY AUTOINCREMENT,
    root TEXT NOT NULL, topic TEXT NOT NULL, key TEXT NOT NULL, at_ms INTEGER NOT NULL
);
CREATE TABLE sessions (id INTEGER PRIMARY KEY AUTOINCREMENT, boot_id TEXT NOT NULL, deadline_ms INTEGER NOT NULL);
"""

KEEP_CHANGES = 10_000
"""The minimum length of the change log. A driver that has missed more rereads everything."""

KEEP_CHANGES_MS = 60_000
"""The minimum time for which a change stays in the log."""

PRUNE_EVERY = 1_000
"""The number of changes between two prunings of the log."""

LARGEST_RECORD = 64 * 1024 * 1024
"""The size limit of a value in bytes, which SQLite enforces."""

CHECK_ALL_MS = 1_000
CHECK_ALL_MS_EACH = 20
"""The interval between checks of all sessions' locks, and what each session adds to it."""

_BUSY, _LOCKED, _CORRUPT, _TOO_BIG, _NOT_A_DATABASE = 5, 6, 11, 18, 26


def _failure(error: sqlite3.Error, path: str, *, committing: bool) -> MetadataError:
    code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    if code in (_BUSY, _LOCKED):
        return ServiceUnavailable(f"metadata file {path} is locked by another process: {error}")
    if code in (_CORRUPT, _NOT_A_DATABASE):
        return CorruptMetadata(f"metadata file {path} is damaged: {error}")
    if code == _TOO_BIG:
        return RecordTooLarge(f"metadata file {path}: a record is larger than {LARGEST_RECORD} bytes")
    return ServiceUnavailable(f"metadata file {path}: {error}", maybe_applied=committing)


class Call(Generic[T]):
    """A queued transaction and, once it has run, its result or error."""

    __slots__ = ("done", "error", "result", "transaction")

    def __init__(self, transaction: Callable[[Transaction], T]) -> None:
        self.transaction = transaction
        self.done = False
        self.result: T | None = None
        self.error: Exception | None = None

    def outcome(self) -> T:
        """Return the finished transaction's result, or raise its error."""
        assert self.done
        if self.error is not None:
            raise self.error
        return cast(T, self.result)


class SqliteFile:
    """One connection to the SQLite file, for the cluster `root`.

    `clock_ms` is the machine's monotonic clock, `wall_ms` the wall clock, and `boot_id` differs after each boot.
    """

    def __init__(
        self, path: str, root: str, *, boot_id: str, clock_ms: Callable[[], int], wall_ms: Callable[[], int]
    ) -> None:
        self.path = path
        self.root = root
        self.wall_ms = wall_ms
        self._boot_id = boot_id
        self._clock_ms = clock_ms
        self._db: sqlite3.Connection | None = None
        self._opened: tuple[int | None, int] | None = None
        """The file's inode and the busy timeout, between `open` and `close`."""
        self._data_version = -1
        self._seen: Version = 0
        """The last revision that `poll` has reported."""
        self._changes: list[Change] | None = []
        """This cluster's changes since `take_changes`, or None if they are unknown."""
        self._locks: dict[int, int] = {}
        """Our sessions and the descriptors of their locked files."""
        self._check_all_ms = 0
        """When all sessions' locks are checked next."""

    # --- open and close ---

    def open(self, busy_timeout_ms: int, *, create: bool) -> None:
        """Open the file, and create its schema if it is new. Raises `ServiceUnavailable`, `ConfigurationError`,
        `CorruptMetadata` and `NotInitialized`."""
        self.path = os.path.realpath(self.path)  # every process must look for lock files in the same place
        directory = os.path.dirname(self.path)
        if not os.path.isdir(directory):
            raise ConfigurationError(f"metadata file {self.path}: there is no directory {directory}")
        if not create and not os.path.exists(self.path):
            raise NotInitialized(
                f"there is no metadata file {self.path}: check the address; "
                "if the file was lost, run `bookkeeper metadata restore FILE`; "
                "for a new cluster, run `bookkeeper metadata init`"
            )
        if create:
            with contextlib.suppress(OSError):  # the file holds ledger passwords; SQLite reports any real problem
                os.close(os.open(self.path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o660))
        try:
            db = sqlite3.connect(
                self.path, timeout=busy_timeout_ms / 1000, isolation_level=None, check_same_thread=False
            )
        except sqlite3.Error as error:
            raise _failure(error, self.path, committing=False) from None
        try:
            self._prepare(db)
        except sqlite3.Error as error:
            db.close()
            raise _failure(error, self.path, committing=False) from None
        except BaseException:
            db.close()
            raise
        self._db = db
        self._opened = (_inode(self.path), busy_timeout_ms)

    def _follow_path(self) -> None:
        """Reopen the database if its file was replaced. Raises `ServiceUnavailable` if it was removed."""
        opened = self._opened
        if opened is None:
            return
        inode = _inode(self.path)
        if inode == opened[0] and self._db is not None:
            return
        self.close()
        self._opened = opened
        if inode is None:
            raise ServiceUnavailable(
                f"metadata file {self.path} was removed; restore it with `bookkeeper metadata restore FILE`"
            )
        self.open(opened[1], create=False)
        self._changes = None

    def _prepare(self, db: sqlite3.Connection) -> None:
        mode = db.execute("PRAGMA journal_mode=WAL").fetchone()[0]
        if mode != "wal":
            raise ConfigurationError(
                f"metadata file {self.path}: the file system cannot share it between processes (journal mode {mode}); "
                "use a local file system"
            )
        db.execute("PRAGMA synchronous=FULL")
        db.execute("PRAGMA fullfsync=ON")  # on macOS, fsync does not flush the drive's cache
        db.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, LARGEST_RECORD)
        db.execute("BEGIN IMMEDIATE")
        found = db.execute("PRAGMA user_version").fetchone()[0]
        if found == 0:
            for statement in _SCHEMA.split(";"):
                db.execute(statement)
            db.execute(f"PRAGMA user_version={LAYOUT_VERSION}")
        elif found != LAYOUT_VERSION:
            raise ConfigurationError(
                f"metadata file {self.path} has layout {found}; this release supports {LAYOUT_VERSION}: "
                "was it written by another version or another program?"
            )
        self._seen = _last_revision(db)
        db.execute("COMMIT")
        self._data_version = -1

    def close(self) -> None:
        """Close the connection and free the session locks, so that remaining sessions expire. Idempotent."""
        self._opened = None
        for lock in self._locks.values():
            os.close(lock)
        self._locks.clear()
        if self._db is not None:
            db, self._db = self._db, None
            db.close()

    # --- transactions ---

    def run(self, calls: Sequence[Call[Any]], *, write: bool) -> None:
        """Run transactions in one commit, and store each one's result or error in its `Call`."""
        changes: list[Change] = []
        try:
            self._sweep()
            with self._transaction(write=write) as db:
                for call in calls:
                    changes += self._run_one(db, call)
                tx = _SqliteTransaction(self, db)
                counter = (tx.instance(), next_id_of(tx)) if (Table.CLUSTER, ID_COUNTER) in changes else None
            if counter is not None:
                IdHighWater(self.path, self.root).raise_to(*counter)
        except Exception as error:
            for call in calls:
                if call.error is None:
                    call.error = copy.copy(error)  # raising it adds to its traceback, so each has its own
            return
        finally:
            for call in calls:
                call.done = True
        self._add_changes(changes)

    def _run_one(self, db: sqlite3.Connection, call: Call[Any]) -> list[Change]:
        """Run one transaction in a savepoint, and return its changes. Raises only if the whole batch has failed."""
        tx = _SqliteTransaction(self, db)
        db.execute("SAVEPOINT one")
        try:
            call.result = call.transaction(tx)
        except Exception as error:
            if not db.in_transaction:
                raise  # SQLite has rolled back the whole batch
            db.execute("ROLLBACK TO one")
            tx.changes.clear()
            call.error = _failure(error, self.path, committing=False) if isinstance(error, sqlite3.Error) else error
        db.execute("RELEASE one")
        return tx.changes

    def take_changes(self) -> Changes:
        """Return and clear the changes that this connection has made or polled. None means that anything may have
        changed."""
        changes, self._changes = self._changes, []
        return changes

    def _add_changes(self, changes: list[Change]) -> None:
        if self._changes is not None:
            self._changes += changes

    @contextlib.contextmanager
    def _transaction(self, *, write: bool = True) -> Iterator[sqlite3.Connection]:
        db = self._db
        if db is None:
            raise ServiceUnavailable("the metadata driver is not open")
        committing = False
        try:
            db.execute("BEGIN IMMEDIATE" if write else "BEGIN")
            yield db
            committing = write
            db.execute("COMMIT")
        except BaseException as error:
            if db.in_transaction:
                with contextlib.suppress(sqlite3.Error):  # the first error counts; closing the file rolls back, too
                    db.execute("ROLLBACK")
            if isinstance(error, sqlite3.Error):
                raise _failure(error, self.path, committing=committing) from None
            raise

    def poll(self) -> None:
        """Collect the changes that other connections have made since the last poll."""
        self._sweep()
        with self._transaction(write=False) as db:
            data_version = db.execute("PRAGMA data_version").fetchone()[0]
            if data_version == self._data_version:
                return
            last = _last_revision(db)
            missed = last - self._seen
            rows = db.execute(
                "SELECT root, topic, key FROM changes WHERE revision > ? LIMIT ?", (self._seen, KEEP_CHANGES)
            ).fetchall()
        self._data_version = data_version
        self._seen = last
        if len(rows) != missed:
            self._changes = None  # some were pruned, or the database was restored
        else:
            self._add_changes([(table, key) for root, table, key in rows if root == self.root])

    # --- sessions ---

    def start_session(self, timeout_ms: int) -> int:
        """Start a session and return its id. Its lock is taken before other processes can see the session."""
        self._follow_path()
        lock = -1
        try:
            with self._transaction() as db:
                cursor = db.execute(
                    "INSERT INTO sessions (boot_id, deadline_ms) VALUES (?, ?)",
                    (self._boot_id, self._clock_ms() + timeout_ms),
                )
                session = cursor.lastrowid
                assert session is not None
                lock = os.open(self._lock_path(session), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BaseException as error:
            if lock >= 0:
                os.close(lock)
            if isinstance(error, OSError):
                raise ServiceUnavailable(f"the session's lock file: {error}") from None
            raise
        self._locks[session] = lock
        return session

    def renew_session(self, session: int, timeout_ms: int) -> bool:
        """Extend a session's deadline. Returns False if the session has ended."""
        self._sweep()
        if not self.owns(session):
            return False
        with self._transaction() as db:
            cursor = db.execute(
                "UPDATE sessions SET deadline_ms = ? WHERE id = ?", (self._clock_ms() + timeout_ms, session)
            )
        alive = cursor.rowcount == 1
        if not alive:
            self._unlock(session)
        return alive

    def end_session(self, session: int) -> None:
        """End a session of this connection, and delete its ephemeral records."""
        if not self.owns(session):
            return
        with self._transaction() as db:
            changes = self._remove_session(db, session)
        self._add_changes(changes)
        self._unlock(session)

    def owns(self, session: int) -> bool:
        """Return whether this connection holds the session. In a replaced file, an old id may be another process's."""
        return session in self._locks

    def _sweep(self) -> None:
        """Remove ended sessions and their records."""
        self._follow_path()
        db = self._db
        if db is None:
            raise ServiceUnavailable("the metadata driver is not open")
        try:
            watched = self._watched(db)
            ended = self._ended(db, watched)
        except sqlite3.Error as error:
            raise _failure(error, self.path, committing=False) from None
        if not ended:
            return
        changes: list[Change] = []
        with self._transaction() as db:
            ended = self._ended(db, watched)  # again, now that none can be renewed
            for session in ended:
                changes += self._remove_session(db, session)
        self._add_changes(changes)
        for session in ended:
            if session not in self._locks:
                _unlink(self._lock_path(session))

    def _watched(self, db: sqlite3.Connection) -> list[int]:
        """Return the other processes' sessions whose locks are due to be checked."""
        now = self._clock_ms()
        if now < self._check_all_ms:
            own = max(self._locks, default=0)
            following = db.execute("SELECT min(id) FROM sessions WHERE id > ?", (own,)).fetchone()[0]
            if following is None:
                following = db.execute("SELECT min(id) FROM sessions").fetchone()[0]
            return [following] if following is not None and following not in self._locks else []
        others = [session for (session,) in db.execute("SELECT id FROM sessions") if session not in self._locks]
        self._check_all_ms = now + CHECK_ALL_MS + CHECK_ALL_MS_EACH * len(others)
        return others

    def _ended(self, db: sqlite3.Connection, watched: list[int]) -> list[int]:
        """List the sessions that have ended: by deadline, by a reboot, or among `watched` by the loss of their lock."""
        ended = {
            session
            for (session,) in db.execute(
                "SELECT id FROM sessions WHERE boot_id != ? OR deadline_ms < ?", (self._boot_id, self._clock_ms())
            )
        }
        return sorted(ended | {session for session in watched if _is_unlocked(self._lock_path(session))})

    def _remove_session(self, db: sqlite3.Connection, session: int) -> list[Change]:
        """Delete a session and its ephemeral records, and return the changes in this cluster."""
        db.execute("DELETE FROM sessions WHERE id = ?", (session,))
        owned = db.execute(
            "SELECT root, topic, key FROM records WHERE session = ? AND session != 0 ORDER BY root, topic, key",
            (session,),
        ).fetchall()
        for root, table, key in owned:
            record_change(db, root, table, key, self.wall_ms())
            db.execute("DELETE FROM records WHERE root = ? AND topic = ? AND key = ?", (root, table, key))
        return [(table, key) for root, table, key in owned if root == self.root]

    def _lock_path(self, session: int) -> str:
        return f"{self.path}.s{session}"

    def _unlock(self, session: int) -> None:
        lock = self._locks.pop(session, None)
        if lock is not None:
            _unlink(self._lock_path(session))
            os.close(lock)


def _is_unlocked(path: str) -> bool:
    """Return whether a session's lock file is unlocked, which means that its process has ended."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return True
    except OSError:
        return False  # no permission to check, so the deadline decides
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)  # shared, so that concurrent checks do not conflict
    except OSError:
        return False
    finally:
        os.close(fd)
    return True


def _inode(path: str) -> int | None:
    try:
        return os.stat(path).st_ino
    except OSError:
        return None


def _unlink(path: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)


def _last_revision(db: sqlite3.Connection) -> Version:
    row = db.execute("SELECT seq FROM sqlite_sequence WHERE name = 'changes'").fetchone()
    return int(row[0]) if row is not None else 0


def record_change(db: sqlite3.Connection, root: str, table: str, key: str, wall_ms: int) -> Version:
    """Append a record's change to the change log, and return its new version."""
    cursor = db.execute(
        "INSERT INTO changes (root, topic, key, at_ms) VALUES (?, ?, ?, ?)", (root, table, key, wall_ms)
    )
    revision = cursor.lastrowid
    assert revision is not None
    db.execute(
        "INSERT INTO topics (root, topic, revision) VALUES (?, ?, ?) "
        "ON CONFLICT (root, topic) DO UPDATE SET revision = excluded.revision",
        (root, table, revision),
    )
    if revision % PRUNE_EVERY == 0:
        db.execute(
            "DELETE FROM changes WHERE revision <= ? AND at_ms < ?",
            (revision - KEEP_CHANGES, wall_ms - KEEP_CHANGES_MS),
        )
    return revision


class _SqliteTransaction(Transaction):
    def __init__(self, file: SqliteFile, db: sqlite3.Connection) -> None:
        self._db = db
        self._file = file
        self._root = file.root
        self._wall_ms = file.wall_ms
        self.changes: list[Change] = []

    def get(self, table: Table, key: str) -> Record | None:
        row = self._db.execute(
            "SELECT key, data, version, ctime_ms, session FROM records WHERE root = ? AND topic = ? AND key = ?",
            (self._root, table, key),
        ).fetchone()
        return None if row is None else _record(row)

    def put(self, table: Table, key: str, data: bytes, *, session: int = PERMANENT) -> Version:
        if session != PERMANENT and not (self._file.owns(session) and self._is_live(session)):
            raise SessionLost("the session with the metadata store has ended")
        version = self._changed(table, key)
        self._db.execute(
            "INSERT INTO records (root, topic, key, version, ctime_ms, session, data) VALUES (?, ?, ?, ?, ?, ?, ?) "
            "ON CONFLICT (root, topic, key) DO UPDATE "
            "SET version = excluded.version, session = excluded.session, data = excluded.data",
            (self._root, table, key, version, self._wall_ms(), session, data),
        )
        return version

    def delete(self, table: Table, key: str) -> None:
        cursor = self._db.execute(
            "DELETE FROM records WHERE root = ? AND topic = ? AND key = ?", (self._root, table, key)
        )
        if cursor.rowcount:
            self._changed(table, key)

    def scan(self, table: Table, *, after: str = "", limit: int = SCAN_LIMIT) -> list[Record]:
        rows = self._db.execute(
            "SELECT key, data, version, ctime_ms, session FROM records "
            "WHERE root = ? AND topic = ? AND key > ? ORDER BY key LIMIT ?",
            (self._root, table, after, limit),
        )
        return list(map(_record, rows))

    def keys(self, table: Table, *, after: str = "", before: str = END, limit: int | None = None) -> list[str]:
        rows = self._db.execute(
            "SELECT key FROM records WHERE root = ? AND topic = ? AND key > ? AND key < ? ORDER BY key LIMIT ?",
            (self._root, table, after, before, -1 if limit is None else limit),
        )
        return [key for (key,) in rows]

    def clear(self, table: Table) -> None:
        for key in self.keys(table):
            self.delete(table, key)

    def revision(self, table: Table) -> Version:
        row = self._db.execute(
            "SELECT revision FROM topics WHERE root = ? AND topic = ?", (self._root, table)
        ).fetchone()
        return int(row[0]) if row is not None else 0

    def instance(self) -> bytes:
        return (instance_of(self) or "").encode()

    def id_high_water(self) -> int:
        return IdHighWater(self._file.path, self._root).read(self.instance())

    def _is_live(self, session: int) -> bool:
        return self._db.execute("SELECT 1 FROM sessions WHERE id = ?", (session,)).fetchone() is not None

    def _changed(self, table: Table, key: str) -> Version:
        self.changes.append((table, key))
        return record_change(self._db, self._root, table, key, self._wall_ms())


def _record(row: tuple[Any, ...]) -> Record:
    return Record(*row)
