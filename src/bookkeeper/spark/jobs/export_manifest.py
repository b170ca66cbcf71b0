"""The manifest of an export, with one generation for each finished run.

    OUTPUT/_manifest/00000000.ledgers.parquet    which ledgers, and which of their entries
    OUTPUT/_manifest/00000000.files.parquet      in which files, with their sums
    OUTPUT/_manifest/00000000.json               when, from where, how much

Renaming the JSON file into place commits a generation. Spark ignores directories that start with an underscore.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
from pyarrow import fs

from ..errors import ExportError
from ..files import make_directory, make_durable, write_json

FORMAT = 2
"""Version of the manifest. 1 was one JSON file, and a directory for each ledger."""

DIRECTORY = "_manifest"
OLD_MANIFEST = "_manifest.json"

LEDGERS = pa.schema(
    [
        pa.field("ledger_id", pa.int64()),
        pa.field("closed", pa.bool_()),
        pa.field("first_entry", pa.int64()),
        pa.field("last_entry", pa.int64()),
        pa.field("entries", pa.int64()),
        pa.field("payload_bytes", pa.int64()),
        pa.field("ctime", pa.int64()),
        pa.field("custom_metadata", pa.map_(pa.string(), pa.binary())),
    ]
)
FILES = pa.schema(
    [
        pa.field("path", pa.string()),
        pa.field("rows", pa.int64()),
        pa.field("payload_bytes", pa.int64()),
        pa.field("file_bytes", pa.int64()),
        pa.field("sums", pa.string()),
        pa.field("damaged_copies", pa.int64()),
        pa.field("lost_entries", pa.int64()),
    ]
)


@dataclass(frozen=True, slots=True)
class Exported:
    """The totals of one ledger over all finished runs of an export."""

    last_entry: int
    entries: int
    """The number of exported entries, which excludes filtered and lost ones."""
    payload_bytes: int
    closed: bool
    """Whether the ledger was closed, so that later exports can skip it."""


NONE = Exported(-1, 0, 0, False)


class Manifest:
    """Reads and extends the manifest in an export's output directory."""

    def __init__(self, files: fs.FileSystem, root: str) -> None:
        self._files = files
        self._root = f"{root}/{DIRECTORY}"
        found = files.get_file_info(fs.FileSelector(self._root, allow_not_found=True))
        names = (info.path.rpartition("/")[2] for info in found)
        self.generations = sorted(int(name[:-5]) for name in names if re.fullmatch(r"\d{8}\.json", name))

    def summary(self) -> dict[str, Any]:
        """Read the JSON summary of the last finished export run. Raises `ExportError` for an unsupported format."""
        with self._files.open_input_stream(self._path(self.generations[-1], "json")) as stream:
            summary: dict[str, Any] = json.loads(stream.read())
        if summary.get("format") != FORMAT:
            raise ExportError(f"{self._root} has format {summary.get('format')}; this version supports format {FORMAT}")
        return summary

    def ledgers(self) -> dict[int, Exported]:
        """Return the exported totals of each ledger."""
        exported: dict[int, Exported] = {}
        for generation in self.generations:
            with self._files.open_input_file(self._path(generation, "ledgers.parquet")) as stream:
                table = pq.read_table(stream, columns=["ledger_id", "last_entry", "entries", "payload_bytes", "closed"])
            columns = (column.to_pylist() for column in table.columns)
            for ledger_id, last, entries, size, closed in zip(*columns, strict=True):
                before = exported.get(ledger_id, NONE)
                exported[ledger_id] = Exported(last, entries + before.entries, size + before.payload_bytes, closed)
        return exported

    def paths(self) -> list[str]:
        """Return the names of the data files of all finished export runs."""
        names: list[str] = []
        for generation in self.generations:
            with self._files.open_input_file(self._path(generation, "files.parquet")) as stream:
                names += pq.read_table(stream, columns=["path"]).column(0).to_pylist()
        return names

    def add(
        self, summary: Mapping[str, Any], ledgers: Iterable[Mapping[str, Any]], files: Iterable[Mapping[str, Any]]
    ) -> str:
        """Commit an export run by adding its ledgers, files and summary to the manifest. Return the summary's path."""
        generation = self.generations[-1] + 1 if self.generations else 0
        if self._files.get_file_info(self._path(generation, "json")).type is not fs.FileType.NotFound:
            raise ExportError(f"{self._root}: another export to the same output finished meanwhile: run this one again")
        make_directory(self._files, self._root)
        for kind, schema, rows in (("ledgers.parquet", LEDGERS, ledgers), ("files.parquet", FILES, files)):
            self._write(self._path(generation, kind), pa.Table.from_pylist(list(rows), schema))
        path = self._path(generation, "json")
        write_json(self._files, path, {"format": FORMAT, "generation": generation, **summary})
        self.generations.append(generation)
        return path

    def _write(self, path: str, table: pa.Table) -> None:
        with self._files.open_output_stream(path) as stream:
            pq.write_table(table, stream, write_page_checksum=True)
        make_durable(self._files, path)
        with self._files.open_input_file(path) as stream:
            if not pq.ParquetFile(stream, page_checksum_verification=True).read().equals(table):
                raise ExportError(f"{path} differs from what was written: check the storage, then resume the export")

    def _path(self, generation: int, kind: str) -> str:
        return f"{self._root}/{generation:08d}.{kind}"
