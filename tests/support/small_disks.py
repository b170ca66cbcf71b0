"""Real files on emulated small disks. RocksDB's files count as used space, but its writes are never refused."""

import errno
import os
from contextlib import contextmanager, suppress

import pytest

from bookkeeper.runtime import DiskUsage
from bookkeeper.runtime.disk.files import RealFile, RealFiles
from bookkeeper.runtime.real import RealRuntime
from tests.support.waiting import wait_until

MB = 1 << 20


def _stored(file):
    return RealFiles().stored_size(file.path) if file.name.endswith(".log") else file.stat().st_size


def _size(directory):
    total = 0
    with suppress(FileNotFoundError), os.scandir(directory) as entries:
        for each in entries:
            with suppress(FileNotFoundError):
                total += _size(each.path) if each.is_dir() else _stored(each)
    return total


class SmallDisks(RealFiles):
    def __init__(self, capacities):
        self.capacities = capacities
        """Bytes, by mount point."""
        self.foreign = dict.fromkeys(capacities, 0)

    def fill(self, mount):
        """Another program takes all free space."""
        self.foreign[mount] += self.disk_usage(str(mount)).usable

    def disk_usage(self, path):
        for device, (mount, total) in enumerate(self.capacities.items()):
            if f"{path}/".startswith(f"{mount}/"):
                used = _size(mount)
                return DiskUsage(total, max(0, total - used - self.foreign[mount]), device)
        return DiskUsage(1 << 40, 1 << 39, -1)

    def open(self, path, mode="r"):
        file = _LimitedFile(path, mode)
        file.disks = self
        return file


class _LimitedFile(RealFile):
    def _grow(self, end):
        growth = end - self.size()
        if growth > 0 and growth > self.disks.disk_usage(self.path).usable:
            raise OSError(errno.ENOSPC, "No space left on device", self.path)

    def pwrite(self, data, offset):
        self._grow(offset + len(data))
        super().pwrite(data, offset)

    def pwritev(self, pieces, offset):
        self._grow(offset + sum(map(len, pieces)))
        return super().pwritev(pieces, offset)

    write_through = pwritev

    def allocate(self, offset, size):
        self._grow(offset + size)
        super().allocate(offset, size)


def runtime_with_disks(capacities):
    runtime = RealRuntime()
    runtime.files = SmallDisks(capacities)
    return runtime


@contextmanager
def full_disks(client):
    """Make every disk of this process seem 99.6% full, and wait until the blocking client finds no writable bookie."""
    usage, bookies = RealFiles.disk_usage, client.writable_bookies()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RealFiles, "disk_usage", lambda *given: DiskUsage(10**12, 4 * 10**9, usage(*given).device))
        wait_until(lambda: client.readonly_bookies() == bookies, "the bookies are full")
        yield


NOTICING = {"diskCheckInterval": 100, "diskUsageThreshold": 0.995, "diskUsageWarnThreshold": 0.99}
"""The bookie settings for `full_disks`."""
