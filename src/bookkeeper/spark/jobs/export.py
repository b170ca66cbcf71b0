"""Exports ledgers as Parquet files with a manifest, which later exports can extend.

    OUTPUT/part-....parquet      see `export_file`
    OUTPUT/_manifest/...         see `export_manifest`

- Each task writes one file, which may hold entries of many ledgers.
- Spark's driver checks that every planned entry is in exactly one file, and that a fully exported closed ledger has the
  length in its metadata. It then removes the temporary files of failed tasks, and commits by writing the manifest.
- `append` adds new ledgers, and new entries of ledgers that were open, as the manifest's next generation.
- Files in a manifest are never changed. An output with other files is refused, unless `resume` continues their export.
"""

from __future__ import annotations

import logging
import uuid
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any, NamedTuple

from pyarrow import fs
from pyspark.sql import SparkSession

from ..errors import ExportError, OptionError
from ..files import for_spark, join, location_of, make_directory, open_files, publish, reach
from ..options import ReadOptions
from ..planning import EntryRange, Plan, plan_read
from ..session import Session
from .export_check import reconcile
from .export_file import PART, TEMPORARY, part_name, write_part
from .export_manifest import DIRECTORY, OLD_MANIFEST, Exported, Manifest
from .running import Counter, OnProgress, connected, on_units, spark_job, watched

log = logging.getLogger(__name__)

SET_ASIDE = "_interrupted"

SCHEMA = (
    "path string, payload_bytes long, file_bytes long, sums string, damaged_copies long, ledgers array<long>, "
    "ledger_rows array<long>, ledger_bytes array<long>"
)


@dataclass(frozen=True)
class ExportReport:
    """Totals of one export run."""

    run_id: str
    output: str
    ledgers: int
    files: int
    rows: int
    bytes: int
    """Payload bytes."""
    file_bytes: int
    damaged_copies: int
    """The number of replicas with a wrong digest, whose entries were read from other bookies."""
    lost_entries: int
    """The number of entries skipped because of `failOnDataLoss=false`."""
    manifest: str
    """The path of the new manifest. Empty if there was nothing to append."""

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable summary."""
        return dict(self.__dict__)


class Output:
    """The output directory of an export, with its manifest and existing files."""

    def __init__(self, output: str) -> None:
        """Open and list an export's directory. Raises `OptionError` if invalid, and `ExportError` if it is a file."""
        self.files, self.root = reach(output)
        self.location = location_of(output)
        """The absolute path or URI that executors open."""
        self.manifest = Manifest(self.files, self.root)
        found = _listed(self.files, self.root)
        self._names = {info.path.removeprefix(self.root).lstrip("/") for info in found if info.type is fs.FileType.File}

    def exported(self, options: ReadOptions, append: bool) -> dict[int, Exported]:
        """Return the totals already exported for each ledger. Raises `ExportError` if appending is not possible."""
        if OLD_MANIFEST in self._names:
            raise ExportError(f"{self.root} holds an export of an older layout: choose another output, or remove it")
        if not self.manifest.generations:
            return {}
        if not append:
            raise ExportError(f"{self.root} holds a finished export: use --append, choose another output, or remove it")
        before, now = self.manifest.summary(), _fixed_options(options)
        for what in now:
            if before.get(what) != now[what]:
                raise ExportError(f"{self.root} was exported with {what}={before.get(what)!r}, and not {now[what]!r}")
        return self.manifest.ledgers()

    def unlisted(self, resume: bool) -> set[str]:
        """Return the data files that are not in the export's manifest, which an interrupted export may have left.
        Raises `ExportError` if there are any and `resume` is false."""
        left = {
            name
            for name in self._names - set(self.manifest.paths())
            if not name.startswith((f"{DIRECTORY}/", f"{SET_ASIDE}/"))
            and not name.rpartition("/")[2].startswith((".", "_"))
        }
        if left and not resume:
            raise ExportError(
                f"{self.root} is not empty: choose another output, or use --resume to continue an interrupted export"
            )
        return left

    def check(self, plan: Plan, append: bool, resume: bool) -> list[str]:
        """Return the outdated files left by an interrupted export. Raises `ExportError` for unrelated files."""
        foreign = sorted(self.unlisted(resume) - {part_name(ranges) for ranges in plan.partitions})
        # Ledgers may have grown since, so that the interrupted export had other file names.
        outdated = [name for name in foreign if append and PART.fullmatch(name)]
        foreign = sorted(set(foreign) - set(outdated))
        if foreign:
            raise ExportError(
                f"{self.root} holds {foreign[0]}, which is not part of this export: the ledgers or the options differ"
            )
        return outdated

    def set_aside(self, names: Sequence[str]) -> None:
        """Move files to `_interrupted/`, which readers ignore. They are kept, as their ledgers may be gone by now."""
        if not names:
            return
        directory = f"{self.root}/{SET_ASIDE}/{uuid.uuid4()}"
        make_directory(self.files, directory)
        for name in names:
            publish(self.files, f"{self.root}/{name}", f"{directory}/{name}")
        log.warning("moved %d files of an interrupted export to %s; delete them if not needed", len(names), directory)

    def check_visible(self, files: Sequence[Mapping[str, Any]]) -> None:
        """Raise `ExportError` unless Spark's driver sees the files that the tasks wrote."""
        for info in self.files.get_file_info([f"{self.root}/{file['path']}" for file in files]):
            if not info.size:
                raise ExportError(f"{info.path} is missing: the driver and all executors must share the output")

    def remove_temporary_files(self) -> None:
        """Delete the temporary files of killed or retried tasks."""
        for info in self.files.get_file_info(fs.FileSelector(self.root, allow_not_found=True)):
            if info.path.endswith(TEMPORARY):
                self.files.delete_file(info.path)


def _fixed_options(options: ReadOptions) -> dict[str, Any]:
    """Return the columns and entry filters of an export, which every run that appends to it must repeat."""
    entries = [options.entries_from, options.entries_to, repr(options.where.entries)]
    return {"columns": list(_columns(options)), "entries": entries}


class _Prepared(NamedTuple):
    """The plan of an export, for the dry run and the real run alike."""

    plan: Plan
    exported: dict[int, Exported]
    outdated: list[str]
    instance_id: str | None


def _prepare(options: ReadOptions, target: Output | None, append: bool, resume: bool) -> _Prepared:
    exported = target.exported(options, append) if target else {}
    with connected(options) as session:
        instance_id = session.run(session.client.context.driver.instance_id())
        if (
            target
            and target.manifest.generations
            and target.manifest.summary().get("instance_id") not in (None, instance_id)
        ):
            raise ExportError(f"{target.root} holds an export of another cluster: choose another output")
        # A resumed export must get the same file names, so its tasks may not depend on the machine.
        options = replace(options, min_partitions=options.min_partitions or 1)
        plan = session.run(plan_read(session.client, options, _resume_points(exported)))
    return _Prepared(plan, exported, target.check(plan, append, resume) if target else [], instance_id)


def plan_export(options: ReadOptions, output: str = "", *, append: bool = False, resume: bool = False) -> Plan:
    """Return what an export would write, changing nothing. Raises `ExportError` and the errors of `plan_read`."""
    return _prepare(options.without_recovery(), Output(output) if output else None, append, resume).plan


def _resume_points(exported: Mapping[int, Exported]) -> dict[int, int | None]:
    return {ledger_id: None if found.closed else found.last_entry for ledger_id, found in exported.items()}


@spark_job
def export(
    spark: SparkSession,
    options: ReadOptions,
    output: str,
    *,
    resume: bool = False,
    append: bool = False,
    compression: str = "zstd",
    on_progress: OnProgress | None = None,
) -> ExportReport:
    """Export the selected ledgers to `output`. `bookkeeper.spark.export` describes the arguments and errors."""
    columns = _columns(options)
    target = Output(output)
    plan, exported, outdated, instance_id = _prepare(options, target, append, resume)
    target.set_aside(outdated)
    run_id = str(uuid.uuid4())
    rows = _written(spark, options.with_columns(columns), plan, target.location, compression, resume, on_progress)
    ledgers = reconcile(plan, rows, exported, options.fail_on_data_loss)
    target.remove_temporary_files()
    files = _files(plan, rows)
    target.check_visible(files)
    totals = _totals(ledgers, files)
    manifest = ""
    if ledgers or not target.manifest.generations:
        manifest = target.manifest.add(
            {**_run_summary(run_id, options), "instance_id": instance_id, **totals}, ledgers, files
        )
    return ExportReport(run_id, target.location, manifest=manifest, **totals)


def _written(
    spark: SparkSession,
    options: ReadOptions,
    plan: Plan,
    location: str,
    compression: str,
    resume: bool,
    on_progress: OnProgress | None,
) -> list[Any]:
    """Write an export's Parquet files in Spark tasks, and return a row with the name, sizes and checksums of each."""
    counter = Counter(spark)

    def work(worker: Session, ranges: tuple[EntryRange, ...]) -> Iterator[tuple[Any, ...]]:
        files, root = open_files(location)
        part = write_part(worker, options, files, root, ranges, compression, resume)
        counter.add(part.sums.rows, part.sums.bytes)
        ledgers = part.sums.by_ledger
        counts = ([rows for rows, _ in ledgers.values()], [size for _, size in ledgers.values()])
        yield (part.name, part.sums.bytes, part.file_bytes, str(part.sums), part.damaged, list(ledgers), *counts)

    with watched(counter, plan.entries, plan.bytes, on_progress):
        return on_units(spark, plan.partitions, work, options, SCHEMA).collect()


def _files(plan: Plan, rows: Iterable[Any]) -> list[dict[str, Any]]:
    """Convert the tasks' results to the manifest's file list, sorted by name."""
    planned = {part_name(ranges): sum(piece.entries for piece in ranges) for ranges in plan.partitions}
    return [
        {
            "path": row.path,
            "rows": sum(row.ledger_rows),
            "payload_bytes": row.payload_bytes,
            "file_bytes": row.file_bytes,
            "sums": row.sums,
            "damaged_copies": row.damaged_copies,
            "lost_entries": planned[row.path] - sum(row.ledger_rows),
        }
        for row in sorted(rows, key=lambda row: str(row.path))
    ]


def _totals(ledgers: Sequence[Any], files: Sequence[Mapping[str, Any]]) -> dict[str, int]:
    """Sum up the ledgers, files, rows, bytes and damage of one export run, for its manifest and report."""

    def total(of: str) -> int:
        return sum(int(file[of]) for file in files)

    return {
        "ledgers": len(ledgers),
        "files": len(files),
        "rows": total("rows"),
        "bytes": total("payload_bytes"),
        "file_bytes": total("file_bytes"),
        "damaged_copies": total("damaged_copies"),
        "lost_entries": total("lost_entries"),
    }


def _run_summary(run_id: str, options: ReadOptions) -> dict[str, Any]:
    """Return a run's id, time, source and options for the manifest."""
    return {
        "run_id": run_id,
        "written": datetime.now(UTC).isoformat(timespec="seconds"),
        "source": options.uri,
        "selection": str(options.selection),
        **_fixed_options(options),
    }


def exported_paths(output: str) -> list[str]:
    """Return the files of the finished export runs in `output`, which Spark can read even during another run."""
    target = Output(output)
    return [for_spark(join(target.location, name)) for name in target.manifest.paths()]


def _listed(files: fs.FileSystem, root: str) -> list[fs.FileInfo]:
    """List a directory recursively. Raises `ExportError` if `root` is a file."""
    try:
        return list(files.get_file_info(fs.FileSelector(root, allow_not_found=True, recursive=True)))
    except NotADirectoryError:
        raise ExportError(f"{root} is a file: choose another output") from None


def _columns(options: ReadOptions) -> tuple[str, ...]:
    columns = options.columns
    for needed in ("entry_id", "payload"):
        if needed not in columns:
            raise OptionError(f"an export needs the column {needed} for verification")
    return columns if "ledger_id" in columns else ("ledger_id", *columns)
