"""Stores one batch of records in a table, and its dead letters in another."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace

from .... import SchemaError
from ....streams.internal import DataType, changes, struct_of
from ...errors import OptionError
from ...streaming.partitions import Partition
from ...streaming.stream_options import StreamOptions
from .columns import DELETED, RECORD_COLUMNS, Columns, is_widened, storable
from .decoding import DEAD_LETTER, Decoding
from .layout import Bucket, TableFile, bucket_count, bucket_of
from .plan import LATEST, TablePlan
from .source import Batch
from .table import RunTasks, State, Table
from .tasks import Piece, Rewrite, Staged, Staging

TOMBSTONE_SECONDS = 86_400
"""How long a deleted key is remembered at least. The clocks of the job and the writers may differ by less."""
COMPRESSION = 4
"""By how much Parquet is assumed to shrink records, in order to choose the number of buckets."""


def record_columns(mode: str) -> DataType:
    """Return the columns that a table has besides those of the values."""
    return struct_of(each for each in RECORD_COLUMNS.items() if mode != LATEST or each[0] != DELETED)


@dataclass(frozen=True)
class Stored:
    """The result of a committed batch."""

    records: int
    dead_letters: int
    schema_changes: tuple[str, ...]


@dataclass(frozen=True)
class BatchWriter:
    """Writes batches to a loaded table."""

    plan: TablePlan
    reads: StreamOptions
    declared: Columns
    table: Table
    dead_letters: Table | None
    run: RunTasks

    def columns(self) -> Columns:
        """Return the table's value columns, merged with the declared ones. Raises `OptionError`."""
        row = struct_of(each for each in self.table.format.row.fields if each[0] not in RECORD_COLUMNS)
        try:
            return Columns(row, frozenset(self.table.state.large)).merged(self.declared)
        except SchemaError as error:
            raise OptionError(f"the declared schema does not fit the table: {error}") from None

    def store(self, batch: Batch, subscriber: str) -> Stored:
        """Commit a batch together with its end offset."""
        table, latest = self.table, self.plan.mode == LATEST
        version, old = table.next_version(), table.format.row
        files = [*table.format.files, *table.state.tombstones] if latest else []
        incoming = len(batch.partitions) * self.reads.reads.target_partition_bytes // COMPRESSION
        buckets = bucket_count(files, incoming) if latest else 1
        moved = [file for file in files if (bucket := bucket_of(file.path)) is None or bucket.total != buckets]
        plan, topic = self.plan, self.reads.topics is not None
        decoding = Decoding(
            self.columns(), batch.schemas, plan.registry, plan.debezium, latest, bool(plan.dead_letters), topic
        )
        staging = Staging(table.format.location, version, self.reads, decoding, buckets)
        columns, staged = self._stage(staging, [*batch.partitions, *moved])
        values = dict((storable(columns.row) or struct_of([])).fields)
        row = struct_of((dict(old.fields) | values | dict(record_columns(plan.mode).fields)).items())
        letters = [each.dead_letter_file for each in staged if each.dead_letter_file]
        state = State(table.state.job, subscriber, batch.end.to_json(), sorted(columns.large), dead_letters=letters)
        if latest:
            units = self._buckets(staged, [file for file in files if file not in moved], buckets, is_widened(old, row))
            # Only after reading to the end is it certain that no older record of a deleted key is still to come.
            horizon = -1 if batch.complete_as_of is None else int((batch.complete_as_of - TOMBSTONE_SECONDS) * 1000)
            written = table.write(self.run, version, row, units, horizon)
            table.commit(version, row, state, written, [*moved, *(file for unit in units for file in unit.replaced)])
        else:
            table.append(self.run, version, row, state, staging.location, [each.file for each in staged if each.file])
        records, dead = sum(each.records for each in staged), sum(each.dead_letters for each in staged)
        return Stored(records, dead, tuple(changes(old, row)))

    def _stage(self, staging: Staging, units: Sequence[Partition | TableFile]) -> tuple[Columns, list[Staged]]:
        """Run the staging tasks, and merge their columns. A task whose new columns conflict with those of another runs
        again with the merged ones, and then rejects the records at fault."""
        columns, accepted = staging.decoding.columns, list[Staged]()
        while units:
            again = []
            staging = replace(staging, decoding=replace(staging.decoding, columns=columns))
            for unit, result in zip(units, self.run(units, staging), strict=True):
                try:
                    columns = columns.merged(result.columns)
                    accepted.append(result)
                except SchemaError:
                    again.append(unit)
            assert len(again) < len(units), "the first result extends the columns that its task was given"
            units = again
        return columns, accepted

    def _buckets(self, staged: Sequence[Staged], files: Sequence[TableFile], total: int, every: bool) -> list[Rewrite]:
        """Plan to rewrite each bucket that has staged rows, or `every` bucket."""
        pieces: dict[Bucket | None, list[Piece]] = defaultdict(list)
        stored: dict[Bucket | None, list[TableFile]] = defaultdict(list)
        for each in staged:
            for number, batches in each.buckets.items():
                assert each.file is not None
                pieces[Bucket(number, total)].append(Piece(self.table.format.location, each.file.path, batches))
        for file in files:
            stored[bucket_of(file.path)].append(file)
        return [Rewrite(stored[bucket], pieces[bucket], bucket) for bucket in {**pieces, **(stored if every else {})}]

    def finish(self) -> None:
        """Do the work that follows a commit. It is repeated after a crash, so each step is idempotent."""
        self._deliver_dead_letters()
        if self.plan.mode != LATEST:
            self.table.merge_small_files(self.run)
        self.table.drop_staged()

    def _deliver_dead_letters(self) -> None:
        staged, target = self.table.state.dead_letters, self.dead_letters
        if not staged:
            return
        if target is None:
            raise OptionError("the last run has left dead letters undelivered; name their table again")
        target.load()
        if list(target.state.delivered) != (paths := [file.path for file in staged]):
            state = State(target.state.job, delivered=paths)
            target.append(self.run, target.next_version(), DEAD_LETTER, state, self.table.format.location, staged)
        target.merge_small_files(self.run)
        state = replace(self.table.state, dead_letters=())
        self.table.commit(self.table.next_version(), self.table.format.row, state, [], [], changes_data=False)
