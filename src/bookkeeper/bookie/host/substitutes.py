"""Runs a bookie without a failed disk (spec bookie-server §1.14).

A *substitute* is a directory on one of the bookie's other disks that takes the place of a failed ledger or index
directory. It starts empty, so its data is restored from other bookies as after a disk replacement, on any engine. One
that the bookie made by itself has the empty file `TEMPORARY` beside `current`, and is given up when the disk returns.

Only the cookies record a substitution. They list `<host>/substitute-<CRC-32 of the configured path>-<n>` instead of the
configured directory. Java and earlier releases therefore refuse to start, rather than serve the outdated disk, until
the disk is restored or the settings name the substitute.

Changing the cookies is atomic. The incoming directory gets the new cookie as `VERSION.next`, then the metadata store
gets it, which commits the change, and then all directories do. Startup completes the last step if it was interrupted.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Mapping
from contextlib import aclosing, suppress
from dataclasses import replace
from itertools import count
from posixpath import basename
from typing import NamedTuple

from ...config import ServerConfiguration
from ...errors import CookieNotFound, CorruptMetadata, NotInitialized
from ...metadata.api import MetadataDriver, Versioned
from ...metadata.formats.cookie import Cookie, encode_cookie, encode_directories, parse_cookie
from ...runtime import Files, Runtime
from ...types import BookieId
from ..file_names import NEXT_VERSION_FILE, SUBSTITUTE_PREFIX, TEMPORARY_FILE, VERSION_FILE, current
from . import dirty
from .directories import Directories
from .failures import DirectoryError, Probes, find_failed
from .labels import read_label
from .mounts import check_places

log = logging.getLogger(__name__)

Substitutes = dict[str, str]
"""Maps each failed or removed directory in the configuration to the path of the directory that replaces it."""

Allows = Callable[[ServerConfiguration, Mapping[str, str], str, str], Awaitable[bool]]
"""Decides whether failed directories may be substituted; see `repair.substitution.SubstitutionCheck.allows`."""

RECHECK_SECONDS = 20.0
"""How often a bookie that waits for a disk checks again whether it may substitute it."""


def named_in(cookie: Cookie, config: ServerConfiguration) -> Substitutes:
    named = sorted({*cookie.ledger_dir_names(), *cookie.index_dir_names()})
    return {
        root: path
        for root in Directories.of(config).data
        for path in named
        if root not in named and basename(path).startswith(stem(root))
    }


def applied(config: ServerConfiguration, substitutes: Mapping[str, str]) -> ServerConfiguration:
    """Return a copy of `config` with each failed directory's path changed to that of its replacement."""
    if not substitutes:
        return config
    lists = {"ledgerDirectories": config.ledgerDirectories, "indexDirectories": config.indexDirectories}
    changes = {key: [substitutes.get(root, root) for root in roots] for key, roots in lists.items() if roots}
    return config.model_copy(update={**changes, "allowMultipleDirsUnderSameDiskPartition": True})


def on_disk(files: Files, config: ServerConfiguration) -> Substitutes:
    """Look up the replacements of failed directories in the on-disk cookies, without the metadata store. Blocks."""
    for root in Directories.of(config).data:
        cookie = _local_cookie(files, root)
        substitutes = named_in(cookie, config) if cookie else {}
        # A failed disk may be readable, with an outdated cookie.
        in_use = Directories.of(applied(config, substitutes)).data
        if substitutes and all(_local_cookie(files, each) == cookie for each in in_use):
            return substitutes
    return {}


async def stored_cookie(driver: MetadataDriver, bookie_id: BookieId) -> Versioned[Cookie] | None:
    """Read a bookie's cookie from the metadata store. None if missing or corrupt, which `check_cookies` reports."""
    try:
        stored = await driver.cookies.read(bookie_id)
        return Versioned(parse_cookie(stored.value), stored.version)
    except (CookieNotFound, CorruptMetadata, NotInitialized):
        return None


class Resolved(NamedTuple):
    substitutes: Substitutes
    """All substitutes in use, including earlier ones."""
    replaced: dict[str, str]
    """Maps each substitute that is new to the path that was in use before it."""


async def resolve(
    runtime: Runtime,
    config: ServerConfiguration,
    driver: MetadataDriver,
    bookie_id: BookieId,
    allows: Allows,
    *,
    were_mounted: bool,
) -> Resolved:
    """At startup, wait for failed disks. After `diskFailureTimeoutSec`, and as soon as `allows` agrees, replace each
    ledger or index directory that still fails with an empty directory on a healthy disk.

    Raises `DirectoryError` if a failed directory can never be substituted; `InvalidCookieError`, `MetadataError`,
    `OSError`.
    """
    files, configured = runtime.files, Directories.of(config).data
    stored = await stored_cookie(driver, bookie_id) if len(configured) > 1 or were_mounted else None
    if stored is None:
        return Resolved({}, {})
    substitutes = named_in(stored.value, config)
    before = applied(config, substitutes)
    directories = Directories.of(before)
    if config.diskFailurePolicy == "continue" and _names_directories_of(stored.value, before):
        async with aclosing(_overdue(runtime, directories, config.diskFailureTimeoutSec, were_mounted)) as rounds:
            refused = False
            async for failed in rounds:
                if not _others_are_in_place(files, directories, stored.value, failed):
                    break
                paths = {root: path for root in configured if (path := substitutes.get(root, root)) in failed}
                reasons = {root: failed[path] for root, path in paths.items()}
                unusable = {*paths, *substitutes}
                host = min(_host(files, config, root, unusable, f"has failed ({reasons[root]})") for root in paths)
                label = read_label(files, host)
                allowed = await allows(before, failed, host, label.engine if label else "")
                if allowed and not refused:  # peers that have just returned suggest that this disk is next
                    after = await substitute(files, config, driver, stored, reasons, temporary=True)
                    return Resolved(after, {after[root]: path for root, path in paths.items()})
                refused = not allowed
    finish_switch(files, directories, stored.value)
    return Resolved(substitutes, {})


def _names_directories_of(cookie: Cookie, config: ServerConfiguration) -> bool:
    """Whether a cookie has the configured ledger and index directories. The disks' labels decide on their order."""
    configured = cookie_for(cookie, config)
    has_ledger_directories = sorted(configured.ledger_dir_names()) == sorted(cookie.ledger_dir_names())
    return has_ledger_directories and sorted(configured.index_dir_names()) == sorted(cookie.index_dir_names())


async def _overdue(
    runtime: Runtime, directories: Directories, timeout: float, were_mounted: bool
) -> AsyncGenerator[dict[str, str], None]:
    """Yield the directories that have failed for `timeout`, with their errors, at intervals until all of them work."""
    overdue: dict[str, str] = {}
    probes = Probes({}, {})
    while True:
        seconds = min(RECHECK_SECONDS, timeout) if overdue else timeout
        failed = await find_failed(
            runtime, directories.all, seconds, were_mounted=were_mounted, retry=True, earlier=probes
        )
        if not failed:
            return
        were_mounted = True
        overdue = {} if overdue and failed.keys() - overdue.keys() else failed  # another has only just failed
        if overdue:
            yield overdue


def _others_are_in_place(files: Files, directories: Directories, cookie: Cookie, failed: Mapping[str, str]) -> bool:
    """Whether the working directories are this bookie's; otherwise the cookie check reports them. Raises
    `DirectoryError` if a journal has failed, and `InvalidCookieError` if mounts are swapped."""
    for root in failed:
        if root not in directories.data:
            raise DirectoryError([root], f"journal directory {root} has failed ({failed[root]}): replace its disk")
    working = [root for root in directories.all if root not in failed]
    if not all(each is None or same_bookie(each, cookie) for each in (_local_cookie(files, root) for root in working)):
        return False
    check_places(files, directories, working)  # or the wrong disk would count as failed
    return True


async def substitute(
    files: Files,
    config: ServerConfiguration,
    driver: MetadataDriver,
    stored: Versioned[Cookie],
    reasons: Mapping[str, str],
    *,
    temporary: bool = False,
) -> Substitutes:
    """Replace the failed directories in `reasons` by empty ones, in one switch. Returns all replacements in use."""
    substitutes = named_in(stored.value, config)
    unusable = {*reasons, *substitutes}
    added = {root: new_path(files, config, root, unusable, f"has failed ({reasons[root]})") for root in reasons}
    after = applied(config, substitutes | added)
    for root, path in added.items():
        log.error("%s has failed (%s): continuing with %s in its place", root, reasons[root], path)
        create(files, path)
        set_temporary(files, path, temporary)
    record_loss(files, after, added.values())
    await switch(files, driver, stored, after, added.values())
    return substitutes | added


def new_path(files: Files, config: ServerConfiguration, root: str, unusable: Collection[str], why: str) -> str:
    """Pick a path for `root`'s replacement, on the usable disk with the most free space. Raises `DirectoryError`."""
    host = _host(files, config, root, unusable, why).rstrip("/")
    return next(path for number in count(1) if not files.exists(path := f"{host}/{stem(root)}{number}"))


def _host(files: Files, config: ServerConfiguration, root: str, unusable: Collection[str], why: str) -> str:
    directories = Directories.of(config)
    if root in directories.journal:
        raise DirectoryError([root], f"{root} {why}, but it also holds a journal: replace its disk")
    candidates = directories.ledger if root in directories.ledger else directories.data
    hosts = [each for each in candidates if each not in unusable and _local_cookie(files, each)]
    if not hosts:
        raise DirectoryError([root], f"{root} {why}, and no other directory can take its place: replace its disk")
    return max(hosts, key=lambda each: files.disk_usage(current(each)).usable)


def create(files: Files, path: str) -> None:
    files.makedirs(current(path))
    files.fsync_dir(path)
    files.fsync_dir(path.rpartition("/")[0])


def record_loss(files: Files, config: ServerConfiguration, empty: Collection[str]) -> None:
    """Record that the directories listed in `empty` lost their data, so the next start puts their ledgers in limbo."""
    dirty.record_loss(files, Directories.of(config).ledger_directories_of(empty))


def cookie_for(cookie: Cookie, config: ServerConfiguration) -> Cookie:
    """A copy of `cookie` that names the ledger and index directories of `config`."""
    index = encode_directories(Directories.of(config).index) if cookie.index_dirs or config.indexDirectories else None
    ledger = encode_directories(config.ledgerDirectories)
    return replace(cookie, ledger_dirs=ledger, index_dirs=index if cookie.index_dirs or index != ledger else None)


async def switch(
    files: Files,
    driver: MetadataDriver,
    stored: Versioned[Cookie],
    after: ServerConfiguration,
    incoming: Collection[str],
) -> None:
    """Atomically update the bookie's cookies to list the directories of the new configuration, `after`.

    `incoming` lists the directories that are newly added.
    """
    data = encode_cookie(cookie_for(stored.value, after))
    for root in incoming:
        files.write_atomically(f"{current(root)}/{NEXT_VERSION_FILE}", data)
    await driver.cookies.write(BookieId(stored.value.bookie_id), data, stored.version)
    finish_switch(files, Directories.of(after), parse_cookie(data))


def finish_switch(files: Files, directories: Directories, cookie: Cookie) -> None:
    """Copy `cookie` from the metadata store to each directory, if `switch` has not finished doing so. Blocks."""
    markers = {root: found for root in directories.data if (found := _local_cookie(files, root, NEXT_VERSION_FILE))}
    if cookie not in markers.values():
        return
    data = encode_cookie(cookie)
    for root in directories.all:
        local = _local_cookie(files, root)
        if root in markers or (local is not None and same_bookie(local, cookie)):
            files.write_atomically(f"{current(root)}/{VERSION_FILE}", data)
    for root in markers:
        files.unlink(f"{current(root)}/{NEXT_VERSION_FILE}")
        files.fsync_dir(current(root))


def stem(root: str) -> str:
    return f"{SUBSTITUTE_PREFIX}{zlib.crc32(root.encode()):08x}-"


def set_temporary(files: Files, substitute: str, temporary: bool) -> None:
    """Record whether the bookie gives up `substitute` by itself when the disk returns. Blocks."""
    if temporary:
        files.write_atomically(f"{substitute}/{TEMPORARY_FILE}", b"")
    elif is_temporary(files, substitute):
        files.unlink(f"{substitute}/{TEMPORARY_FILE}")
        files.fsync_dir(substitute)


def is_temporary(files: Files, substitute: str) -> bool:
    return files.exists(f"{substitute}/{TEMPORARY_FILE}")


def cookie_in(files: Files, folder: str) -> Cookie | None:
    """The cookie in a folder such as `current`, even if it is not committed yet. None if none is readable. Blocks."""
    return _read_cookie(files, f"{folder}/{VERSION_FILE}") or _read_cookie(files, f"{folder}/{NEXT_VERSION_FILE}")


def _local_cookie(files: Files, root: str, name: str = VERSION_FILE) -> Cookie | None:
    return _read_cookie(files, f"{current(root)}/{name}")


def _read_cookie(files: Files, path: str) -> Cookie | None:
    with suppress(OSError, CorruptMetadata):
        return parse_cookie(files.read_bytes(path))
    return None


def same_bookie(one: Cookie, other: Cookie) -> bool:
    return (one.bookie_id, one.instance_id) == (other.bookie_id, other.instance_id)
