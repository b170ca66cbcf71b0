"""Lists the source files of an ingest in natural sort order, and names those that it leaves out."""

from __future__ import annotations

import json
import os
import re
import stat
from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from itertools import chain, count
from posixpath import basename, dirname
from typing import Any
from urllib.parse import unquote

from pyarrow import fs

from ...spark.errors import JobError, OptionError
from ...spark.files import locate, make_directory, open_files, publish, reach
from ..reader_options import ReaderOptions
from .rotation import ROTATED, age_key, natural_key

NOT_FOUND = "[PATH_NOT_FOUND]"
UPLOADING = "the name of an unfinished upload; it is read once it is renamed, or if the source's pattern ends like it"
_UPLOAD = re.compile(r"\.(filepart|part|partial|(cr|op)?download|te?mp|uploading|in-?progress)$", re.IGNORECASE)
_NULL = "__HIVE_DEFAULT_PARTITION__"
_GLOB = re.compile(r"[*?\[{\\]")
_METADATA = re.compile(r"_SUCCESS|_spark_metadata|_(common_)?metadata|\..*\.crc")
"""Matches the files that Spark and Hadoop write beside the data, which are skipped without a report."""


@dataclass(frozen=True)
class SourceFile:
    name: str
    """The file's absolute path or URI, which is the same for all spellings of its address."""
    address: str
    size: int
    modified: int
    """The modification time, in epoch milliseconds."""
    partition: tuple[tuple[str, str | None], ...] = ()
    """The values of its `name=value` directories."""
    path: str = ""
    """The file's path relative to the ingest's source directory."""
    inode: int = 0
    device: int = 0
    target: str = ""
    """For a symbolic link, the path of the file that it leads to."""
    born: int = 0
    """The birth time in epoch milliseconds, or 0 if it is unknown. Only the rule for logs reads it."""
    changed: int = 0
    """The time of the last write or rename (`ctime`), if `born` is known."""

    def has_changed(self) -> bool:
        files, path = open_files(self.address)
        now = files.get_file_info(path)
        # Object stores may report whole seconds for one file and milliseconds in a listing.
        return now.size != self.size or modified_ms(now) not in (self.modified, self.modified // 1000 * 1000)


def modified_ms(info: fs.FileInfo) -> int:
    return int(info.mtime_ns or 0) // 1_000_000


def spark_log(files: fs.FileSystem, directory: str) -> Iterator[dict[str, Any]]:
    """Yield the entries in the metadata log of Spark's streaming file source or file sink."""
    names = [info.base_name for info in files.get_file_info(fs.FileSelector(directory, allow_not_found=True))]
    batches = {int(name.partition(".")[0]): name for name in names if re.fullmatch(r"\d+(\.compact)?", name)}
    first = max((number for number, name in batches.items() if name.endswith(".compact")), default=0)
    for number in range(first, max(batches, default=-1) + 1):
        with files.open_input_stream(f"{directory}/{batches.get(number, number)}") as stream:
            yield from map(json.loads, stream.read().splitlines()[1:])


def require_existing(source: str) -> None:
    """Raise `JobError` if a source that is not a pattern does not exist. Lists nothing."""
    system, path = reach(source)
    if not _GLOB.search(path) and system.get_file_info(path).type is fs.FileType.NotFound:
        raise _no_match(source)


def _no_match(source: str) -> JobError:
    return JobError(f"{NOT_FOUND} no file or directory matches {locate(source).name}")


class Listing:
    """The input files that a file name, directory or glob pattern selects.

    `texts` names the string columns, in lower case. Their partition values, such as `zip=01234`, keep leading zeros.
    Raises `JobError` if nothing matches, unless `missing_ok` is set.
    """

    def __init__(
        self,
        source: str,
        options: ReaderOptions,
        checkpoint: str,
        texts: Collection[str] = (),
        *,
        missing_ok: bool = False,
    ) -> None:
        self._arguments, self._missing = (source, options, checkpoint, texts), False
        self.files: list[SourceFile] = []
        self.skipped: dict[str, str] = {}
        """The reason for each file or directory that is left out, by name."""
        self.uploads: list[SourceFile] = []
        """The files that are left out because their names are temporary."""
        self._directories: dict[str, list[fs.FileInfo]] = {}
        self._names: dict[str, set[str]] = {}  # by directory
        self._unreadable: set[str] = set()
        self._options, self._location = options, locate(source)
        self._own = {locate(each).name.rstrip("/") for each in (checkpoint, options.get("sourceArchiveDir")) if each}
        self._base = open_files(base)[1] if (base := options.get("basePath")) else None
        self._system, path = reach(source)
        if (archive := options.get("sourceArchiveDir")) and not open_files(archive)[0].equals(self._system):
            raise OptionError("sourceArchiveDir must be on the same file system as the source")
        named = self._system.get_file_info(path)
        directory = named.type is fs.FileType.Directory
        self._root = path if directory else dirname(path if named.is_file else _GLOB.split(path)[0])
        for name, info in ({path: named} if directory or named.is_file else self._match(path)).items():
            (self._add if info.is_file else self._walk)(info, name)
        self._order()
        self._normalize_numbers(texts)
        if not missing_ok:
            self.require_match()

    def require_match(self) -> None:
        if self._missing:
            raise _no_match(self._arguments[0])

    def again(self) -> Listing:
        """List the same source again."""
        return Listing(*self._arguments, missing_ok=True)

    def without_links(self, *, hard: bool) -> list[SourceFile]:
        """Return the files with only one name for each, and note the other names in `skipped`.

        A file's own name wins over a symbolic link. Unless `hard` is set, each hard link counts as a file.
        """
        first: dict[object, SourceFile] = {}
        links: dict[str, str] = {}
        for file in sorted(self.files, key=lambda each: bool(each.target)):
            original = first.setdefault((file.device, file.inode, file.partition), file)
            if original is not file and file.inode and (hard or file.target):
                links[file.name] = f"it is a link to {original.name}"
        self.skipped |= links
        return [file for file in self.files if file.name not in links]

    def resolved(self, file: SourceFile) -> SourceFile:
        """Return the file that a symbolic link leads to, or else `file` itself."""
        if not file.target:
            return file
        at, path = self._location.at(file.target), file.target.removeprefix(f"{self._root}/")
        return replace(file, name=at.name, address=str(at), path=path, target="")

    def beside(self, name: str, *, below: bool = False) -> dict[str, fs.FileInfo]:
        """Return the files in the directory of the file `name`, by name, whether or not the source selects them.
        With `below`, add those in its direct subdirectories."""
        directory = self._directory_of(name)
        entries = list(self._entries(directory))
        for info in self._entries(directory) if below else ():
            if info.type is fs.FileType.Directory and self._location.at(info.path).name not in self._own:
                entries += self._entries(info.path)
        return {self._location.at(info.path).name: info for info in entries if info.is_file}

    def may_exist(self, name: str) -> bool:
        """Return whether a file exists, even outside the source, or its directory cannot be listed."""
        if (directory := dirname(name)) not in self._names:
            self._names[directory] = set(self.beside(name))
        return name in self._names[directory] or self._directory_of(name) in self._unreadable

    def unselected(self, info: fs.FileInfo, partition: tuple[tuple[str, str | None], ...]) -> SourceFile:
        """Describe a file that `beside` has found."""
        return replace(self._file(info, info.path), partition=partition)

    def clean(self, file: SourceFile) -> bool:
        """Apply the option `cleanSource` to an ingested file unless it has changed. Return whether it was removed."""
        if self._options.clean_source == "off" or file.has_changed():
            return False
        path = open_files(file.address)[1]
        if self._options.clean_source == "delete":
            self._system.delete_file(path)
        else:
            first = open_files(self._options.given["sourcearchivedir"])[1] + locate(file.address).plain_path
            names = chain([first], (f"{first}.{number}" for number in count(1)))  # a name may come again
            target = next(name for name in names if not self._system.get_file_info(name).is_file)
            make_directory(self._system, dirname(target))
            publish(self._system, path, target)
        return True

    def _directory_of(self, name: str) -> str:
        if self._location.is_local:
            return dirname(name)
        directory = dirname(name).partition("://")[2]
        return directory if self._location.is_s3 else "/" + directory.partition("/")[2]

    def _entries(self, directory: str) -> list[fs.FileInfo]:
        if directory not in self._directories:
            try:
                found = self._system.get_file_info(fs.FileSelector(directory, allow_not_found=True))
            except OSError:  # access to a named file does not imply that to its directory
                found = []
                self._unreadable.add(directory)
            self._directories[directory] = found
        return self._directories[directory]

    def _match(self, pattern: str) -> dict[str, fs.FileInfo]:
        matches = {info.path: info for each in _alternatives(pattern) for info in self._expand(each)}
        self._missing = not matches
        return {path: info for path, info in matches.items() if not self._is_excluded(info)}

    def _expand(self, pattern: str) -> list[fs.FileInfo]:
        exact = self._system.get_file_info(pattern)
        if exact.type is not fs.FileType.NotFound:
            return [exact]
        if not _GLOB.search(pattern):
            return []
        parents = (each for each in self._expand(dirname(pattern)) if each.type is fs.FileType.Directory)
        visible = (each for each in parents if each.path == dirname(pattern) or not self._is_excluded(each))
        children = (info for each in visible for info in self._system.get_file_info(fs.FileSelector(each.path)))
        return [info for info in children if _matches(info.base_name, basename(pattern))]

    def _walk(self, directory: fs.FileInfo, root: str, committed: set[str] | None = None) -> None:
        children = self._system.get_file_info(fs.FileSelector(directory.path))
        if any(info.base_name == "_spark_metadata" for info in children):
            log = spark_log(self._system, f"{directory.path}/_spark_metadata")
            committed = {basename(unquote(entry["path"])) for entry in log}
        for info in children:
            if self._is_excluded(info):
                continue
            if info.is_file and committed is not None and info.base_name not in committed:
                self._skip(info, "not committed by the streaming query that writes this directory")
            elif info.is_file:
                self._add(info, root)
            elif "=" in info.base_name or self._options.flag("recursiveFileLookup"):
                self._walk(info, root, committed)
            else:
                self._skip(info, "a subdirectory; set recursiveFileLookup=true to include it")

    def _is_excluded(self, info: fs.FileInfo) -> bool:
        name = info.base_name
        if _METADATA.fullmatch(name) or self._location.at(info.path).name in self._own:
            return True
        if name.startswith(".") or (name.startswith("_") and "=" not in name) or name.endswith("._COPYING_"):
            self._skip(info, "a hidden or temporary name; rename it, or pass it as the source")
        elif info.type not in (fs.FileType.File, fs.FileType.Directory):
            self._skip(info, "not a regular file")
        else:
            return False
        return True

    def _add(self, info: fs.FileInfo, root: str) -> None:
        pattern, suffix = self._options.get("pathGlobFilter") or "*", _UPLOAD.search(info.path)
        if pattern != "*" and not _matches(info.base_name, pattern):
            self._skip(info, "does not match pathGlobFilter")
        elif suffix and not any(each.endswith(suffix[0]) for each in (pattern, self._location.name)):
            self._skip(info, UPLOADING)
            self.uploads.append(self._file(info, root))
        else:
            self.files.append(self._file(info, root))

    def _file(self, info: fs.FileInfo, root: str) -> SourceFile:
        below = "" if self._options.flag("recursiveFileLookup") else info.path.removeprefix(self._base or root)
        pairs = (part.split("=", 1) for part in below.split("/")[:-1] if "=" in part)
        partition = tuple((unquote(name), None if value == _NULL else unquote(value)) for name, value in pairs)
        at, path = self._location.at(info.path), info.path.removeprefix(self._root).lstrip("/")
        identity = _local_identity(info.path) if isinstance(self._system, fs.LocalFileSystem) else (0, 0, "")
        return SourceFile(at.name, str(at), info.size, modified_ms(info), partition, path, *identity)

    def _skip(self, info: fs.FileInfo, reason: str) -> None:
        self.skipped[self._location.at(info.path).name] = reason

    def _normalize_numbers(self, texts: Collection[str]) -> None:
        """Drop the leading zero of a partition value such as `month=03`, but not of a code such as `zip=01234`."""
        pairs = {pair for file in self.files for pair in file.partition}
        kept = {name for name, value in pairs if name.lower() in texts or (value and not _is_count(value))}
        plain: dict[object, tuple[str, str | None]] = {
            (name, value): (name, str(int(value))) for name, value in pairs if value and name not in kept
        }
        self.files = [
            replace(file, partition=tuple(plain.get(pair, pair) for pair in file.partition)) if plain else file
            for file in self.files
        ]

    def _order(self) -> None:
        oldest = max((file.modified for file in self.files), default=0) - 1000 * self._options.max_age
        self.skipped |= {file.name: "older than maxFileAge" for file in self.files if file.modified < oldest}
        recent = {file.name: file for file in self.files if file.modified >= oldest}
        self.files = _oldest_rotation_first([recent[name] for name in sorted(recent, key=natural_key)])
        if self._options.get("latestFirst") is not None:
            self.files.sort(key=lambda file: file.modified, reverse=self._options.flag("latestFirst"))


def _local_identity(path: str) -> tuple[int, int, str]:
    """Return a file's inode and device, and its path if `path` is a symbolic link."""
    try:
        status = os.lstat(path)
        target = ""
        if stat.S_ISLNK(status.st_mode):
            status, target = os.stat(path), os.path.realpath(path)
            if dirname(target) == os.path.realpath(dirname(path)):  # keep the source's spelling of the directory
                target = f"{dirname(path)}/{basename(target)}"
    except OSError:
        return 0, 0, ""
    return status.st_ino, status.st_dev, target


def _oldest_rotation_first(files: list[SourceFile]) -> list[SourceFile]:
    """Reorder each log and its rotations among their own places. Numbered files such as `part.1` stay as they are."""
    places: dict[str, list[int]] = defaultdict(list)
    for at, file in enumerate(files):
        places[ROTATED.sub("", file.name)].append(at)
    ordered = list(files)
    for log, some in places.items():
        if len(some) > 1 and (log.endswith(".log") or any(files[at].name == log for at in some)):
            by_age = sorted((age_key(files[at].name, files[at].modified, log), at) for at in some)
            for place, (_, at) in zip(some, by_age, strict=True):
                ordered[place] = files[at]
    return ordered


def is_number(value: str) -> bool:
    """Return whether a partition directory's value is a plain unsigned integer, as in `day=7` but not `day=07`."""
    return value.isdecimal() and str(int(value)) == value


def _is_count(value: str) -> bool:
    return is_number(value) or (value.isdecimal() and len(value) == 2)


def _alternatives(pattern: str) -> list[str]:
    """Expand the `{a,b}` groups of a glob pattern into separate patterns."""
    match = re.search(r"(?<!\\)\{([^{}]*)\}", pattern)
    if match is None:
        return [pattern]
    before, after = pattern[: match.start()], pattern[match.end() :]
    return [each for choice in match[1].split(",") for each in _alternatives(before + choice + after)]


def _matches(name: str, pattern: str) -> bool:
    """Return whether a file name matches a pattern in Hadoop's glob syntax."""
    return any(
        fnmatchcase(name, re.sub(r"\\(.)", r"[\1]", each.replace("[^", "[!"))) for each in _alternatives(pattern)
    )
