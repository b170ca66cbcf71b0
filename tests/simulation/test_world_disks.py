"""The simulated file system's directories, volumes and bad sectors."""

from __future__ import annotations

import errno

import pytest

from tests.simulator.world.disk import SECTOR, Volume
from tests.simulator.world.world import World


def store(files, path, data=b"x"):
    files.makedirs(path.rpartition("/")[0])
    file = files.open(path, "w+")
    file.pwrite(data, 0)
    file.fdatasync()


@pytest.mark.parametrize(("synced", "expected"), [(False, {"old", "new"}), (True, {"new"})])
def test_a_directory_is_renamed_atomically_and_durably_only_after_a_sync(synced, expected) -> None:
    found = set()
    for seed in range(12):
        with World(seed) as world:
            machine = world.machine("m")
            runtime = machine.start()
            store(runtime.files, "/disk/old/sub/file")
            runtime.open_key_value("/disk/old/index").close()
            runtime.files.rename("/disk/old", "/disk/new")
            if synced:
                runtime.files.fsync_dir("/disk")
            machine.power_off()
            files = machine.start().files
            (name,) = files.listdir("/disk")
            assert files.listdir(f"/disk/{name}") == ["index", "sub"]
            assert files.open(f"/disk/{name}/sub/file").pread(9, 0) == b"x"
            found.add(name)
    assert found == expected


def test_a_directory_replaces_only_an_empty_one() -> None:
    with World(0) as world:
        files = world.machine("m").start().files
        store(files, "/disk/one/file")
        store(files, "/disk/two/other")
        with pytest.raises(OSError, match="not empty") as caught:
            files.rename("/disk/one", "/disk/two")
        assert caught.value.errno == errno.ENOTEMPTY
        files.unlink("/disk/two/other")
        files.rename("/disk/one", "/disk/two")
        assert (files.listdir("/disk"), files.listdir("/disk/two")) == (["two"], ["file"])


def test_a_key_value_store_is_copied_with_its_files() -> None:
    with World(0) as world:
        runtime = world.machine("m").start()
        files, original = runtime.files, runtime.open_key_value("/disk/index")
        batch = original.batch()
        batch.put(b"key", b"value")
        original.write(batch, sync=True)
        original.close()
        for name in files.listdir("/disk/index"):
            store(files, f"/other/index/{name}", files.read_bytes(f"/disk/index/{name}"))
        assert runtime.open_key_value("/other/index").get(b"key") == b"value"


def test_a_volume_fills_up_and_deleting_frees_it() -> None:
    with World(0) as world:
        machine = world.machine("m")
        machine.disk.volumes = {"/one": Volume(1000, foreign=300), "/two": Volume(1000)}
        files = machine.start().files
        store(files, "/one/a", bytes(600))
        with pytest.raises(OSError, match="No space"):
            store(files, "/one/b", bytes(101))
        one, two = files.disk_usage("/one"), files.disk_usage("/two")
        assert (one.total, one.usable, two.usable) == (1000, 100, 1000)
        assert one.device != two.device
        files.unlink("/one/a")
        store(files, "/one/b", bytes(700))


def test_a_bad_sector_outlasts_a_power_loss_and_ends_when_it_is_written() -> None:
    with World(0) as world:
        machine = world.machine("m")
        store(machine.start().files, "/disk/file", bytes(3 * SECTOR))
        machine.disk.names["/disk/file"].bad.add(1)
        machine.power_off()
        file = machine.start().files.open("/disk/file", "r+")
        assert file.pread(SECTOR, 0) == file.pread(SECTOR, 2 * SECTOR) == bytes(SECTOR)
        with pytest.raises(OSError, match="bad sector"):
            file.pread(2, SECTOR - 1)
        file.pwrite(bytes(SECTOR), SECTOR)
        assert file.pread(3 * SECTOR, 0) == bytes(3 * SECTOR)
