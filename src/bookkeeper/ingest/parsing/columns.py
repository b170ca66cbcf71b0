"""Derives one schema for the files of an ingest, matching their columns by name."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

import pyarrow as pa

from ...spark.errors import JobError
from .inference import MAX_FIELDS, ValueSummary
from .matching import FileColumns
from .parquet_rows import common_type, evolved_type, without_nulls

Types = Mapping[str, pa.DataType]
MAX_REFUSALS = 10


@dataclass
class Columns:
    """The column names, types and value summaries of a set of files, from which their schema is derived."""

    observed: defaultdict[str, ValueSummary] = field(default_factory=lambda: defaultdict(ValueSummary))
    """A summary of the values of each column, in the order in which the columns appear."""
    typed: dict[tuple[str, pa.DataType], str] = field(default_factory=dict)
    """The names and types that Parquet files declare, each with the first such file."""
    needs_spark: str | None = None
    """A file that only Spark's reader can decode."""
    warnings: list[str] = field(default_factory=list)
    files: defaultdict[str, FileColumns] = field(default_factory=lambda: defaultdict(FileColumns))

    @property
    def has_too_many_keys(self) -> bool:
        return len(self.observed) > MAX_FIELDS

    def merge(self, later: Columns) -> Columns:
        for name, each in later.observed.items():
            self.observed[name].merge(each)
        for name, columns in later.files.items():
            self.files[name].add(columns.names, always=columns.always)
        self.typed = later.typed | self.typed
        self.needs_spark = self.needs_spark or later.needs_spark
        self.warnings += later.warnings
        return self

    def schema(
        self, declared: Types, earlier: Types, *, json: bool, typed: bool, inferred: Collection[str] = ()
    ) -> pa.Schema:
        """Return the schema for reading the source files: the `earlier` columns, then new ones. Raises `JobError`.

        The user's `declared` types take precedence. If the target stream has a row schema (`typed`), only the columns
        whose types were `inferred` by ingest may be widened. Column names are case-insensitive, except in JSON.
        """
        if self.has_too_many_keys and json:
            raise JobError(f"the files have more than {MAX_FIELDS:,} different keys; ingest them as unchanged JSON")
        spellings: dict[str, list[str]] = {}
        for name in dict.fromkeys([*earlier, *self.observed, *declared]):
            spellings.setdefault(name if json else name.lower(), []).append(name)
        fields, refusals = {}, list[str]()
        for names in spellings.values():
            name, seen = names[0], [each for each in names if each in self.observed]
            if given := [declared[each] for each in names if each in declared]:
                fields[name] = given[0]
                if not seen:
                    self.warnings.append(f"no new file has the schema's column {name}, so it is null")
            elif not seen:
                fields[name] = earlier[name]
            elif not (typed and json) or name in earlier or not self.observed[name].is_empty:
                fields[name] = self._type(
                    seen, earlier.get(name) if typed else None, strict=typed and json, widen=name.lower() in inferred
                )
                if fields[name] == pa.string() and earlier.get(name) != pa.string():
                    refusals += self._review_text(seen)
            for path in self.observed[name].omitted(name, fields.get(name)) if json and seen else ():
                self.warnings.append(
                    f"{path} is always empty, so it is null until a value or the schema gives its type"
                )
        if refusals:
            raise JobError("\n".join(refusals[:MAX_REFUSALS]))
        if typed:
            self._refuse_case_clash(fields)
        return pa.schema(fields)

    def _type(self, names: list[str], stored: pa.DataType | None, *, strict: bool, widen: bool) -> pa.DataType:
        if in_files := [(file, kind) for (name, kind), file in self.typed.items() if name in names]:
            found = pa.null() if stored is None else stored
            for file, kind in sorted(in_files, key=lambda each: each[0]):
                try:
                    found = common_type(found, kind) if stored is None else evolved_type(found, kind, widen=widen)
                except ValueError as error:
                    raise JobError(f"{file}: the column {names[0]} {error}") from None
            return without_nulls(found)
        try:
            return self._merged(names).type(names[0], stored, strict=strict, widen=widen)
        except ValueError as error:
            raise JobError(f"the column {error}") from None

    def _merged(self, names: list[str]) -> ValueSummary:
        merged = ValueSummary()
        for name in names:
            merged.merge(self.observed[name])
        return merged

    def _review_text(self, names: list[str]) -> list[str]:
        """Return the reason, if any, not to infer a new column as text."""
        summary = self._merged(names)
        if refusal := summary.refusal(names[0]):
            return [refusal]
        if summary.texts and (warning := summary.texts.warning(names[0])):
            self.warnings.append(warning)
        return []

    def _refuse_case_clash(self, fields: Types) -> None:
        first: dict[str, str] = {}
        for name in fields:
            if (other := first.setdefault(name.lower(), name)) != name:
                where = next((f"{file}, line {line}: " for file, line in self.observed[name].kinds.values()), "")
                raise JobError(f"{where}the columns {other} and {name} differ only in case; rename one of them")
