"""A PyIceberg catalog for one table in a folder, in the layout of Iceberg's Hadoop tables, which PyIceberg lacks.

A commit is the exclusive creation of `metadata/vN.metadata.json`. A batch's commit copies the history from the
previous file as text, so that it neither parses the snapshots nor keeps them in memory.
"""

from __future__ import annotations

import gzip
import os
import re
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from pyarrow import fs
from pydantic_core import from_json, to_json
from pyiceberg.catalog.noop import NoopCatalog
from pyiceberg.exceptions import CommitFailedException, NoSuchTableError
from pyiceberg.io.pyarrow import PyArrowFileIO
from pyiceberg.partitioning import UNPARTITIONED_PARTITION_SPEC
from pyiceberg.serializers import FromInputFile
from pyiceberg.table import CommitTableResponse, Table
from pyiceberg.table.metadata import TableMetadata, TableMetadataUtil, new_table_metadata
from pyiceberg.table.sorting import UNSORTED_SORT_ORDER
from pyiceberg.table.update import update_table_metadata

from ....spark.errors import OptionError
from ....spark.files import locate, publish, sync_name
from ...storage.layout import new_name
from .history import without_history

_HISTORY = ("snapshots", "snapshot-log")
_CHUNK_BYTES = 256 << 10


class _Head(NamedTuple):
    """A metadata file, and its content without the history."""

    number: int
    path: str
    modified: int
    metadata: TableMetadata
    spans: Mapping[str, tuple[int, int]]
    """Where the elements of each list of `_HISTORY` are, if this catalog has written the file."""


class _HeadTable(Table):
    """A table that was loaded without its history."""


class FolderCatalog(NoopCatalog):
    """Ignores names and namespaces. A commit fails after any other change, which covers all of its requirements."""

    def __init__(self, location: str) -> None:
        if not (place := locate(location)).is_local:
            raise OptionError(
                f"an Iceberg table at {place.name} needs a catalog, because only that makes commits atomic"
            )
        if re.search("[#?]", place.name):
            raise OptionError(f"the path of an Iceberg table must not contain # or ?: {place.name}")
        super().__init__("folder")
        self._folder, self._files, self._io = Path(place.name, "metadata"), fs.LocalFileSystem(), PyArrowFileIO()
        self._head: _Head | None = None

    def _is_current(self, head: _Head) -> bool:
        """Check a known file without listing the folder. Its successor may have expired, which the hint shows."""
        with suppress(FileNotFoundError):
            return (
                not any((self._folder / f"v{head.number + 1}{gz}.metadata.json").exists() for gz in ("", ".gz"))
                and os.stat(head.path).st_mtime_ns == head.modified
                and (self._folder / "version-hint.text").read_text() == str(head.number)
            )
        return False

    def _current(self) -> tuple[int, str]:
        if self._head is not None and self._is_current(self._head):
            return self._head.number, self._head.path
        listed = os.listdir(self._folder) if self._folder.exists() else []
        names = (re.fullmatch(r"v(\d+)(\.gz)?\.metadata\.json", name) for name in listed)
        return max(((int(found[1]), str(self._folder / found[0])) for found in names if found), default=(0, ""))

    def create_namespace(self, *_: Any, **__: Any) -> None:
        pass

    def create_table(self, identifier: Any, schema: Any, *_: Any, **options: Any) -> Table:
        if any(self._folder.glob("[!v]*.metadata.json")):
            raise OptionError(f"the table {self._folder.parent} belongs to a catalog; name that, and the table in it")
        plain = UNPARTITIONED_PARTITION_SPEC, UNSORTED_SORT_ORDER
        metadata = new_table_metadata(schema, *plain, str(self._folder.parent), options["properties"])
        self._folder.mkdir(parents=True, exist_ok=True)
        self._write([metadata.model_dump_json().encode()], "")
        return self.load_table(identifier)

    def load_table(self, identifier: Any) -> Table:
        path = self.load_head(identifier).metadata_location
        return Table(("folder", "table"), FromInputFile.table_metadata(self._io.new_input(path)), path, self._io, self)

    def load_head(self, identifier: Any) -> Table:
        """Load the table without its history. Its commits can add snapshots, but not remove any."""
        if self._head is None or not self._is_current(self._head):
            number, path = self._current()
            if not path:
                raise NoSuchTableError(identifier)
            modified, found = os.stat(path).st_mtime_ns, _document(path)
            heads = {found.get("current-snapshot-id"), *(ref["snapshot-id"] for ref in found.get("refs", {}).values())}
            snapshots = [each for each in found.get("snapshots", ()) if each["snapshot-id"] in heads]
            metadata = TableMetadataUtil.parse_obj(found | {"snapshots": snapshots, "snapshot-log": []})
            if not (os.path.exists(stored := locate(metadata.location).name) and self._folder.parent.samefile(stored)):
                raise OptionError(f"the table was created at {stored}, and Iceberg tables cannot be moved or copied")
            self._write_hint(number)
            self._head = _Head(number, path, modified, metadata, {})
        return _HeadTable(("folder", "table"), self._head.metadata, self._head.path, self._io, self)

    def commit_table(self, table: Table, requirements: Any, updates: Any) -> CommitTableResponse:  # noqa: ARG002
        base, spans = table.metadata_location, dict[str, tuple[int, int]]()
        if self.load_head(table.name()).metadata.table_uuid != table.metadata.table_uuid:
            raise CommitFailedException("the folder has another table")
        metadata = update_table_metadata(table.metadata, updates, metadata_location=base)
        document = metadata.model_dump(mode="json")
        if partial := isinstance(table, _HeadTable):
            del document["snapshots"][: len(table.metadata.snapshots)]
            del document["snapshot-log"][: len(table.metadata.snapshot_log)]
        number, path = self._write(self._text(document, base if partial else None, spans), base)
        self._head = _Head(number, path, os.stat(path).st_mtime_ns, without_history(metadata), spans)
        return CommitTableResponse.model_construct(metadata=metadata, metadata_location=path)

    def _text(self, document: dict[str, Any], base: str | None, spans: dict[str, tuple[int, int]]) -> Iterator[bytes]:
        """Yield a file's JSON, with the history of the file `base` before its own, and fill in its `spans`."""
        earlier = {} if base is None else self._history(base)
        yield (text := to_json({name: value for name, value in document.items() if name not in _HISTORY})[:-1])
        at = len(text)
        for name in _HISTORY:
            yield (text := b',"%s":[' % name.encode())
            start = at = at + len(text)
            for text in earlier.get(name, ()):
                yield text
                at += len(text)
            if own := to_json(document[name])[1:-1]:
                yield (text := b"," * (at > start) + own)
                at += len(text)
            yield b"]"
            spans[name], at = (start, at), at + 1
        yield b"}"

    def _history(self, path: str) -> dict[str, Iterable[bytes]]:
        if (head := self._head) and head.spans and (head.path, head.modified) == (path, os.stat(path).st_mtime_ns):
            return {name: _chunks(path, *span) for name, span in head.spans.items()}
        found = _document(path)
        return {name: [to_json(found.get(name, []))[1:-1]] for name in _HISTORY}

    def _temporary(self, text: Iterable[bytes]) -> Path:
        path = self._folder / f"{new_name(time.time_ns() // 1000)}.tmp"
        with path.open("wb") as file:
            file.writelines(text)
            file.flush()
            os.fsync(file.fileno())
        return path

    def _write(self, text: Iterable[bytes], base: str) -> tuple[int, str]:
        temporary = self._temporary(text)
        try:
            number, current = self._current()
            if current != base:
                raise FileExistsError
            os.link(temporary, path := str(self._folder / f"v{number + 1}.metadata.json"))
        except FileExistsError:
            raise CommitFailedException("another writer has changed the table") from None
        finally:
            temporary.unlink(missing_ok=True)
        sync_name(self._files, path)
        self._write_hint(number + 1)
        return number + 1, path

    def _write_hint(self, number: int) -> None:
        """Point readers to the current metadata file. A crash may have left the hint behind."""
        hint = self._folder / "version-hint.text"
        if not hint.exists() or hint.read_text() != str(number):
            hint.with_name(f".{hint.name}.crc").unlink(missing_ok=True)  # Hadoop's checksum of the old hint
            publish(self._files, str(self._temporary([b"%d" % number])), str(hint))


def _document(path: str) -> Any:
    data = Path(path).read_bytes()
    return from_json(gzip.decompress(data) if path.endswith(".gz.metadata.json") else data)


def _chunks(path: str, start: int, stop: int) -> Iterator[bytes]:
    with open(path, "rb") as file:
        file.seek(start)
        for at in range(start, stop, _CHUNK_BYTES):
            yield file.read(min(_CHUNK_BYTES, stop - at))
