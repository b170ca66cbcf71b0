"""What the job remembers with each version of a table (spec streams §18.9)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from ..record_format import RecordFormat, Style
from ..spark.errors import JobError
from .ordering import Place
from .serde.key_kinds import KeyKind
from .source_tables import SourceTables
from .storage.layout import TableFile

VERSION = 3


@dataclass(frozen=True)
class State:
    """The state of a table. Columns are named by their dotted paths."""

    job: Mapping[str, Any]
    """The arguments that must not change between runs."""
    subscriber: str = ""
    offset: Mapping[str, Any] | None = None
    """The position after the table's rows, in the JSON of a streaming query's offset."""
    large: Sequence[str] = ()
    """The value of `Columns.large`."""
    tombstones: Sequence[TableFile] = ()
    """The files of notes on recent changes."""
    dead_letters: Sequence[TableFile] = ()
    """The staged dead letters of this version's batch, unless it is known that their table has them."""
    delivered: Sequence[str] = ()
    """In a dead-letter table: the staged files that were appended last."""
    v: int = VERSION
    """Version 1 lacks the following fields. Versions 2 and 3 have the same fields."""
    legacy: bool = False
    """Whether release 0.4.0 has stored rows, whose types then stay."""
    options: Mapping[str, Any] = field(default_factory=dict)
    """The last value of each option that changes the table. It is applied again only if it differs."""
    inferred: Sequence[str] = ()
    """The value of `Targets.inferred`."""
    untyped: Sequence[str] = ()
    """The elements that are `string` only until they get their first value."""
    key_columns: Sequence[str] | None = None
    truncation: Place | None = None
    """The last truncation, as release 0.7.0 knows it. It counts only while `sources` is None."""
    pending: Sequence[TableFile] = ()
    """The rows of key changes whose other half has not arrived."""
    spare_files: int = 0
    """How many files can be added before a partition may have too many small ones."""
    replaying: bool = False
    """Whether records are read again after a rollback or for a new table, so that their dead letters may exist."""
    long_fields: Mapping[str, bool] = field(default_factory=dict)
    """The value of `LongValues.fields`."""
    audited: bool | None = None
    """Whether the statistics of all files are known to be true. Release 0.5.0 drops this field when it commits."""
    checked_fields: Sequence[str] | None = None
    """The omitted fields that had a value other than the key."""
    key_kinds: Sequence[str] | None = None
    """The kinds of keys that release 0.7.0 has stored. Release 0.6.0 drops this field and the next two."""
    key_names: Sequence[str] | None = None
    """Every name that a primary key of one column has had."""
    duplicate_keys: int | None = None
    """How many primary keys had several rows at the last audit."""
    key_encodings: Sequence[KeyKind] | None = None
    """The kinds of all keys that were stored. Release 0.7.0 drops this field and the later ones when it commits."""
    compares_fields: bool | None = None
    """Whether the table has changed to `Comparison.FIELDS`."""
    missed_keys: bool | None = None
    """Whether an earlier release has stored kinds of keys that it could not compare."""
    sources: SourceTables | None = None
    seen_fields: Sequence[str] | None = None
    """The omitted fields that a record has had, or with a pattern, a record of another topic."""
    started_ms: int | None = None
    """A time on the cluster's clock before the first record was read."""
    lost_commit: int | None = None
    """The number of an owner's commit that has no effect, until the owner has accepted that."""

    def text(self) -> str:
        """Encode the state in the current version, whichever it was read in."""
        return STATE.encode(replace(self, v=VERSION)).decode()


_ADDED = (
    "legacy",
    "options",
    "inferred",
    "untyped",
    "key_columns",
    "truncation",
    "pending",
    "spare_files",
    "replaying",
    "long_fields",
    "audited",
    "checked_fields",
    "key_kinds",
    "key_names",
    "duplicate_keys",
    "key_encodings",
    "compares_fields",
    "missed_keys",
    "sources",
    "seen_fields",
    "started_ms",
    "lost_commit",
)
STATE = RecordFormat(State, "state of the table", Style.COMPACT, JobError, optional=_ADDED, latest=VERSION)
