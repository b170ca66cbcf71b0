"""Which errors and statistics mean that a disk cannot be used."""

import errno
import os

import pytest

from bookkeeper.bookie.host.failures import find_failed, is_disk_error, probe
from bookkeeper.runtime.disk import portable
from bookkeeper.runtime.real import RealRuntime
from tests.support.bookie import running_bookie


@pytest.fixture
def root(tmp_path, monkeypatch, name):
    def fail(_):
        raise OSError(getattr(errno, name), name)

    (tmp_path / "current").mkdir()
    for file in ("VERSION", "LABEL"):
        (tmp_path / "current" / file).write_text(file)
    monkeypatch.setattr(portable, "fdatasync", fail)
    return str(tmp_path)


@pytest.mark.parametrize("name", ["EIO", "ENODATA", "EREMOTEIO", "ENOLINK", "EILSEQ", "ETIMEDOUT", "ESHUTDOWN"])
async def test_any_device_error_is_a_failed_disk(root, name):
    assert await find_failed(RealRuntime(), [root], 90, were_mounted=True) == {root: name}
    with pytest.raises(OSError, match=name) as caught:
        probe(RealRuntime().files, root)
    assert is_disk_error(caught.value)


@pytest.mark.parametrize("name", ["ENOSPC", "EDQUOT", "EMFILE", "ENFILE", "ENOMEM", "EACCES", "EPERM"])
async def test_a_lack_of_resources_or_permission_is_no_failed_disk(root):
    assert await find_failed(RealRuntime(), [root], 90, were_mounted=True) == {}
    probe(RealRuntime().files, root)


async def test_an_unknown_number_of_free_inodes_leaves_the_bookie_writable(tmp_path, monkeypatch):
    real = os.statvfs(tmp_path)
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((*real[:5], 1000, -1, -1, *real[8:])))
    async with running_bookie(tmp_path) as bookie:
        assert not bookie.state.read_only
