"""A PyIceberg catalog for one table in a folder, in the layout of Iceberg's Hadoop tables, which PyIceberg lacks.

A commit is the exclusive creation of `metadata/vN.metadata.json`.
"""

from __future__ import annotations

import os
import re
import time
from pathlib import Path
from typing import Any

from pyarrow import fs
from pyiceberg.catalog.noop import NoopCatalog
from pyiceberg.exceptions import CommitFailedException, NoSuchTableError
from pyiceberg.io.pyarrow import PyArrowFileIO
from pyiceberg.partitioning import UNPARTITIONED_PARTITION_SPEC
from pyiceberg.serializers import FromInputFile
from pyiceberg.table import CommitTableResponse, Table
from pyiceberg.table.metadata import TableMetadata, new_table_metadata
from pyiceberg.table.sorting import UNSORTED_SORT_ORDER
from pyiceberg.table.update import update_table_metadata

from ...errors import OptionError
from ...files import locate, publish, sync_file, sync_name
from .layout import new_name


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

    def _current(self) -> tuple[int, str]:
        names = (re.fullmatch(r"v(\d+)(\.gz)?\.metadata\.json", name) for name in os.listdir(self._folder))
        return max(((int(found[1]), str(self._folder / found[0])) for found in names if found), default=(0, ""))

    def create_namespace(self, *_: Any, **__: Any) -> None:
        pass

    def create_table(self, identifier: Any, schema: Any, *_: Any, **options: Any) -> Table:
        if any(self._folder.glob("[!v]*.metadata.json")):
            raise OptionError(f"the table {self._folder.parent} belongs to a catalog; name that, and the table in it")
        plain = UNPARTITIONED_PARTITION_SPEC, UNSORTED_SORT_ORDER
        self._write(new_table_metadata(schema, *plain, str(self._folder.parent), options["properties"]), "")
        return self.load_table(identifier)

    def load_table(self, identifier: Any) -> Table:
        self._folder.mkdir(parents=True, exist_ok=True)
        number, path = self._current()
        if not path:
            raise NoSuchTableError(identifier)
        metadata = FromInputFile.table_metadata(self._io.new_input(path))
        if not (os.path.exists(stored := locate(metadata.location).name) and self._folder.parent.samefile(stored)):
            raise OptionError(f"the table was created at {stored}, and Iceberg tables cannot be moved or copied")
        self._write_hint(number)
        return Table(("folder", "table"), metadata, path, self._io, self)

    def commit_table(self, table: Table, requirements: Any, updates: Any) -> CommitTableResponse:  # noqa: ARG002
        metadata = update_table_metadata(table.metadata, updates, metadata_location=table.metadata_location)
        return CommitTableResponse.model_construct(
            metadata=metadata, metadata_location=self._write(metadata, table.metadata_location)
        )

    def _temporary(self, text: str) -> Path:
        path = self._folder / f"{new_name(time.time_ns() // 1000)}.tmp"
        path.write_text(text, encoding="utf-8")
        sync_file(self._files, str(path))
        return path

    def _write(self, metadata: TableMetadata, base: str) -> str:
        temporary = self._temporary(metadata.model_dump_json(exclude_none=True))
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
        return path

    def _write_hint(self, number: int) -> None:
        """Point readers to the current metadata file. A crash may have left the hint behind."""
        hint = self._folder / "version-hint.text"
        if not hint.exists() or hint.read_text() != str(number):
            hint.with_name(f".{hint.name}.crc").unlink(missing_ok=True)  # Hadoop's checksum of the old hint
            publish(self._files, str(self._temporary(str(number))), str(hint))
