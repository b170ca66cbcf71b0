"""Crashes the job after any of its steps."""

from bookkeeper.tables.formats.delta.log import DeltaLog
from bookkeeper.tables.formats.delta.table import DeltaFormat
from bookkeeper.tables.formats.iceberg.folder import FolderCatalog
from bookkeeper.tables.formats.iceberg.snapshots import RowDelta
from bookkeeper.tables.formats.iceberg.table import IcebergFormat
from bookkeeper.tables.indexes import Indexes
from bookkeeper.tables.source import Source
from bookkeeper.tables.storage.files import Storage
from bookkeeper.tables.tasks import Staging, Writing
from bookkeeper.tables.upsert.updates import Updating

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
