"""Crashes the job after any of its steps."""

from bookkeeper.spark.jobs.tables.delta import DeltaFormat
from bookkeeper.spark.jobs.tables.delta_log import DeltaLog
from bookkeeper.spark.jobs.tables.iceberg import IcebergFormat
from bookkeeper.spark.jobs.tables.iceberg_folder import FolderCatalog
from bookkeeper.spark.jobs.tables.iceberg_snapshots import RowDelta
from bookkeeper.spark.jobs.tables.indexes import Indexes
from bookkeeper.spark.jobs.tables.source import Source
from bookkeeper.spark.jobs.tables.storage import Storage
from bookkeeper.spark.jobs.tables.tasks import Staging, Writing
from bookkeeper.spark.jobs.tables.updates import Updating

STEPS = [
    (Staging, "__call__"), (Writing, "__call__"), (DeltaFormat, "commit"), (DeltaLog, "write"),
    (IcebergFormat, "commit"), (RowDelta, "commit"), (FolderCatalog, "_write"), (Source, "release"),
    (Storage, "delete"), (Updating, "resolve"), (Indexes, "store"),
]  # fmt: skip


class Crash(BaseException):
    pass


def install_fuse(monkeypatch):
    left = [-1]

    def counted(step):
        def run(*arguments):
            result = step(*arguments)
            left[0] -= 1
            if left[0] == 0:
                raise Crash
            return result

        return run

    for owner, name in STEPS:
        monkeypatch.setattr(owner, name, counted(getattr(owner, name)))
    return left
