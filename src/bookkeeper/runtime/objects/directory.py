"""An object store in a local directory, with one file per object. Several processes may share it.

An object is written under a hidden name, and gets its own only once it is synced. Changes of names take a lock on the
directory, which makes conditional writes atomic. An object's version is the hash of its content.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import tempfile
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Any, TypeVar

from ...errors import BucketUnavailable, NoSuchObject, ObjectChanged
from ..api import Runtime
from ..object_store import ObjectInfo, ObjectStore, VersionedObject

T = TypeVar("T")

PAGE_OBJECTS = 1000
THREADS = 4
_PARTIAL = ".partial-"


class DirectoryObjects(ObjectStore):
    """The objects below `root`. That directory must exist, so that an unmounted disk is not taken for an empty one."""

    def __init__(self, root: str, runtime: Runtime) -> None:
        self._root = Path(root)
        self._files = runtime.files
        self._workers = runtime.workers("bucket directory", THREADS)

    async def get(self, key: str) -> VersionedObject:
        return await self._run(self._read_whole, key)

    async def get_range(self, key: str, start: int, end: int) -> bytes:
        return await self._run(self._read, key, start, max(0, end - start))

    async def create(self, key: str, data: bytes) -> None:
        await self._run(self._write, key, data, None)

    async def replace(self, key: str, data: bytes, version: str) -> None:
        await self._run(self._write, key, data, version)

    async def delete(self, key: str) -> None:
        await self._run(self._delete, key)

    async def list(self, directory: str) -> AsyncGenerator[list[ObjectInfo], None]:
        objects = self._walk(directory)
        while page := await self._run(lambda: [*islice(objects, PAGE_OBJECTS)]):
            yield page

    async def close(self) -> None:
        await self._workers.close()

    async def _run(self, call: Callable[..., T], *args: Any) -> T:
        def in_root() -> T:
            if not self._root.is_dir():
                raise BucketUnavailable(
                    f"the directory {self._root} does not exist; check the URL, or mount or create it"
                )
            return call(*args)

        try:
            return await self._workers.submit(in_root)
        except OSError as error:
            raise BucketUnavailable(f"{error}; check the directory's permissions and its disk") from error

    # --- on a worker thread ---

    def _read(self, key: str, start: int = 0, size: int = -1) -> bytes:
        try:
            with (self._root / key).open("rb") as file:
                file.seek(start)
                return file.read(size)
        except FileNotFoundError:
            raise NoSuchObject(f"{self._root / key} does not exist") from None

    def _read_whole(self, key: str) -> VersionedObject:
        data = self._read(key)
        return VersionedObject(data, hashlib.sha256(data).hexdigest())

    def _write(self, key: str, data: bytes, expected: str | None) -> None:
        """Store an object if its current version is `expected`, where None means that it does not exist."""
        path = self._root / key
        descriptor, temporary = tempfile.mkstemp(prefix=_PARTIAL, dir=self._root)
        try:
            with os.fdopen(descriptor, "wb") as file:
                fcntl.flock(file, fcntl.LOCK_EX)  # tells `_remove_abandoned` that this writer is alive
                file.write(data)
                file.flush()
                os.fsync(file)
                with self._locked():
                    current = self._read_whole(key).version if path.exists() else None
                    if current != expected:
                        raise ObjectChanged(f"{path} is not in the expected state")
                    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                    os.rename(temporary, path)
                    for directory in Path(key).parents:
                        self._files.fsync_dir(str(self._root / directory))
        finally:
            Path(temporary).unlink(missing_ok=True)

    def _delete(self, key: str) -> None:
        path = self._root / key
        with self._locked():
            path.unlink(missing_ok=True)
            if path.parent != self._root:
                with suppress(OSError):  # it still has other objects
                    path.parent.rmdir()
            self._sync_nearest_directory(path)
        self._remove_abandoned()

    def _sync_nearest_directory(self, deleted: Path) -> None:
        """Make a deletion durable, so that a power cut does not bring erased data back."""
        nearest = next(directory for directory in deleted.parents if directory.exists())
        self._files.fsync_dir(str(nearest))

    def _remove_abandoned(self) -> None:
        """Delete the hidden files of killed writers, which may hold the data of deleted ledgers."""
        for path in self._root.glob(f"{_PARTIAL}*"):
            with suppress(OSError), path.open("rb") as file:
                if path.stat().st_size:  # a writer locks its file before it writes to it
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    path.unlink()

    def _walk(self, directory: str) -> Iterator[ObjectInfo]:
        try:
            entries = [*os.scandir(self._root / directory)]
        except FileNotFoundError:
            return
        entries.sort(key=lambda entry: f"{entry.name}/" if entry.is_dir() else entry.name)
        for entry in entries:
            key = f"{directory}/{entry.name}"
            if entry.is_dir():
                yield from self._walk(key)
            else:
                with suppress(FileNotFoundError):  # it was deleted meanwhile
                    yield ObjectInfo(key, entry.stat().st_size)

    @contextmanager
    def _locked(self) -> Iterator[None]:
        descriptor = os.open(self._root, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)
