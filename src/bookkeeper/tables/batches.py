"""Stores one batch of records in a table, and its dead letters in another."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from pyroaring import BitMap64

from .. import SchemaError
from ..spark.errors import JobError, OptionError
from ..spark.streaming.partitions import Partition
from ..streams.rows.evolution import changes
from ..streams.rows.types import DataType, leaves, struct_of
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
from .doubts import ABSENT, NULLS, Doubt
from .erasure import purge_marked_rows
from .failures import CommitConflictError
from .formats.api import DataFile, FileLayout
from .naming import ICEBERG_RESERVED
from .ordering import Order, Place
from .plan import IDENTITY, LATEST, PartitionBy, TablePlan, parse_partitions
from .rows import RowReader, read_staged
from .serde.conversions import TIMES, Targets
from .serde.decoding import LEGACY_NOTICE, Decoding
from .serde.long_values import LongValues
from .serde.omission import Omission, key_field_error
from .siblings import Siblings
from .source import Batch, Source, estimated_size, read_options
from .state import State
from .storage.exchange import RowNumbers
from .storage.files import Storage
from .storage.layout import STAGING, TableFile, packed, total_size, version_of
from .table import Edit, Table, with_present_names
from .tasks import Input, Staged, Staging
from .upsert.change_audit import ChangeAudit
from .upsert.key_audit import change_comparison, with_keys
from .upsert.latest import store_latest

log = logging.getLogger(__name__)

_PARTITION_TYPES = {IDENTITY: ("string", "int", "bigint", "boolean", "date"), "hour": TIMES[1:]}


class Stored(NamedTuple):
    """The result of a committed batch."""

    records: int
    dead_letters: int
    unavailable_values: int
    doubtful_nulls: int
    schema_changes: tuple[str, ...]


@dataclass(frozen=True)
class BatchWriter:
    """Writes batches to a loaded table. Only the tables of a pattern have `siblings`."""

    plan: TablePlan
    declared: DataType
    table: Table
    dead_letters: Table | None
    siblings: Siblings | None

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
        if not self.plan.shared and (others := units.keys() - times - {""}):
            raise OptionError(
                f"{min(others)} has an epoch unit, but is no time; {advice((*min(others).split('.'),), 'timestamp')}"
            )
        if state.legacy and plan.debezium:
            table.notify(LEGACY_NOTICE)
        return Decoding(
            replace(every, row=overlap(every.row, stored)) if self.plan.shared else every,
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
            unseen=omission.names.difference(state.checked_fields or (), state.seen_fields or ()),
            carried=self._carried(LongValues(state.long_fields)),
        )

    def _carried(self, seen: LongValues) -> frozenset[str]:
        """Return the fields in which a null leaves the earlier value, at least until it is checked."""
        table, omission = self.table, Omission(self.table.omitted())
        fields = set()
        for field in seen.without_placeholder() if self.plan.mode == LATEST else ():
            column = table.naming.column((), field)
            if column and not omission.omits(field) and table.accepted().meaning_of_nulls(column) != NULLS:
                fields.add(field)
        return frozenset(fields)

    def store(self, source: Source, batch: Batch, subscriber: str) -> Stored:
        """Commit a batch together with its end offset. Raises `DoubtError` if the table may then be wrong.

        If it needs a rewrite of the table, another comparison of keys or a column for the source tables, that is
        committed first, at the old offset. The batch then starts again, exactly as after a crash. None of those is ever
        undone, and types only widen, so this ends.
        """
        old, start = self.table.format.row, self.table.state.offset
        while (stored := self._attempt(source, batch, subscriber, old)) is None:
            if self.table.state.offset != start:
                raise CommitConflictError(f"another writer has changed the table {self.table.format.name}")
            self.table.drop_staged()
        return stored

    def _attempt(self, source: Source, batch: Batch, subscriber: str, old: DataType) -> Stored | None:
        plan, table = self.plan, self.table
        reads = read_options(plan, headers=table.state.options.get("headers") or plan.debezium)
        decoding = replace(self.decoding(), schemas=batch.schemas, topic=reads.topics is not None)
        version = table.next_version()
        staging = Staging(table.format.storage, version, reads, decoding, plan.schemas, table.comparison, batch.shards)
        staging, columns, staged = self._stage_with_long_values(staging, batch.partitions)
        for notice in {notice for each in staged for notice in each.notices}:
            table.notify(notice)
        audit = ChangeAudit(table, Order(batch.growths), staged, partial(self._refreshes, source, batch, staging))
        row, state = self._evolved(columns, decoding.targets)
        has_rows = bool(columns.row.fields) and any(each.files for each in staged)
        with _unstaged_on_error(staging):
            state = self._with_checked_fields(state, staging, staged, columns.row, has_rows=has_rows)
        state = replace(state, started_ms=state.started_ms if state.offset else batch.planned_ms)
        if not source.holds_retention:
            for stream in source.compacted_unread(batch.start, state.started_ms, only_deletions=plan.mode == LATEST):
                source.report_compaction(stream)
        if (partitions := self._new_partitions(row, has_rows=has_rows)) is not None:
            state = replace(state, options={**state.options, "partition_by": plan.partition_by})
        with _unstaged_on_error(staging):
            audited = self._audited(audit, state, row) if plan.mode == LATEST else state
        if audited is None:
            return None
        files = table.format.prepare(row, partitions, {})
        if files.replaces_all and (table.state.offset or table.format.file_count()):
            table.reshape(files, state)
            return None
        state = replace(self._with_dead_letters(audited, batch, staged), subscriber=subscriber)
        missing, doubtful = self._commit(audit, batch, staging, files, replace(state, offset=batch.end.to_json()))
        records, dead = sum(each.records for each in staged), sum(each.dead_letters for each in staged)
        return Stored(records, dead, missing, doubtful, tuple(changes(old, row)))

    def _audited(self, audit: ChangeAudit, state: State, row: DataType) -> State | None:
        """Check a batch's keys and columns. Returns None if the table had to change first."""
        if change_comparison(self.table, audit.staged):
            return None
        state = with_keys(self.table, state, audit.staged)
        if (sources := audit.merged()) is None:
            return state
        if audit.needs_labels(sources):
            self.table.commit_options({"source_tables": True})
            return None
        state = audit.check_omitted(replace(state, sources=sources))
        return audit.check_columns(state, dict(row.fields))

    def _refreshes(self, source: Source, batch: Batch, staging: Staging) -> Iterator[list[tuple[str, Place]]]:
        for later in source.batches_after(batch.end):
            task = replace(staging, decoding=replace(staging.decoding, schemas=later.schemas))
            found = self.table.run(later.partitions, task.refreshes, estimated_size(later.partitions))
            yield [each for some in found for each in some]

    def _with_dead_letters(self, state: State, batch: Batch, staged: Sequence[Staged]) -> State:
        letters = [file for each in staged for file in each.dead_letter_files]
        is_rebuilt = not state.offset and self.dead_letters is not None and self.dead_letters.format.file_count() > 0
        replaying = (state.replaying or is_rebuilt) and (batch.complete_as_of is None or bool(letters))
        return replace(state, dead_letters=letters, replaying=replaying)

    def _commit(
        self, audit: ChangeAudit, batch: Batch, staging: Staging, files: FileLayout, state: State
    ) -> tuple[int, int]:
        """Returns how many omitted values the table did not have, and how many stored nulls are doubtful."""
        table, seen = self.table, self._long_values(audit.staged)
        state = replace(state, long_fields=seen.fields)
        columns = {field: table.naming.column((), field) or "" for field in seen.without_placeholder()}
        nulls = Counter({columns[field]: count for field, count in seen.doubtful_nulls().items() if columns[field]})
        if self.plan.mode != LATEST:
            units = packed(Input(file) for each in audit.staged for file in each.files)
            table.commit(staging.version, files, state, Edit(units))
            return self._report_nulls(Counter(), nulls)
        meanings = {column: table.accepted().meaning_of_nulls(column) for column in columns.values()}
        for column in nulls:
            if (meaning := meanings[column]) is not None:
                state = table.with_accepted(state, meaning, column)
        carried = {columns[field] for field in staging.decoding.carried & columns.keys()}
        undecided = frozenset(column for column in carried if meanings[column] is None)
        missing = store_latest(audit, batch, staging.version, files, state, undecided)
        doubtful = Counter({column: count for column, count in missing.items() if column in carried})
        return self._report_nulls(missing - doubtful, doubtful)

    def _report_nulls(self, missing: Counter[str], doubtful: Counter[str]) -> tuple[int, int]:
        for column, count in missing.items():
            log.warning(
                "table %s: Debezium omitted the column %s of %d rows, and there is no earlier value, so it is null; "
                "unless that arrives late, take a new snapshot", self.table.format.name, column, count,
            )  # fmt: skip
        for column in doubtful:
            self.table.notify(
                f"nulls in the column {column} may be wrong, because Debezium can send null for an unchanged long "
                "value; if the source is a PostgreSQL table without REPLICA IDENTITY FULL, set that and take a new "
                "snapshot"
            )
        return missing.total(), doubtful.total()

    def _with_checked_fields(
        self, state: State, staging: Staging, staged: Sequence[Staged], row: DataType, *, has_rows: bool
    ) -> State:
        """Remember the omitted fields that records have, and that differ from the key.

        Raises `JobError` if one has always equalled the key, or if no record has had it, as after a misspelling.
        """
        samples = {pair for each in staged for pair in each.equals_key}
        for name in sorted(staging.decoding.unchecked):
            if (name, False) in samples:
                state = replace(state, checked_fields=[*(state.checked_fields or ()), name])
            elif (name, True) in samples:
                raise key_field_error(name)
        seen = {name for each in staged for name in each.seen}
        if self.siblings is not None:
            self.siblings.add_seen(seen)
            seen |= self.siblings.seen() & staging.decoding.unseen
        if has_rows or any(each.dead_letters for each in staged):
            state = self.table.despite([_absence(name, row) for name in sorted(staging.decoding.unseen - seen)], state)
            seen = set(staging.decoding.unseen)
        return replace(state, seen_fields=sorted(seen.union(state.seen_fields or ())) or None)

    def _long_values(self, staged: Sequence[Staged]) -> LongValues:
        seen = LongValues(self.table.state.long_fields)
        for each in staged:
            seen.merge(each.long_values)
        return seen

    def _stage_with_long_values(
        self, staging: Staging, units: Sequence[Partition]
    ) -> tuple[Staging, Columns, list[Staged]]:
        """Stage a batch, and once more if it is the first to show what the nulls of some field can stand for."""
        columns, staged = self._stage(staging, units)
        seen = self._long_values(staged)
        carried = self._carried(seen)
        if not (carried ^ staging.decoding.carried) & seen.with_nulls():
            return staging, columns, staged
        staging = replace(staging, decoding=replace(staging.decoding, carried=carried))
        return staging, *self._stage(staging, units)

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
                if has_rows and not self.plan.shared:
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


@contextmanager
def _unstaged_on_error(staging: Staging) -> Iterator[None]:
    """Delete the staged values if the job stops. They may be personal data, and no later run may come to do it."""
    try:
        yield
    except JobError:
        storage = staging.storage
        storage.delete([path for path in storage.listing(STAGING) if version_of(path) == staging.version])
        raise


def _absence(name: str, row: DataType) -> Doubt:
    field = name.rpartition(".")[2]
    namesakes = [
        ".".join(part for part in path if part != "element") for path, _ in walk(row) if path[-1].lower() == field
    ]
    if namesakes:
        text = (
            f"no record has had the omitted field {name}, but they have {', '.join(namesakes)}; for change events, use "
            f"--debezium and a new table, and otherwise omit those paths and add --stop-omitting '{name}'. To store "
            "their values, pass"
        )
        return Doubt(ABSENT, name, text)
    text = (
        f"no record has had the omitted field {name}; if that is misspelled, correct --omit and add --stop-omitting "
        f"'{name}', and if it is right, pass"
    )
    return Doubt(ABSENT, name, text)


def _delivered(reader: RowReader, files: Sequence[DataFile], storage: Storage, staged: TableFile) -> RowNumbers:
    """Return the staged dead letters that their table has already."""
    names = [PARTITION, OFFSET, TXID]
    letters = (row for batch in read_staged(storage, staged, names) for row in batch.select(names).to_pylist())
    numbers = {(*row.values(),): number for number, row in enumerate(letters)}
    stored = (
        (*row.values(),) for file in files for batch in reader.record_columns(file, names) for row in batch.to_pylist()
    )
    return RowNumbers.of(BitMap64([numbers[place] for place in stored if place in numbers]))
