"""The state directory of scrubs, from which an interrupted scrub resumes and `since=last` finds changed ledgers.

    STATE/00000003/plan.json           the options and the run id
    STATE/00000003/ledgers.parquet     the ledgers and their last entries
    STATE/00000003/units.parquet       which entries each unit of work reads
    STATE/00000003/rows/000017.parquet the results of unit 17, once it is finished
    STATE/00000003/clean.parquet       the ledgers verified by this scrub or earlier ones
    STATE/00000003/report.json         the report: the scrub is finished

- A rename commits each step: `plan.json` the plan, a file in `rows` its unit, and `report.json` the scrub.
- A finished unit's rows are reused unchanged. Two drivers that resume the same scrub write the same files.
- Only the newest finished scrub's `clean.parquet` is needed. A ledger with a problem is removed from it. A full scrub
  rebuilds it, which drops deleted ledgers.
- A scrub that samples entries marks no ledger as verified.
"""

from __future__ import annotations

import json
import re
import uuid
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from itertools import islice
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from pyarrow import fs

from ...bounds import ALL
from ...errors import JobError, OptionError
from ...files import location_of, make_directory, make_durable, publish, reach, sync_file, write_json
from .plan import NONE_VERIFIED, LedgerVersion, ScrubPlan, ScrubRange, VerifiedLedgers

FORMAT = 1
TEMPORARY = ".tmp"

ROWS_AT_ONCE = 10_000
"""The number of result rows that a task buffers before it writes them."""

LEDGERS = pa.schema([(name, pa.int64()) for name in LedgerVersion._fields])
UNITS = pa.schema([("unit", pa.int64()), *((name, pa.int64()) for name in ScrubRange._fields)])


class State:
    """The directory that stores scrubs' progress and results, with a numbered subdirectory for each scrub.

    Raises `OptionError` if the path is a file, or if it holds files but no such subdirectory and `rows_too` is false.
    """

    def __init__(self, place: str, *, rows_too: bool = False) -> None:
        self.files, self.root = reach(place)
        self.location = location_of(place)
        try:
            found = self.files.get_file_info(fs.FileSelector(self.root, allow_not_found=True))
        except NotADirectoryError:
            raise OptionError(f"state={place!r} is a file: use a dedicated directory") from None
        names = [info.path.rpartition("/")[2] for info in found if info.type is fs.FileType.Directory]
        self._numbers = sorted(int(name) for name in names if re.fullmatch(r"\d{8}", name))
        if not self._numbers and not rows_too and any(info.type is fs.FileType.File for info in found):
            raise OptionError(f"state={place!r} holds other files: use a dedicated directory")

    def _scrub(self, number: int) -> Scrub:
        return Scrub(self.files, f"{self.root}/{number:08d}")

    def seen(self) -> VerifiedLedgers:
        """Return the ledgers that finished scrubs have verified."""
        scrubs = map(self._scrub, reversed(self._numbers))
        return next((scrub.clean() for scrub in scrubs if scrub.finished), NONE_VERIFIED)

    def newest(self) -> Scrub | None:
        """Return the last finished scrub, or None if none was started. Raises `JobError` if none has finished."""
        scrubs = list(map(self._scrub, reversed(self._numbers)))
        finished = next((scrub for scrub in scrubs if scrub.finished), None)
        if scrubs and finished is None:
            raise JobError(f"{self.root}: no scrub has finished there; rerun the scrub command to finish it")
        return finished

    def unfinished(self, asked: Mapping[str, Any]) -> Scrub | None:
        """Return the scrub to resume, if any. Raises `JobError` if it used other options."""
        scrub = self._scrub(self._numbers[-1]) if self._numbers else None
        if scrub is None or scrub.finished or not scrub.planned:
            return None
        header = scrub.read_header()
        if header.get("format") != FORMAT:
            raise JobError(f"{scrub.root} has format {header.get('format')}; this version supports format {FORMAT}")
        if header["asked"] != dict(asked):
            raise JobError(
                f"{scrub.root}: the unfinished scrub from {header['started']} used different options "
                f"({_changed_options(header['asked'], asked)}): rerun it with those options, or remove this directory"
            )
        return scrub

    def begin(self, asked: Mapping[str, Any], plan: ScrubPlan) -> Scrub:
        """Create the directory of a new scrub and store its plan."""
        last = self._numbers[-1] if self._numbers else -1
        number = last if last >= 0 and not self._scrub(last).planned else last + 1
        scrub = self._scrub(number)
        scrub.write_plan(asked, plan)
        self._numbers = sorted({*self._numbers, number})
        return scrub


def clean_after(
    asked: Mapping[str, Any], before: VerifiedLedgers, ledgers: Sequence[LedgerVersion], bad: Sequence[int]
) -> VerifiedLedgers:
    """Return the set of verified ledgers, updated after a scrub of `ledgers` found problems in the ids `bad`."""
    all_entries = "sample_entries" not in asked and asked["entries"] == [0, None, repr(ALL)]
    everything = asked["ledgers"] == "all" and asked["where"] == repr(ALL) and not asked.keys() & {"sample", "since"}
    kept = NONE_VERIFIED if everything and all_entries else before
    return kept.updated(VerifiedLedgers.of(ledgers) if all_entries else NONE_VERIFIED, np.array(bad, np.int64))


def _changed_options(before: Mapping[str, Any], now: Mapping[str, Any]) -> str:
    """For an error message, list the options that changed since a scrub began, with their original values."""
    names = [name for name in sorted({*before, *now}) if before.get(name) != now.get(name)]
    return ", ".join(f"{name}={before[name]}" if name in before else f"no {name}" for name in names)


class Scrub:
    """The stored plan and results of one scrub, used by Spark's driver and by tasks."""

    def __init__(self, files: fs.FileSystem, root: str) -> None:
        self._files = files
        self.root = root
        self.name = root.rpartition("/")[2]

    @property
    def planned(self) -> bool:
        return self._has("plan.json")

    @property
    def finished(self) -> bool:
        return self._has("report.json")

    def read_header(self) -> dict[str, Any]:
        """Read `plan.json`, which has the scrub's options and run id."""
        with self._files.open_input_stream(f"{self.root}/plan.json") as stream:
            content: dict[str, Any] = json.loads(stream.read())
        return content

    def write_plan(self, asked: Mapping[str, Any], plan: ScrubPlan) -> None:
        """Store the scrub's options, ledgers and tasks durably under a new run id. Raises `OSError`."""
        make_directory(self._files, f"{self.root}/rows")
        self._write("ledgers.parquet", pa.table(_columns(plan.ledgers, LEDGERS), LEDGERS))
        units = [(number, *piece) for number, unit in enumerate(plan.units) for piece in unit]
        self._write("units.parquet", pa.table(_columns(units, UNITS), UNITS))
        write_json(
            self._files,
            f"{self.root}/plan.json",
            {
                "format": FORMAT,
                "run_id": str(uuid.uuid4()),
                "started": datetime.now(UTC).isoformat(timespec="seconds"),
                "asked": dict(asked),
                "seed": plan.seed,
                "units": len(plan.units),
            },
        )

    def plan(self) -> ScrubPlan:
        """Load the scrub's ledgers and each task's entry ranges from its state directory."""
        header = self.read_header()
        units: list[list[ScrubRange]] = [[] for _ in range(header["units"])]
        for number, *piece in _rows(self._read("units.parquet")):
            units[number].append(ScrubRange(*piece))
        ledgers = tuple(LedgerVersion(*row) for row in _rows(self._read("ledgers.parquet")))
        return ScrubPlan(ledgers, tuple(map(tuple, units)), header["seed"])

    def done(self) -> frozenset[int]:
        """Return the numbers of the scrub's tasks whose results are stored."""
        found = self._files.get_file_info(fs.FileSelector(f"{self.root}/rows", allow_not_found=True))
        names = [info.path.rpartition("/")[2] for info in found]
        return frozenset(int(name[:-8]) for name in names if re.fullmatch(r"\d+\.parquet", name))

    def rows(self, unit: int) -> Iterator[tuple[Any, ...]] | None:
        """Return the stored result rows of the scrub task with this number, or None if it is not finished."""
        if not self._has(f"rows/{unit:06d}.parquet"):
            return None
        return _rows(self._read(f"rows/{unit:06d}.parquet"))

    def keep(self, unit: int, rows: Iterable[tuple[Any, ...]], schema: pa.Schema) -> Iterator[tuple[Any, ...]]:
        """Yield a scrub task's result rows while storing them. They are committed when the iterator is exhausted."""
        temporary = f"{self.root}/rows/.{uuid.uuid4()}{TEMPORARY}"
        with self._files.open_output_stream(temporary) as stream, pq.ParquetWriter(stream, schema) as writer:
            coming = iter(rows)
            while some := list(islice(coming, ROWS_AT_ONCE)):
                writer.write_table(pa.table(_columns(some, schema), schema))
                yield from some
        sync_file(self._files, temporary)
        publish(self._files, temporary, f"{self.root}/rows/{unit:06d}.parquet")

    def finish(self, report: Mapping[str, Any], clean: VerifiedLedgers) -> None:
        """Delete temporary files, store the verified ledgers, and commit the scrub by writing its report."""
        for info in self._files.get_file_info(fs.FileSelector(f"{self.root}/rows", allow_not_found=True)):
            if info.path.endswith(TEMPORARY):
                self._files.delete_file(info.path)
        columns = [pa.array(column) for column in (clean.ids, clean.last, clean.bookies)]
        self._write("clean.parquet", pa.table(columns, LEDGERS))
        write_json(self._files, f"{self.root}/report.json", report)

    def clean(self) -> VerifiedLedgers:
        """Load the ledgers that this scrub and earlier ones verified."""
        columns = (column.to_numpy() for column in self._read("clean.parquet").columns)
        return VerifiedLedgers(*(column.astype(np.int64) for column in columns))

    def _has(self, name: str) -> bool:
        return bool(self._files.get_file_info(f"{self.root}/{name}").type is fs.FileType.File)

    def _read(self, name: str) -> pa.Table:
        with self._files.open_input_file(f"{self.root}/{name}") as stream:
            return pq.read_table(stream)

    def _write(self, name: str, table: pa.Table) -> None:
        with self._files.open_output_stream(f"{self.root}/{name}") as stream:
            pq.write_table(table, stream)
        make_durable(self._files, f"{self.root}/{name}")


def _columns(rows: Iterable[tuple[Any, ...]], schema: pa.Schema) -> list[pa.Array]:
    columns = list(zip(*rows, strict=True)) or [()] * len(schema)
    return [pa.array(column, field.type) for column, field in zip(columns, schema, strict=True)]


def _rows(table: pa.Table) -> Iterator[tuple[Any, ...]]:
    for batch in table.to_batches():
        yield from zip(*(column.to_pylist() for column in batch.columns), strict=True)
