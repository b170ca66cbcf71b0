"""Containers, service managers, and systems without Linux's calls."""

import errno
import fcntl
import os
import subprocess
import sys
import tempfile

import pytest

from bookkeeper.errors import ConfigurationError
from bookkeeper.protocol.messages import Status
from bookkeeper.runtime import stalls
from bookkeeper.runtime.cgroup import cpu_limit, memory_limit
from bookkeeper.runtime.disk.files import RealFile
from bookkeeper.runtime.key_value import missing_rocksdb
from bookkeeper.runtime.real import RealRuntime
from tests.support.bookie import RawClient, add, entry, read, running_bookie
from tests.unit.runtime.test_stalls import Time

LINUX_ONLY = ("fdatasync", "posix_fallocate", "posix_fadvise", "POSIX_FADV_DONTNEED", "eventfd", "sched_getaffinity")


async def write_restart_read(directory):
    runtime = RealRuntime()
    async with running_bookie(directory, runtime) as bookie, RawClient.to(bookie) as client:
        assert (await client.v2(add(1, 0))).status == Status.EOK
    async with running_bookie(directory, runtime) as bookie, RawClient.to(bookie) as client:
        assert (await client.v2(read(1, 0))).entry == entry(1, 0)


@pytest.mark.parametrize(
    ("membership", "files", "limit"),
    [
        ("0::/a.slice/b.service", {"a.slice/b.service/memory.max": 500, "a.slice/memory.max": "max"}, 500),
        ("0::/a/b", {"a/b/memory.max": 500, "a/memory.max": 300, "other/memory.max": 1}, 300),
        ("0::/a", {"a/memory.max": "max", "a/memory.high": 200}, 200),
        ("0::/", {"memory.max": "max"}, None),
        ("5:cpu:/x\n4:memory:/a:b\n0::/", {"memory/a:b/memory.limit_in_bytes": 700}, 700),
        ("4:memory:/docker/abc", {"memory/memory.limit_in_bytes": 600}, 600),
        (None, {}, None),
    ],
)
def test_cgroup_memory_limit(tmp_path, membership, files, limit):
    assert memory_limit(*cgroups(tmp_path, membership, files)) == limit


@pytest.mark.parametrize(
    ("membership", "files", "limit"),
    [
        ("0::/a/b", {"a/b/cpu.max": "max 100000", "a/cpu.max": "250000 100000"}, 3),
        ("0::/", {"cpu.max": "max 100000"}, None),
        ("3:cpu,cpuacct:/a", {"cpu/a/cpu.cfs_quota_us": 100_000, "cpu/a/cpu.cfs_period_us": 50_000}, 2),
        ("3:cpu,cpuacct:/", {"cpu/cpu.cfs_quota_us": -1, "cpu/cpu.cfs_period_us": 100_000}, None),
    ],
)
def test_cgroup_cpu_limit(tmp_path, membership, files, limit):
    assert cpu_limit(*cgroups(tmp_path, membership, files)) == limit


def cgroups(mount, membership, files):
    if membership:
        (mount / "cgroup").write_text(membership)
    for name, value in files.items():
        (mount / name).parent.mkdir(parents=True, exist_ok=True)
        (mount / name).write_text(f"{value}\n")
    return mount / "cgroup", mount


async def test_a_bookie_needs_no_temporary_directory(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    await write_restart_read(tmp_path)
    RealRuntime().open_key_value(f"{tmp_path}/ledgers/current/locations", {"read_only": True}).close()
    assert not list(tmp_path.rglob("bookkeeper-*"))


async def test_other_users_cannot_read_data_files(tmp_path):
    umask = os.umask(0o022)
    try:
        await write_restart_read(tmp_path)
    finally:
        os.umask(umask)
    paths = list(tmp_path.glob("*/**/*"))
    assert {".txn", ".log", ".sqlite" if missing_rocksdb() else ".sst"} <= {path.suffix for path in paths}
    assert [path for path in paths if path.stat().st_mode & 0o007] == []


async def test_only_permitted_users_start_a_bookie(tmp_path):
    user = RealRuntime().user_name()
    with pytest.raises(ConfigurationError, match=f"user {user} is not in permittedStartupUsers"):
        async with running_bookie(tmp_path, permittedStartupUsers=f"{user}2"):
            pass
    assert not list(tmp_path.iterdir())
    async with running_bookie(tmp_path, permittedStartupUsers=f"other, {user}") as bookie:
        assert bookie.serving


async def test_a_bookie_runs_with_the_calls_of_macos(tmp_path, monkeypatch):
    synced = set()
    for name in LINUX_ONLY:
        monkeypatch.delattr(os, name, raising=False)
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", lambda descriptor, _: synced.add(os.fstat(descriptor).st_ino))
    monkeypatch.setattr(os, "process_cpu_count", os.cpu_count, raising=False)  # 3.13 uses sched_getaffinity on Linux
    await write_restart_read(tmp_path)
    index_file = "CURRENT" if missing_rocksdb() else "SYNCED"
    for pattern in ("*/current", "*/current/*.txn", "*/current/*.log", f"*/current/*/{index_file}"):
        assert set() < {path.stat().st_ino for path in tmp_path.glob(pattern)} <= synced
    with RealFile(f"{tmp_path}/file", "w+") as file:
        file.pwrite(b"kept", 0)
        file.allocate(0, 10)
        file.drop_cache(0, 10)
        assert file.pread(20, 0) == b"kept" + bytes(6)


def test_a_full_sync_falls_back_only_where_it_is_unsupported(tmp_path, monkeypatch):
    errors, fallbacks = [errno.EIO, errno.ENOTSUP], []

    def fail(*_):
        raise OSError(errors.pop(), "failed")

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", fail)
    monkeypatch.setattr(os, "fsync", fallbacks.append)
    with RealFile(f"{tmp_path}/file", "w+") as file:
        file.fdatasync()
        with pytest.raises(OSError, match="failed"):
            file.fdatasync()
    assert len(fallbacks) == 1


def test_a_child_ends_with_its_parent_without_prctl():
    child = "import ctypes; from bookkeeper.cli.local.child import main; ctypes.CDLL = lambda *_, **__: None; main()"
    script = '"$0" -c "$1" $$ --exec /bin/sh -c "echo started; exec sleep 120" & wait'
    with subprocess.Popen(["/bin/sh", "-c", script, sys.executable, child], stdout=subprocess.PIPE) as parent:
        assert parent.stdout.readline() == b"started\n"
        parent.kill()
        parent.wait()
        assert parent.communicate(timeout=60)[0] == b""


def test_an_idle_loop_is_sampled_less_often():
    time = Time()
    time.cpu = 0.0
    time.worked_seconds = lambda: time.cpu
    stalls.AdaptiveStallMeter(time, lambda _: None).start()
    for _ in range(60):
        time.tick()
    assert time.due[0] - time.time == pytest.approx(stalls.IDLE_INTERVAL_SECONDS)
    time.cpu += 0.1
    time.tick()
    assert time.due[0] - time.time == pytest.approx(stalls.INTERVAL_SECONDS)
