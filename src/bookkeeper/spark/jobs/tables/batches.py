"""Stores one batch of records in a table, and its dead letters in another."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from pyroaring import BitMap64

from .... import SchemaError
from ....streams.rows.evolution import changes
from ....streams.rows.types import DataType, leaves, struct_of
from ...errors import OptionError
from ...streaming.partitions import Partition
from .columns import (
    NESTED,
    OFFSET,
    PARTITION,
    STRING,
    TXID,
    VOID,
    Columns,
    advice,
    overlap,
    retyped,
    storable,
    walk,
)
from .conversions import TIMES, Targets
from .decoding import LEGACY_NOTICE, Decoding
from .erasure import purge_marked_rows
from .exchange import RowNumbers
from .failures import CommitConflictError
from .formats import DataFile
from .key_audit import with_keys
from .latest import store_latest
from .layout import TableFile, packed, total_size
from .long_values import LongValues
from .naming import ICEBERG_RESERVED
from .omission import Omission, key_field_error
from .plan import IDENTITY, LATEST, PartitionBy, TablePlan, parse_partitions
from .rows import RowReader, read_staged
from .source import Batch, estimated_size, read_options
from .state import State
from .storage import Storage
from .table import Edit, Table, with_present_names
from .tasks import Input, Staged, Staging

_PARTITION_TYPES = {IDENTITY: ("string", "int", "bigint", "boolean", "date"), "hour": TIMES[1:]}


class Stored(NamedTuple):
    """The result of a committed batch."""

    records: int
    dead_letters: int
    unavailable_values: int
    doubtful_nulls: int
    schema_changes: tuple[str, ...]
    key_warnings: tuple[str, ...]


@dataclass(frozen=True)
class BatchWriter:
    """Writes batches to a loaded table. If the options are `shared` by several, they may name columns that it lacks."""

    plan: TablePlan
    declared: DataType
    table: Table
    dead_letters: Table | None
    shared: bool

    def decoding(self) -> Decoding:
        """Return how records become rows of the table with its declared columns. Raises `OptionError`."""
        plan, table = self.plan, self.table
        omission = Omission(table.omitted())
        state, declared = (
            with_present_names(table.state, table.naming, table.values),
            table.naming.of_type(omission.of_type(self.declared)),
        )
        texts = {path: kind for path, kind in leaves(declared) if kind == STRING}
        stored = retyped(table.values, dict.fromkeys(state.untyped, VOID) | texts)
        if omission.of_type(stored) != stored:
            table.notify("older rows keep the fields that are now omitted; set those columns to null with UPDATE")
        try:
            every = Columns(stored, frozenset(state.large)).merged(Columns(declared))
        except SchemaError as error:
            raise OptionError(f"the declared schema does not fit the table: {error}, or use a new table") from None
        inferred = frozenset(state.inferred).difference(dict(leaves(declared)))
        units = {table.naming.of_path(name): unit for name, unit in plan.epoch_units.items()}
        times = {path for path, kind in leaves(every.row) if kind.name in TIMES}
        if not self.shared and (others := units.keys() - times - {""}):
            raise OptionError(
                f"{min(others)} has an epoch unit, but is no time; {advice((*min(others).split('.'),), 'timestamp')}"
            )
        if state.legacy and plan.debezium:
            table.notify(LEGACY_NOTICE)
        return Decoding(
            replace(every, row=overlap(every.row, stored)) if self.shared else every,
            Targets(every.row, inferred, units),
            table.naming,
            debezium=plan.debezium,
            latest=plan.mode == LATEST,
            dead_letters=self.dead_letters is not None,
            legacy=state.legacy,
            unique_paths=plan.format == "iceberg",
            never_empty=table.format.never_empty(self._requested_partitions()),
            omission=omission,
            unchecked=omission.names.difference(state.checked_fields or ()),
        )

    def store(self, batch: Batch, subscriber: str) -> Stored:
        """Commit a batch together with its end offset.

        If it needs a rewrite of the table, that is committed first, at the old offset. The batch then starts again,
        exactly as after a crash. Types only widen, so this ends.
        """
        old, start = self.table.format.row, self.table.state.offset
        while (stored := self._store_or_reshape(batch, subscriber, old)) is None:
            if self.table.state.offset != start:
                raise CommitConflictError(f"another writer has changed the table {self.table.format.name}")
            self.table.drop_staged()
        return stored

    def _store_or_reshape(self, batch: Batch, subscriber: str, old: DataType) -> Stored | None:
        plan, table = self.plan, self.table
        reads = read_options(plan, headers=table.state.options.get("headers") or plan.debezium)
        decoding = replace(self.decoding(), schemas=batch.schemas, topic=reads.topics is not None)
        version = table.next_version()
        columns, staged = self._stage(
            Staging(table.format.storage, version, reads, decoding, plan.registry, batch.shards), batch.partitions
        )
        for notice in {notice for each in staged for notice in each.notices}:
            table.notify(notice)
        row, state = self._evolved(columns, decoding.targets)
        state = self._with_checked_fields(state, decoding.unchecked, staged)
        has_rows = bool(columns.row.fields) and any(each.files for each in staged)
        if (partitions := self._new_partitions(row, has_rows=has_rows)) is not None:
            state = replace(state, options={**state.options, "partition_by": plan.partition_by})
        files, missing = table.format.prepare(row, partitions, {}), 0
        if files.replaces_all and (table.state.offset or table.format.file_count()):
            table.reshape(files, state)
            return None
        state, doubtful = self._report_doubtful_nulls(state, staged)
        letters = [file for each in staged for file in each.dead_letter_files]
        replaying = state.replaying and (batch.complete_as_of is None or bool(letters))
        state = replace(
            state, subscriber=subscriber, offset=batch.end.to_json(), dead_letters=letters, replaying=replaying
        )
        warnings: list[str] = []
        if plan.mode == LATEST:
            state, warnings = with_keys(table, state, staged)
            missing = store_latest(table, batch, version, files, state, staged)
        else:
            table.commit(version, files, state, Edit(packed(Input(file) for each in staged for file in each.files)))
        records, dead = sum(each.records for each in staged), sum(each.dead_letters for each in staged)
        return Stored(records, dead, missing, doubtful, tuple(changes(old, row)), tuple(warnings))

    def _with_checked_fields(self, state: State, unchecked: frozenset[str], staged: Sequence[Staged]) -> State:
        """Remember the omitted fields that differ from the key. Raises `JobError` if one has always equalled it."""
        seen = {pair for each in staged for pair in each.equals_key}
        for name in sorted(unchecked):
            if (name, False) in seen:
                state = replace(state, checked_fields=[*(state.checked_fields or ()), name])
            elif (name, True) in seen:
                files = (file for each in staged for file in (*each.files, *each.dead_letter_files))
                self.table.format.storage.delete(file.path for file in files)  # no later run may come to do so
                raise key_field_error(name)
            elif not self.shared and any(each.files for each in staged):
                self.table.notify(f"the first records have no value in the omitted field {name}; check its name")
        return state

    def _report_doubtful_nulls(self, state: State, staged: Sequence[Staged]) -> tuple[State, int]:
        """Warn of nulls that may stand for long values. Returns the state with the long fields, and the count."""
        seen, total = LongValues(state.long_fields), 0
        for each in staged:
            seen.merge(each.long_values)
        for name, count in seen.doubtful_nulls().items():
            if column := self.table.naming.column((), name):
                total += count
                self.table.notify(
                    f"nulls in the column {column} may be wrong, because Debezium can send null for an unchanged long "
                    "value; if the source is a PostgreSQL table without REPLICA IDENTITY FULL, set that and take a "
                    "new snapshot"
                )
        return replace(state, long_fields=seen.fields), total

    def _stage(self, staging: Staging, units: Sequence[Partition]) -> tuple[Columns, list[Staged]]:
        """Run the staging tasks, and merge their columns. A task whose new columns conflict with those of another runs
        again with the merged ones, and then rejects the records at fault."""
        columns, accepted = staging.decoding.columns, list[Staged]()
        while units:
            again = []
            staging = replace(staging, decoding=replace(staging.decoding, columns=columns))
            for unit, result in zip(units, self.table.run(units, staging, estimated_size(units)), strict=True):
                try:
                    columns = columns.merged(result.columns, unique_paths=staging.decoding.unique_paths)
                    accepted.append(result)
                except SchemaError:
                    again.append(unit)
            assert len(again) < len(units), "the first result extends the columns that its task was given"
            units = again
        return columns, accepted

    def _evolved(self, columns: Columns, targets: Targets) -> tuple[DataType, State]:
        """Return the table's columns after a batch, and the state that describes them."""
        state, columns = self.table.state, columns.merged(Columns(overlap(targets.row, columns.row)))
        kinds = ((name, storable(kind, keep_empty=not state.legacy)) for name, kind in columns.row.fields)
        values = struct_of((name, kind) for name, kind in kinds if kind is not None)
        if state.legacy and values.fields and values != storable(columns.row, keep_empty=True):
            self.table.notify(LEGACY_NOTICE)
        found = dict(walk(columns.row))
        untyped = [".".join(path) for path, _ in walk(values) if found.get(path) == VOID]
        inferred = [
            ".".join(path) for path, kind in walk(values) if kind.name not in NESTED and not targets.is_declared(path)
        ]
        return self.table.with_values(values), replace(
            state, large=sorted(columns.large), inferred=inferred, untyped=untyped
        )

    def _requested_partitions(self) -> list[PartitionBy] | None:
        """Return the partitions of the option, unless they were applied before and now belong to the owner."""
        table, text = self.table, self.plan.partition_by
        if text is None or text == table.state.options.get("partition_by"):
            return None
        own = table.names | {name: name for name in table.names.values()}
        return [
            PartitionBy(how, own.get(name) or table.naming.column((), name) or name)
            for how, name in parse_partitions(text)
        ]

    def _new_partitions(self, row: DataType, *, has_rows: bool) -> list[PartitionBy] | None:
        wanted, kinds = self._requested_partitions(), dict(row.fields)
        for transform, name in wanted or ():
            allowed = _PARTITION_TYPES.get(transform, TIMES)
            if name not in kinds:
                if has_rows and not self.shared:
                    raise OptionError(
                        f"there is no column {name} to partition by; check its name, or {advice((name,), 'TYPE')}"
                    )
                if has_rows:
                    self.table.notify(f"it is not partitioned, because it has no column {name}")
                return None
            if kinds[name].name not in allowed:
                remedy = (
                    f"use day({name})"
                    if kinds[name].name in TIMES
                    else f"declare it as {' or '.join(allowed)} with --schema"
                )
                raise OptionError(f"cannot partition in this way by the column {name} of type {kinds[name]}; {remedy}")
        return wanted

    def finish(self) -> bool:
        """Do the work that follows a commit. It is repeated after a crash, so each step is idempotent.

        Returns whether some remains.
        """
        self._deliver_dead_letters()
        more = purge_marked_rows(self.table)
        self.table.merge_small_files()
        self.table.drop_staged()
        if self.plan.format == "iceberg" and (names := ICEBERG_RESERVED.intersection(self.table.format.schema.names)):
            self.table.notify(
                f"Spark cannot read {', '.join(sorted(names))}, which Iceberg reserves; add --portable-names to rename"
            )
        return more

    def _deliver_dead_letters(self) -> None:
        table, target = self.table, self.dead_letters
        if not (staged := table.state.dead_letters):
            return
        if target is None:
            raise OptionError("the last run has left dead letters undelivered; name their table again")
        target.load()
        if list(target.state.delivered) != (paths := [file.path for file in staged]):
            storage, repeated = table.format.storage, [RowNumbers()] * len(staged)
            if table.state.replaying:
                files = target.format.files()
                work = partial(_delivered, target.reader, files, storage)
                repeated = table.run(staged, work, total_size(staged, files))
            units = packed(Input(file, rows, storage) for file, rows in zip(staged, repeated, strict=True))
            target.commit(
                target.next_version(), target.unchanged_layout(), replace(target.state, delivered=paths), Edit(units)
            )

    def forget_dead_letters(self) -> None:
        """Drop the staged dead letters. That waits for the next step, in case their commit is overwritten."""
        if self.dead_letters is not None and self.table.state.dead_letters:
            self._deliver_dead_letters()
            self.dead_letters.merge_small_files()
            self.table.rearrange(replace(self.table.state, dead_letters=()))


def _delivered(reader: RowReader, files: Sequence[DataFile], storage: Storage, staged: TableFile) -> RowNumbers:
    """Return the staged dead letters that their table has already."""
    names = [PARTITION, OFFSET, TXID]
    letters = (row for batch in read_staged(storage, staged, names) for row in batch.select(names).to_pylist())
    numbers = {(*row.values(),): number for number, row in enumerate(letters)}
    stored = (
        (*row.values(),) for file in files for batch in reader.record_columns(file, names) for row in batch.to_pylist()
    )
    return RowNumbers.of(BitMap64([numbers[place] for place in stored if place in numbers]))
