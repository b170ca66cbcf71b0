"""Opens the directories and object stores that jobs write to, and makes their files durable.

Arrow's local file system syncs nothing. So a job writes to a temporary name, calls `sync_file`, reads the file back
and calls `publish`. On other file systems durability is whatever the store guarantees for a closed file.
"""

from __future__ import annotations

import errno
import json
import os
import uuid
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path

from pyarrow import fs
from pyspark import TaskContext

from ..streams.archive.location import Location, LocationError
from .errors import OptionError

HADOOP = "spark.hadoop."
_SETTINGS: ContextVar[Mapping[str, str]] = ContextVar("storage settings")


@contextmanager
def storage_settings(settings: Mapping[str, str]) -> Iterator[None]:
    """Use these `spark.hadoop.*` settings for the file systems that Spark's driver opens within the block."""
    token = _SETTINGS.set(settings)
    try:
        yield
    finally:
        _SETTINGS.reset(token)


def setting(key: str) -> str | None:
    """Look up a Hadoop setting of the Spark session. Tasks receive the session's settings as local properties."""
    task = TaskContext.get()
    return task.getLocalProperty(HADOOP + key) if task is not None else _SETTINGS.get({}).get(HADOOP + key)


def locate(place: str) -> Location:
    """Parse a path or storage URI, using the Spark session's Hadoop settings. Raises `OptionError`."""
    try:
        return Location.parse(os.fspath(place), setting)
    except LocationError as error:
        raise OptionError(str(error)) from error


def location_of(place: str) -> str:
    """Convert a path or URI to an absolute one, which means the same in every process. Raises `OptionError`."""
    return str(locate(place))


def open_files(place: str) -> tuple[fs.FileSystem, str]:
    """Return the Arrow file system for a path or storage URI, and the path within it. Raises `OptionError`."""
    try:
        return locate(place).open(setting)
    except LocationError as error:
        raise OptionError(str(error)) from error


def reach(place: str) -> tuple[fs.FileSystem, str]:
    """Return the Arrow file system and path for a path or URI. For S3, raises `OptionError` if a test request fails."""
    location, (files, path) = locate(place), open_files(place)
    if location.is_s3:
        try:
            files.get_file_info(path)
        except OSError as error:
            raise OptionError(f"cannot access {location.name}: {error}; check the endpoint and credentials") from error
    return files, path


def join(location: str, name: str) -> str:
    """Append a file or directory name to a path or storage URI, keeping the options in a URI's query."""
    return str(locate(location).join(name))


def for_spark(location: str) -> str:
    """Convert a storage URI to the Hadoop form that Spark's own readers take. A plain path stays a path."""
    found = locate(location)
    return found.hadoop if found.scheme else found.path


def make_directory(files: fs.FileSystem, path: str) -> None:
    """Create a directory and its parents, except on S3 and GCS.

    They need none, and Arrow would write a marker for each parent, which credentials limited to a prefix may not do.
    """
    if files.type_name not in ("s3", "gcs"):
        files.create_dir(path, recursive=True)


def sync_file(files: fs.FileSystem, path: str) -> None:
    """Make a local file's content durable and drop it from the page cache, so that a read-back tests the device."""
    if not isinstance(files, fs.LocalFileSystem):
        return
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
        if hasattr(os, "posix_fadvise"):
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    finally:
        os.close(descriptor)


def sync_name(files: fs.FileSystem, path: str) -> None:
    """Sync a local file's parent directories, any of which may be new, so that its path survives a crash."""
    if not isinstance(files, fs.LocalFileSystem):
        return
    for depth, directory in enumerate(Path(path).resolve().parents):
        if depth and not os.access(directory, os.R_OK | os.W_OK):
            return  # no job has created anything here
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        except OSError as error:
            if error.errno != errno.EINVAL:  # the file system has no directory sync
                raise
        finally:
            os.close(descriptor)
        if directory.is_mount():
            return


def make_durable(files: fs.FileSystem, path: str) -> None:
    """Sync the content and the name of an existing file."""
    sync_file(files, path)
    sync_name(files, path)


def publish(files: fs.FileSystem, temporary: str, path: str) -> None:
    """Rename a synced temporary file to its final path, and make the rename durable."""
    files.move(temporary, path)
    sync_name(files, path)


def write_json(files: fs.FileSystem, path: str, content: Mapping[str, object]) -> None:
    """Write a JSON file durably, through a temporary file in the same directory."""
    temporary = f"{path.rpartition('/')[0]}/.{uuid.uuid4()}.tmp"
    with files.open_output_stream(temporary) as stream:
        stream.write(json.dumps(content, indent=2).encode() + b"\n")
    sync_file(files, temporary)
    publish(files, temporary, path)
