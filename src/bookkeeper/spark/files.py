"""Where jobs write files (a directory, or a URI that Arrow knows), and how these files become durable.

Arrow's local file system syncs nothing. So a job writes to a temporary name, calls `sync_file`, reads the file back
and calls `publish`. On other file systems durability is whatever the store guarantees for a closed file.
"""

from __future__ import annotations

import errno
import os
import re
from pathlib import Path

import pyarrow as pa
from pyarrow import fs

from .errors import OptionError


def location_of(place: str) -> str:
    """Return an absolute path or a URI, which means the same in every process. Raises `OptionError`."""
    if re.match(r"file:/(?!/)", place):
        return f"file://{place.removeprefix('file:')}"
    if "://" in place:
        return place
    if re.match(r"[A-Za-z][\w+.-]+:/", place):
        raise OptionError(f"unsupported location {place}: use a directory or a URI such as s3://bucket/path")
    return str(Path(place).absolute())


def open_files(place: str) -> tuple[fs.FileSystem, str]:
    """Return the file system of a location and the path in it. Raises `OptionError`."""
    location = location_of(place)
    if "://" not in location:
        return fs.LocalFileSystem(), location
    try:
        files, path = fs.FileSystem.from_uri(location)
    except (pa.ArrowInvalid, OSError) as error:
        raise OptionError(f"cannot open the location {place}: {error}") from error
    return files, path


def join(location: str, name: str) -> str:
    """Append a name to the path of a location, keeping the options in a URI's query."""
    base, mark, query = location.partition("?") if "://" in location else (location, "", "")
    return f"{base.removesuffix('/')}/{name}{mark}{query}"


def for_spark(location: str) -> str:
    """Return a location for Spark's own readers, which would take Arrow's options for a part of the path."""
    return location.partition("?")[0] if "://" in location else location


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
    """Make a local file's name durable. Any directory above it may be new, created by a task that died since."""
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
    """Durably give a synced file its final name."""
    files.move(temporary, path)
    sync_name(files, path)
