"""A small file system for each bookie directory, mounted in the campaign's own mount namespace.

Root gets ext4 on a loop device, which can fill up and lose power. Other users get tmpfs, which can only fill up.
Without mount namespaces, disks are plain directories.
"""

import asyncio
import contextlib
import errno
import fcntl
import os
import shutil
import struct
import subprocess
import sys

from .process import Stuck

SIZE = 1 << 30
FS_IOC_SHUTDOWN, WITHOUT_FLUSH = 0x8004587D, 2
KIND = os.environ.get("CHAOS_DISKS", "directory")


def enter_mount_namespace():
    """Restart this command in a mount namespace, if the system allows one. Its mounts end with the process."""
    if "CHAOS_DISKS" in os.environ or not shutil.which("unshare"):
        return
    loop = os.geteuid() == 0 and os.path.exists("/dev/loop-control") and shutil.which("mkfs.ext4")
    unshare = ["unshare", "-m" if loop else "-rm"]
    if subprocess.run([*unshare, "true"], capture_output=True).returncode == 0:
        environment = {**os.environ, "CHAOS_DISKS": "ext4" if loop else "tmpfs"}
        os.execvpe("unshare", [*unshare, sys.executable, *sys.orig_argv[1:]], environment)


def fail_file_system(mount, how):
    """Make a mounted ext4 fail as after a device error: every call gives "errors", or it becomes "read-only"."""
    assert mount.is_mount()
    if how == "read-only":
        subprocess.run(["mount", "-o", "remount,abort", mount], check=True)
        return
    descriptor = os.open(mount, os.O_RDONLY)
    try:
        fcntl.ioctl(descriptor, FS_IOC_SHUTDOWN, struct.pack("I", WITHOUT_FLUSH))
    finally:
        os.close(descriptor)


async def _run(*argv):
    await asyncio.to_thread(subprocess.run, argv, check=True)


class Disk:
    def __init__(self, path):
        self._path, self._image = path, path.with_suffix(".img")
        self.data = path / "data"

    async def create(self):
        self._path.mkdir(parents=True)
        if KIND == "ext4":
            with self._image.open("xb") as image:
                image.truncate(SIZE)
            await _run("mkfs.ext4", "-q", "-m0", "-E", "lazy_itable_init=0", self._image)
            await self._mount_image()
        elif KIND == "tmpfs":
            await _run("mount", "-t", "tmpfs", "-o", f"size={SIZE}", "chaos", self._path)

    async def _mount_image(self):
        await _run("mount", "-o", "loop,commit=600", self._image, self._path)

    async def unmount(self):
        if self._path.is_mount():
            await _run("umount", self._path)

    async def remount(self):
        await self.unmount()
        await self._mount_image()

    def wipe(self):
        shutil.rmtree(self.data)

    async def snapshot(self):
        """Copy the data, which must not change meanwhile."""
        await _run("cp", "-a", self.data, self._path.with_suffix(".snapshot"))

    async def roll_back(self):
        self.wipe()
        await _run("mv", self._path.with_suffix(".snapshot"), self.data)

    @contextlib.contextmanager
    def full(self):
        assert self._path.is_mount(), "only a disk of the campaign may be filled"
        filler, size = self._path / "filler", 0
        with filler.open("xb") as file:
            for step in (1 << 26, 1 << 20, 1 << 12):
                try:
                    while size < SIZE:
                        os.posix_fallocate(file.fileno(), size, step)
                        size += step
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
        try:
            yield
        finally:
            filler.unlink()

    async def lose_power(self):
        """Continue on a copy of the device, which lacks whatever was only in the page cache."""
        copy = self._image.with_suffix(".copy")
        for _ in range(10):
            modified = self._image.stat().st_mtime_ns
            await _run("cp", "--sparse=always", self._image, copy)
            if self._image.stat().st_mtime_ns == modified:  # no writeback meanwhile: the copy shows one instant
                break
        else:
            raise Stuck(f"{self._image} is still being written")
        await self.unmount()
        copy.replace(self._image)
        await self._mount_image()
