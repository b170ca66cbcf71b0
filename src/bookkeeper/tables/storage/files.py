"""Reads and writes the files of a table, in the driver and in tasks."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any

import pyarrow as pa
from pyarrow import fs

from ...spark.files import locate, make_directory, make_durable, open_files
from . import azure

if TYPE_CHECKING:
    from .s3 import S3Folder


class Storage:
    """A table's folder. Paths are relative to it, unless they are absolute or URIs.

    `properties` are those of an Iceberg table's `FileIO`. Without them, the Spark session's settings apply.
    """

    def __init__(self, location: str, properties: Mapping[str, Any] | None = None) -> None:
        self.location, self.properties = location, properties
        self._opened: tuple[fs.FileSystem, str] | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return Storage, (self.location, self.properties)

    @cached_property
    def s3(self) -> S3Folder | None:
        """The folder, if it is on S3 and has no `properties`."""
        if self.properties is not None or not (place := locate(self.location)).is_s3:
            return None
        from .s3 import S3Folder  # only Delta's extra has the AWS SDK

        return S3Folder(place)

    def _connect(self, location: str) -> tuple[fs.FileSystem, str]:
        if self.properties is None:
            place = locate(location)
            return azure.open_files(place) if place.scheme in azure.SCHEMES else open_files(location)
        from pyiceberg.io.pyarrow import PyArrowFileIO

        io = PyArrowFileIO(dict(self.properties))
        scheme, host, path = io.parse_location(location, io.properties)
        return fs.LocalFileSystem() if scheme == "file" else io.fs_by_scheme(scheme, host), path

    def locate(self, path: str) -> tuple[fs.FileSystem, str]:
        if is_absolute(path):
            other = Storage(path, self.properties).s3
            return self._connect(path) if other is None else other.open_files()
        if self.s3 is not None:
            self._opened = self.s3.open_files()
        files, root = self._opened = self._opened or self._connect(self.location)
        return files, f"{root}/{path}"

    @property
    def is_local(self) -> bool:
        return bool(self.locate("")[0].type_name == "local")

    def relative(self, uri: str) -> str:
        """Return the path of a file, whichever way another program has spelled the table's location."""
        if uri.startswith(f"{self.location}/"):
            return uri[len(self.location) + 1 :]
        root, path = self.locate("")[1].lstrip("/"), uri.split(":/", 1)[-1].lstrip("/")
        return path.removeprefix(root) if is_absolute(uri) and path.startswith(root) else uri

    def open(self, path: str) -> pa.NativeFile:
        files, full = self.locate(path)
        return files.open_input_file(full)

    def read(self, path: str) -> bytes:
        with self.open(path) as source:
            return bytes(source.read())

    @contextmanager
    def create(self, path: str, *, durable: bool = True) -> Iterator[pa.NativeFile]:
        files, full = self.locate(path)
        if files.type_name != "abfs":  # a blob needs no parent
            make_directory(files, full.rpartition("/")[0])
        with files.open_output_stream(full) as sink:
            yield sink
        if durable:
            make_durable(files, full)

    def write(self, path: str, data: bytes, *, durable: bool = True) -> None:
        with self.create(path, durable=durable) as sink:
            sink.write(data)

    def sync(self, path: str) -> None:
        make_durable(*self.locate(path))

    def info(self, path: str) -> fs.FileInfo:
        files, full = self.locate(path)
        return files.get_file_info(full)

    def listing(self, folder: str, *, recursive: bool = False) -> dict[str, float]:
        """Return the files of a folder, with their modification times. The table's own folder is ""."""
        files, root = self.locate("")
        found = files.get_file_info(fs.FileSelector((root + folder).rstrip("/"), True, recursive))
        return {file.path[len(root) :]: file.mtime_ns / 1e9 for file in found if file.is_file}

    def delete(self, paths: Iterable[str]) -> None:
        """Delete files, except those outside the folder, which another table may share."""
        for path in paths:
            if not is_absolute(path) and ".." not in path.split("/"):
                files, full = self.locate(path)
                with suppress(FileNotFoundError):
                    files.delete_file(full)


def is_absolute(path: str) -> bool:
    return path.startswith("/") or path.partition("/")[0].endswith(":")
