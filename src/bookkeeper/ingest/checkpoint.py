"""The checkpoint of an ingest, which records the source files whose rows are stored in the stream.

    CHECKPOINT/ingest/state.json              format, sink, stream, and all batches up to some epoch (batch number)
    CHECKPOINT/ingest/<epoch>.json            a later batch that is stored
    CHECKPOINT/ingest/<epoch>-<token>.json    an attempt to store a batch
    CHECKPOINT/ingest/<epoch>-notes.json      files that were renamed, removed or left out after that batch
    CHECKPOINT/ingest/rows-<name>             the row hashes of the latest version of a cumulative export

An attempt lists its files and is durable before they are read. The sink publishes the rows and the attempt's random
token (in the sink's commit marker) in one transaction. So the marker says which attempt is stored, even after a crash
or a late commit, and a marker that matches no attempt shows that the checkpoint and the stream have diverged.
"""

from __future__ import annotations

import fcntl
import json
import re
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

import google_crc32c
from pyarrow import fs

from ..spark.errors import JobError
from ..spark.files import make_directory, publish, reach, sync_file
from ..streams.formats.sink_marker import Marker
from .kinds.rule import FileRecord, FileState
from .query_checkpoint import query_id, stored_files
from .reader_options import AUTO

FORMAT = 4
"""Formats 1 to 3 lack `State.kind`, and the fields of a file's record from `revised` on."""
COMPACT_EVERY = 100
MAX_NOTES = 10_000
"""How many records may change without a batch before the checkpoint is compacted."""
MAX_ATTEMPTS = 100
"""How many failed attempts at one batch are kept, in case the sink commits one late."""
_OWN_NAME = re.compile(r"(state|-?\d+(-notes|-[0-9a-f]{32})?)\.json|rows-[0-9a-f]{32}|\..+\.tmp")


@dataclass(frozen=True)
class Decisions:
    """The CSV or JSON dialect and the columns that earlier ingest runs detected, kept so that later runs parse files
    the same way. Column names are in lower case in every field except `names`."""

    header: str | None = None
    escape: str | None = None
    array_lines: bool = False
    names: Sequence[str] = ()
    """The column names for CSV files without a header."""
    declared: Sequence[str] = ()
    inferred: Sequence[str] = ()
    """The columns that ingest added with a type of its own choice."""
    seen: Sequence[str] = ()
    expected: Sequence[str] | None = None
    """The columns that the next file should have; None before the first file."""
    delimiter: str | None = None


@dataclass(frozen=True)
class State:
    """The content of an ingest checkpoint as of batch number `epoch`, or the changes that one batch makes to it."""

    sink: str
    stream: str
    epoch: int = -1
    token: str | None = None
    files: dict[str, FileRecord] = field(default_factory=dict)
    """What is known of each source file, by an id that stays when it is renamed; the most recently changed last."""
    columns: str = ""
    """The columns seen so far, as an Arrow schema in Base64."""
    decisions: Decisions = field(default_factory=Decisions)
    kind: str = AUTO
    """The option `fileKind`, which later runs need not repeat."""

    @property
    def has_files(self) -> bool:
        return any(each.state != FileState.FOLLOWED for each in self.files.values())


class Checkpoint:
    """The durable list of ingested files. Call `load` and `save`, then `begin` and `commit` for each batch."""

    state: State

    def __init__(self, address: str, markers: Callable[[str], Marker | None]) -> None:
        self._files, self._root = reach(address)
        self._directory, self._markers = f"{self._root}/ingest", markers
        self._unsaved = False
        self._notes: dict[str, FileRecord | None] = {}

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Lock the checkpoint against other ingest runs. This does nothing on a file system without locks; if two runs
        then write conflicting batches, one of the commits fails."""
        make_directory(self._files, self._directory)
        if not isinstance(self._files, fs.LocalFileSystem):
            yield
            return
        with Path(self._directory, "lock").open("a") as lock:
            with suppress(OSError):
                try:
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    raise JobError(f"another ingest is using the checkpoint {self._root}; wait until it ends") from None
            yield

    def load(self, stream: str, sink: str | None, exists: Callable[[str], bool], *, reset: bool = False) -> None:
        """Read the checkpoint, and check it against the stream and the sink's last commit. Raises `JobError`.

        Writes nothing.
        """
        try:
            if any(name.endswith(".json") for name in self._names()):
                self._replay()
            else:
                self.state, self._unsaved = self._initial(stream, sink, reset), True
        except (ValueError, LookupError, TypeError, FileNotFoundError) as error:
            raise JobError(f"the checkpoint {self._root} is damaged ({error}); restore its newest copy") from error
        state, remedy = self.state, "use a new checkpoint to ingest the files again"
        if sink not in (None, state.sink):
            raise JobError(
                f"the checkpoint {self._root} belongs to the sink {state.sink}, not {sink}; omit the sink id"
            )
        if state.has_files and state.stream != stream and (exists(state.stream) or not exists(stream)):  # else renamed
            raise JobError(f"the checkpoint {self._root} belongs to the stream {state.stream}, not {stream}; {remedy}")
        if state.has_files and not exists(stream):
            raise JobError(f"the stream {stream} of the checkpoint {self._root} no longer exists; {remedy}")
        self.state = replace(state, stream=stream)

    def note(self, records: Mapping[str, FileRecord | None]) -> None:
        """Update the checkpoint for file changes that add no rows, such as renames. A None value deletes a record."""
        if records:
            self._notes |= records
            self._store(f"{self.state.epoch}-notes.json", {"files": self._notes})
            replaced = {old.rows for key in records if (old := self.state.files.get(key)) and old.rows}
            self._update(records)
            self._delete_rows(replaced)  # not all unused ones, since a failed attempt may yet be committed
            self._unsaved |= len(self._notes) > MAX_NOTES
            self.save()

    def set_kind(self, kind: str) -> None:
        """Record what the source's files are."""
        if kind != self.state.kind:
            self.state, self._unsaved = replace(self.state, kind=kind), True
            self.save()

    def store_rows(self, hashes: Mapping[str, bytes]) -> None:
        """Durably store row hashes by name, before the records that refer to them."""
        for name, data in hashes.items():
            self._write(f"rows-{name}", data + google_crc32c.value(data).to_bytes(4))

    def read_rows(self, name: str) -> bytes:
        """Return row hashes. Raises `JobError`."""
        with suppress(FileNotFoundError), self._files.open_input_stream(f"{self._directory}/rows-{name}") as stream:
            data = bytes(stream.read())
            if data[-4:] == google_crc32c.value(data[:-4]).to_bytes(4):
                return data[:-4]
        raise JobError(f"the checkpoint {self._root} is damaged (rows-{name}); restore its newest copy")

    def save(self) -> None:
        """Write `state.json` if the checkpoint is new or due for compaction, and delete the batch files it replaces."""
        if not self._unsaved:
            return
        self._store("state.json", vars(self.state))
        self._unsaved, self._notes = False, {}
        for name in self._names():
            if name.endswith(".tmp") or ((epoch := re.match(r"-?\d+", name)) and int(epoch[0]) <= self.state.epoch):
                self._files.delete_file(f"{self._directory}/{name}")

    def begin(self, files: Mapping[str, FileRecord], columns: str = "", decisions: Decisions | None = None) -> State:
        """Durably list the files of the next batch before it is written, with a token that identifies this attempt."""
        state, token, decisions = self.state, uuid.uuid4().hex, decisions or self.state.decisions
        batch = State(state.sink, state.stream, state.epoch + 1, token, dict(files), columns, decisions, state.kind)
        self._store(f"{batch.epoch}-{batch.token}.json", vars(batch))
        attempts = (each for each in self._entries() if each.base_name.startswith(f"{batch.epoch}-"))
        earlier = sorted((each.mtime_ns, each.path) for each in attempts if token not in each.base_name)
        for _, path in earlier[:-MAX_ATTEMPTS]:
            self._files.delete_file(path)
        return batch

    def commit(self, batch: State) -> None:
        """Mark a written batch of files as ingested. Raises `JobError` if another job has written as the same sink."""
        if _position(self._markers(batch.sink)) != (batch.epoch, batch.token):
            raise JobError(f"another job is writing as the sink {batch.sink}; stop it and run the ingest again")
        stem = f"{self._directory}/{batch.epoch}"
        publish(self._files, f"{stem}-{batch.token}.json", f"{stem}.json")
        self._apply(batch)
        self._unsaved = (batch.epoch + 1) % COMPACT_EVERY == 0
        self.save()
        if any(each.rows for each in batch.files.values()):  # no other attempt can be committed any more
            self._delete_rows({name.removeprefix("rows-") for name in self._names() if name.startswith("rows-")})

    def _delete_rows(self, names: set[str]) -> None:
        """Delete those of these row hashes to which no record refers."""
        for name in names.difference(each.rows for each in self.state.files.values()) if names else ():
            with suppress(FileNotFoundError):
                self._files.delete_file(f"{self._directory}/rows-{name}")

    def _initial(self, stream: str, sink: str | None, reset: bool) -> State:
        query = query_id(self._files, self._root)
        sink = sink or query or f"ingest-{uuid.uuid4()}"
        marker = self._markers(sink)
        own = marker if marker and query and marker.query == query else None
        if marker and not own and not reset:
            raise JobError(
                f"the sink {sink} has published batches that the checkpoint {self._root} does not list: the checkpoint "
                "is new or was restored. Use another sink id, or take the sink over with sinkIdReset=true"
            )
        if own and own.streams and stream not in own.streams:
            stream = next(iter(own.streams))
        stored = stored_files(self._files, self._root, own) if query else {}
        files = {name: FileRecord(name, None, time) for name, time in stored.items()}
        return State(sink, stream, *_position(marker), files)

    def _replay(self) -> None:
        names, self.state = self._names(), self._read("state.json")
        self._replay_notes(names)
        while (name := f"{self.state.epoch + 1}.json") in names:
            self._apply(self._read(name))
            self._replay_notes(names)
        epoch, token = _position(self._markers(self.state.sink))
        if epoch == self.state.epoch + 1 and (name := f"{epoch}-{token}.json") in names:
            self._apply(self._read(name))
            self._unsaved = True
        if (epoch, token) != (self.state.epoch, self.state.token):
            cause = "the checkpoint was restored or copied, or another job uses its sink id"
            if epoch < self.state.epoch:
                cause = "the sink or its stream was deleted, this is another namespace, or its metadata was restored"
            raise JobError(
                f"the checkpoint {self._root} (batches: {self.state.epoch + 1}) does not match the sink "
                f"{self.state.sink} (batches: {epoch + 1}): {cause}. Nothing was written. Use the matching checkpoint, "
                "or a new one with only the files that the stream lacks"
            )

    def _apply(self, batch: State) -> None:
        assert batch.epoch == self.state.epoch + 1
        self._update(batch.files)
        self.state, self._notes = replace(batch, files=self.state.files), {}

    def _replay_notes(self, names: set[str]) -> None:
        if (name := f"{self.state.epoch}-notes.json") in names:
            self._notes = {key: each and FileRecord(*each) for key, each in self._load(name)["files"].items()}
            self._update(self._notes)

    def _update(self, records: Mapping[str, FileRecord | None]) -> None:
        for key, known in records.items():
            self.state.files.pop(key, None)
            if known is not None:
                self.state.files[key] = known

    def _names(self) -> set[str]:
        return {each.base_name for each in self._entries()}

    def _entries(self) -> list[fs.FileInfo]:
        """List the checkpoint's own files, so that no others are deleted."""
        found = self._files.get_file_info(fs.FileSelector(self._directory, allow_not_found=True))
        return [each for each in found if _OWN_NAME.fullmatch(each.base_name)]

    def _read(self, name: str) -> State:
        found = self._load(name)
        if "decisions" not in found:  # format 1 has the size and time by name
            found |= {"files": {key: [key, *each] for key, each in dict(found["files"]).items()}, "decisions": {}}
        files = {key: FileRecord(*each) for key, each in dict(found["files"]).items()}
        return replace(State(**found), files=files, decisions=Decisions(**found["decisions"]))

    def _load(self, name: str) -> dict[str, Any]:
        with self._files.open_input_stream(f"{self._directory}/{name}") as stream:
            found: dict[str, Any] = dict(json.loads(stream.read()))
        if (version := found.pop("format")) not in (1, 2, 3, FORMAT):
            raise JobError(f"the checkpoint {self._root} has format {version}; this version supports format {FORMAT}")
        return found

    def _store(self, name: str, content: Mapping[str, Any]) -> None:
        stored = {"format": FORMAT, **content}
        self._write(name, json.dumps(stored, default=asdict).encode())

    def _write(self, name: str, data: bytes) -> None:
        temporary = f"{self._directory}/.{uuid.uuid4()}.tmp"
        with self._files.open_output_stream(temporary) as stream:
            stream.write(data)
        sync_file(self._files, temporary)
        publish(self._files, temporary, f"{self._directory}/{name}")


def _position(marker: Marker | None) -> tuple[int, str | None]:
    return (-1, None) if marker is None else (marker.epoch, marker.fingerprint)
