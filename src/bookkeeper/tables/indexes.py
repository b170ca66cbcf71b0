"""Keeps an index of the keys for each data file and each file of notes.

Those files never change, and an index is named after its file and after everything else that decides its content. So
it cannot be stale, whatever the owner does to the table. No commit names an index, and none is synced: a task that
finds one missing or damaged builds it from the file.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache
from typing import TypeVar

import pyarrow as pa

from ..streams.rows.types import struct_of
from .columns import KEY, OFFSET, PARTITION, RECORD_COLUMNS, TIMESTAMP, TXID, conformed, schema_of
from .formats.api import DataFile
from .index_format import DamagedIndexError, IndexBuilder, IndexReader, hashes_of
from .ordering import SOURCE
from .plan import RegistryAccess
from .rows import RowReader, read_parquet
from .serde.key_kinds import Comparison
from .serde.keys import IDENTITY, Keys
from .serde.registry import connected
from .storage.layout import TableFile, version_of

log = logging.getLogger(__name__)

T = TypeVar("T")

ORIGINS, SEEN = "origins", "seen"
RECORD = schema_of(struct_of((name, RECORD_COLUMNS[name]) for name in (KEY, PARTITION, OFFSET, TIMESTAMP, TXID)))
NOTE = pa.schema([*RECORD, *SOURCE, (ORIGINS, pa.string()), (SEEN, pa.int64())])
"""`SEEN` is the version that wrote the note. The notes of release 0.4.0 lack most columns, and are all deletions."""
INDEXED_RECORD, INDEXED_NOTE = (each.append(pa.field(IDENTITY, pa.binary())) for each in (RECORD, NOTE))
LOCAL_GAP, REMOTE_GAP = 8 << 10, 512 << 10


@dataclass(frozen=True)
class Indexes:
    """The indexes of a table. A `TableFile` is a file of notes here."""

    reader: RowReader
    comparison: Comparison
    registry: RegistryAccess | None
    folder: str

    def path(self, file: DataFile | TableFile) -> str:
        has_registry = self.registry is not None
        facts = f"{file.path} {file.size} {self.comparison is Comparison.PRIMARY} {has_registry}"
        if has_registry or self.comparison is not Comparison.EXACT:  # the other identities have never changed
            facts += f" {self.comparison.name} 3"
        return f"{self.folder}/{hashlib.sha256(facts.encode()).hexdigest()[:32]}.keys"

    def _name(self, file: DataFile | TableFile) -> str:
        return f"{self.path(file)} {_sample_hash()}"

    def builder(self) -> IndexBuilder:
        return IndexBuilder(registry=self.registry is not None)

    def store(self, file: DataFile | TableFile, builder: IndexBuilder) -> bytes:
        self.reader.storage.write(self.path(file), data := builder.encode(self._name(file)), durable=False)
        return data

    def read(self, file: DataFile | TableFile, use: Callable[[IndexReader], T]) -> T:
        """Call `use` with a file's index, and again with a new one if that is damaged."""
        storage, schema = self.reader.storage, INDEXED_RECORD if isinstance(file, DataFile) else INDEXED_NOTE
        gap = LOCAL_GAP if storage.is_local else REMOTE_GAP
        try:
            with storage.open(self.path(file)) as source:
                return use(IndexReader(source, self._name(file), schema, gap))
        except (FileNotFoundError, DamagedIndexError) as error:
            log.debug("building the index of %s: %s", file.path, error)
        with connected(self.registry) as registry:
            keys, builder = Keys(registry, self.comparison), self.builder()
            for rows in self._rows(file):
                builder.add(conformed(rows.append_column(IDENTITY, keys.identities(rows[KEY])), schema))
        return use(IndexReader(pa.BufferReader(self.store(file, builder)), self._name(file), schema, gap))

    def scan(self, file: DataFile | TableFile) -> Iterator[pa.RecordBatch]:
        """Yield the indexed columns of all rows. Unlike reading the file, this decodes no key."""
        return (rows for _, rows in self.read(file, IndexReader.scan))

    def _rows(self, file: DataFile | TableFile) -> Iterator[pa.RecordBatch]:
        if isinstance(file, DataFile):
            yield from self.reader.record_columns(file, RECORD.names)
            return
        for notes in read_parquet(self.reader.storage, file.path, NOTE):
            yield notes.set_column(NOTE.get_field_index(SEEN), SEEN, notes[SEEN].fill_null(version_of(file.path)))


@cache
def _sample_hash() -> int:
    """Identify the hash function, which a later release of pandas could change."""
    return int(hashes_of(pa.record_batch({KEY: [b"key"], IDENTITY: [b"r\0\xff a sample key"]}))[0][0])
