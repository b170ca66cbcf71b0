"""The simulated file system's directory renames."""

from __future__ import annotations

import errno

import pytest

from bookkeeper.simulation.world.world import World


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
