"""Direct I/O releases its descriptor and buffer on every path (FX-48)."""

import errno
import mmap
import os
import weakref
from pathlib import Path
from unittest import mock

import pytest

from bookkeeper.runtime.disk import direct_io
from bookkeeper.runtime.disk.files import RealFiles

DATA = b"x" * (2 * mmap.PAGESIZE + 10)


def descriptors(path):
    return sum(os.path.realpath(link) == str(path) for link in Path("/proc/self/fd").iterdir())


@pytest.fixture
def path(tmp_path):
    path = tmp_path / "0.log"
    path.touch()
    try:
        direct_io.DirectWriter(str(path)).close()
    except OSError as error:
        if error.errno not in direct_io.REFUSALS:
            raise
        pytest.skip("the file system does not support O_DIRECT")
    return path


@pytest.fixture
def buffers(path, monkeypatch):
    """The buffers that are still allocated."""
    live, allocate = weakref.WeakSet(), mmap.mmap

    def tracked(*arguments):
        live.add(buffer := allocate(*arguments))
        return buffer

    monkeypatch.setattr(mmap, "mmap", tracked)
    return live


def test_reads_at_the_end_of_the_file_leak_nothing(path, buffers):
    with RealFiles().open(str(path), "w+") as file:
        for offset in (0, len(DATA), 2 * len(DATA)):
            file.write_through([DATA], offset)
            assert file.pread(2 * len(DATA), offset) == DATA
            assert file.pread(1, offset + len(DATA)) == b""
            assert (descriptors(path), len(buffers)) == (2, 1)
    assert descriptors(path) == 0
    del file
    assert not buffers


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
def test_failed_writes_leak_nothing(path, buffers, code):
    def fail(*_):
        raise OSError(code, os.strerror(code))

    with RealFiles().open(str(path), "w+") as file, mock.patch("os.pwrite", fail):
        for _ in range(3):
            with pytest.raises(OSError, match=os.strerror(code)):
                file.write_through([DATA], 0)
            assert (descriptors(path), len(buffers)) == (2, 1)
    assert descriptors(path) == 0
    del file
    assert not buffers


def test_a_failed_buffer_allocation_leaks_no_descriptor(path):
    with (
        RealFiles().open(str(path), "w+") as file,
        mock.patch("mmap.mmap", side_effect=OSError(errno.ENOMEM, "no memory")),
        pytest.raises(OSError, match="no memory"),
    ):
        file.write_through([DATA], 0)
    assert descriptors(path) == 0
