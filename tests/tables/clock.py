"""Lets days pass for the job, its files and the table libraries."""

import time
from bisect import bisect_right
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace

import pyarrow as pa
import pyarrow.parquet as pq
from deltalake import DeltaTable
from pyarrow import fs
from pyiceberg.table import update

from bookkeeper.tables import pipeline
from bookkeeper.tables.formats.delta import protocol as delta_protocol
from bookkeeper.tables.storage.files import Storage

DAY = 86_400


class Clock:
    """Files keep their real times. The job sees the time that this clock showed when they were written."""

    def __init__(self, monkeypatch, folder):
        self._probe, self._steps, self._ahead = folder / "clock", [0], [0]
        real, info, listing, checkpoint = time.time_ns, Storage.info, Storage.listing, DeltaTable.create_checkpoint

        def shifted_info(storage, path):
            found = info(storage, path)
            at = found.mtime_ns and int(self._shifted(found.mtime_ns / 1e9) * 1e9)
            return fs.FileInfo(found.path, found.type, mtime_ns=at, size=found.size)

        def shifted_listing(*arguments, **options):
            return {path: self._shifted(at) for path, at in listing(*arguments, **options).items()}

        def shifted_checkpoint(table):
            checkpoint(table)
            _drop_expired_tombstones(table)

        class ShiftedDatetime(datetime):
            @classmethod
            def now(cls, tz=None):
                return datetime.fromtimestamp(time.time(), tz)

        monkeypatch.setattr(time, "time_ns", lambda: real() + int(self._ahead[-1] * 1e9))
        monkeypatch.setattr(time, "time", lambda: time.time_ns() / 1e9)
        monotonic = SimpleNamespace(time=time.time, monotonic=lambda: time.monotonic() + self._ahead[-1])
        monkeypatch.setattr(pipeline, "time", monotonic)
        monkeypatch.setattr(update, "datetime", ShiftedDatetime)
        monkeypatch.setattr(Storage, "info", shifted_info)
        monkeypatch.setattr(Storage, "listing", shifted_listing)
        monkeypatch.setattr(DeltaTable, "create_checkpoint", shifted_checkpoint)

    def _shifted(self, at):
        return at + self._ahead[bisect_right(self._steps, at) - 1]

    def time_of(self, path):
        return self._shifted(path.stat().st_mtime)

    def _tick(self):
        """Wait until new files get a later time than any before, and return that."""
        self._probe.touch()
        before = self._probe.stat().st_mtime
        while self._probe.stat().st_mtime == before:
            self._probe.touch()
        return self._probe.stat().st_mtime

    def pass_days(self, days):
        self._steps.append(self._tick() - 1e-6)
        self._ahead.append(self._ahead[-1] + days * DAY)


def _drop_expired_tombstones(table):
    """Do by the shifted clock what `deltalake` does by the real one, also where it misreads a spelling."""
    path = Path(table.table_uri.removeprefix("file://").replace("%20", " "), "_delta_log")
    path, settings = path / f"{table.version():020}.checkpoint.parquet", table.metadata().configuration
    cutoff = time.time() - (7 * DAY if delta_protocol.respelled(settings) else delta_protocol.file_retention(settings))
    rows = pq.read_table(path)
    kept = [each is None or each["deletionTimestamp"] > cutoff * 1000 for each in rows["remove"].to_pylist()]
    pq.write_table(rows.filter(pa.array(kept)), path)
    path.with_name("_last_checkpoint").write_text(f'{{"version": {table.version()}, "size": {sum(kept)}}}')
