"""Chooses between the source of the data path and the binaries that mypyc built from it (see tools/hatch_build.py).

Python prefers a binary to a source file beside it, however old the binary is. So the binaries have their own directory,
and are imported only if the source that they were built from is unchanged. They call each other directly, so either
all of them are used or none. The build runs this file by its path, so it imports only the standard library.
"""

from __future__ import annotations

import importlib
import json
import os
import sys
import zlib
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec
from importlib.util import spec_from_file_location

SOURCES = (
    "bookie/journal/capacity.py",
    "bookie/journal/file.py",
    "bookie/journal/journal.py",
    "bookie/journal/journals.py",
    "bookie/journal/writer.py",
    "bookie/ledgers.py",
    "bookie/server/adds.py",
    "bookie/server/connection.py",
    "bookie/server/cuts.py",
    "bookie/server/gathering.py",
    "bookie/server/scheduler.py",
    "bookie/storage/packing.py",
    "bookie/storage/write_cache.py",
    "broker/apis/fetch_collector.py",
    "broker/clients/scheduler.py",
    "broker/encoding/codec.py",
    "broker/encoding/produced.py",
    "broker/memory.py",
    "broker/network/received.py",
    "broker/partitions/outages.py",
    "client/adds/gate.py",
    "client/adds/sender.py",
    "client/wire/add_channel.py",
    "client/wire/send_queue.py",
    "protocol/batches.py",
    "protocol/checked_entries.py",
    "protocol/codec.py",
    "protocol/frames.py",
    "protocol/v2_bulk.py",
    "protocol/v3/bulk.py",
    "quorum/window.py",
    "streams/formats/field_table.py",
    "streams/formats/keyed_fields.py",
    "streams/formats/record_starts.py",
    "streams/formats/transcode.py",
    "streams/formats/varints.py",
    "tables/serde/json_scanner.py",
    "topics/key_hash.py",
)
"""The compiled modules. None may define a public class: compiled classes cannot be patched or subclassed."""

VARIABLE = "BOOKKEEPER_COMPILED"
PACKAGE = os.path.dirname(os.path.abspath(__file__))
BINARIES = "_native"
MANIFEST = "manifest.json"
PROBE = "_native_probe"
"""A generated module without imports from the package. If it loads, the binaries suit this system and its librt."""

problem: str | None = "not activated"
"""Why this process runs uncompiled, or None if it runs compiled."""


def mode() -> str:
    """Return `0` (use the source), `1` (require the binaries) or `auto`."""
    value = os.environ.get(VARIABLE) or "auto"
    if value not in ("0", "1", "auto"):
        raise ImportError(f"{VARIABLE}={value} is invalid: expected 0, 1 or auto")
    return value


def checksum(path: str) -> int:
    with open(path, "rb") as file:
        return zlib.crc32(file.read())


def current_binaries() -> dict[str, str]:
    """Return the path of each binary by module name. Raises ImportError if any is missing or stale."""
    try:
        with open(os.path.join(PACKAGE, BINARIES, MANIFEST), "rb") as file:
            manifest = json.load(file)
        if "failure" in manifest:
            raise ImportError(manifest["failure"])
        if manifest["suffix"] != EXTENSION_SUFFIXES[0]:
            raise ImportError("the binaries were built for another interpreter")
        for source, expected in manifest["sources"].items():
            if checksum(os.path.join(PACKAGE, source)) != expected:
                raise ImportError(f"{source} has changed since the build")
        paths = {name: os.path.join(PACKAGE, BINARIES, name + manifest["suffix"]) for name in manifest["modules"]}
        for path in paths.values():
            os.stat(path)
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise ImportError("no complete build was found") from error
    return paths


class _Finder:
    def __init__(self, paths: dict[str, str]) -> None:
        self._paths = paths

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:  # noqa: ARG002
        return spec_from_file_location(name, self._paths[name]) if name in self._paths else None


def _load() -> None:
    if mode() == "0":
        raise ImportError(f"{VARIABLE}=0")
    finder = _Finder(current_binaries())
    sys.meta_path.insert(0, finder)
    try:
        importlib.import_module(f"{__package__}.{PROBE}")
    except Exception as error:
        sys.meta_path.remove(finder)
        raise ImportError(f"the binaries do not load: {error}") from error


def activate() -> None:
    """Use the binaries if possible. Must run before any module of the data path is imported."""
    global problem
    try:
        _load()
        problem = None
    except ImportError as error:
        problem = str(error)
    if problem and mode() == "1":
        raise ImportError(f"{VARIABLE}=1, but {problem}; reinstall with a C compiler, or run `make compile` in a clone")


def describe() -> str:
    """Name the build that this process runs."""
    return f"uncompiled ({problem})" if problem else "compiled"
