"""Rewrites a bookie's cookies to match its settings, after one was lost or damaged, or a directory has moved.

A cookie keeps a bookie from serving a wrong or empty disk, so the directories must prove themselves in other ways:
each holds data, belongs to this bookie, and keeps its position. An outdated copy is detected at the next start
(`host.generations`). Every mixture of old and new cookies passes these checks, so an interrupted run can be repeated.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from posixpath import basename
from typing import NoReturn

from ...config import ServerConfiguration
from ...errors import CookieNotFound, CorruptMetadata, InvalidCookieError
from ...metadata.api import MetadataDriver, Versioned
from ...metadata.formats.cookie import Cookie, encode_cookie, parse_cookie
from ...runtime import Files, Runtime
from ...types import BookieId
from ..file_names import NEXT_VERSION_FILE, SUBSTITUTE_PREFIX, VERSION_FILE, current
from ..host import substitutes
from ..host.cookies import EXPANDING, LEFT_OVER
from ..host.directories import Directories
from ..host.labels import read_labels
from ..host.mounts import check_mounts


@dataclass(frozen=True)
class CookieRepair:
    """The writes that make all cookies equal to `cookie`."""

    cookie: Cookie
    roots: list[str]
    """The directories whose cookie is missing or differs."""
    stored: Versioned[bytes] | None

    @property
    def in_store(self) -> bool:
        return self.stored is None or _parsed(self.stored.value) != self.cookie

    async def apply(self, files: Files, driver: MetadataDriver) -> None:
        data, bookie_id = encode_cookie(self.cookie), BookieId(self.cookie.bookie_id)
        for root in self.roots:
            files.write_atomically(f"{current(root)}/{VERSION_FILE}", data)
        if self.stored is None:
            await driver.cookies.create(bookie_id, data)
        elif self.in_store:
            await driver.cookies.write(bookie_id, data, self.stored.version)


async def plan_repair(
    runtime: Runtime, config: ServerConfiguration, driver: MetadataDriver, bookie_id: BookieId
) -> CookieRepair:
    """Check the directories, and change nothing. Raises `InvalidCookieError`, `MetadataError`, `OSError`."""
    files, stored = runtime.files, None
    with suppress(CookieNotFound):
        stored = await driver.cookies.read(bookie_id)
    in_store = _parsed(stored.value) if stored else None
    named = substitutes.named_in(in_store, config) if in_store else {}
    in_use = substitutes.on_disk(files, config) | {root: path for root, path in named.items() if files.is_dir(path)}
    config = substitutes.applied(config, in_use)
    wanted = Cookie.build(
        bookie_id,
        journal_dirs=config.journalDirectories,
        ledger_dirs=config.ledgerDirectories,
        index_dirs=config.indexDirectories,
        instance_id=await driver.admin.instance_id(),
    )
    local = {root: _local(files, root) for root in Directories.of(config).all}
    evidence = {root: cookie for root, cookie in local.items() if cookie}
    if not evidence:
        if in_store != wanted:
            _refuse(f"no cookie shows that these directories belong to {bookie_id}: check the settings")
        evidence = {"the metadata store": wanted}
    for where, cookie in evidence.items():
        _check_same_bookie(where, cookie, wanted)
    repair = CookieRepair(wanted, [root for root, cookie in local.items() if cookie != wanted], stored)
    if repair.roots:
        _check_labels(files, Directories.of(config), repair.roots)
        check_mounts(runtime, config)
    return repair


def _refuse(problem: str) -> NoReturn:
    raise InvalidCookieError(f"{problem}. Nothing was changed")


def _parsed(data: bytes) -> Cookie | None:
    with suppress(CorruptMetadata):
        return parse_cookie(data)
    return None


def _local(files: Files, root: str) -> Cookie | None:
    names = set(files.listdir(current(root)) if files.is_dir(current(root)) else ())
    if names <= {VERSION_FILE, LEFT_OVER}:
        _refuse(f"{root} holds no data: mount or copy it, or follow docs/recover/disk.md")
    data = files.read_bytes(f"{current(root)}/{VERSION_FILE}") if VERSION_FILE in names else b""
    if data.startswith(EXPANDING) or NEXT_VERSION_FILE in names:
        _refuse(f"a change of {root} is unfinished: repeat `disks add`, `disks restore` or `disks remove`")
    return _parsed(data)


def _check_same_bookie(where: str, found: Cookie, wanted: Cookie) -> None:
    """Refuse unless only paths differ."""
    if found.bookie_id != wanted.bookie_id or found.instance_id not in (None, wanted.instance_id):
        _refuse(
            f"the cookie in {where} is that of {found.bookie_id} in cluster {found.instance_id}, not of "
            f"{wanted.bookie_id} in {wanted.instance_id}: check the mounts and settings. If only that file is "
            "damaged, delete it"
        )
    for key, before, after in (
        ("journalDirectories", found.journal_dir.split(","), wanted.journal_dir.split(",")),
        ("ledgerDirectories", found.ledger_dir_names(), wanted.ledger_dir_names()),
        ("indexDirectories", found.index_dir_names(), wanted.index_dir_names()),
    ):
        if len(before) != len(after) or (before != after and sorted(before) == sorted(after)):
            _refuse(
                f"{key} was {','.join(before)}: keep their number and order. `disks add` adds a disk, and "
                "`disks remove` removes one"
            )
        for old, new in zip(before, after, strict=True):
            if basename(old).startswith(SUBSTITUTE_PREFIX) and basename(old) != basename(new):
                _refuse(f"{old} has replaced a failed disk: list its present path in {key}, instead of {new}")


def _check_labels(files: Files, directories: Directories, roots: list[str]) -> None:
    """Refuse a directory that was not labelled together with the others. Java labels none."""
    labels = read_labels(files, directories)
    runs = {tuple(label.paths) for label in labels.values() if label}
    if len(runs) > 1 or (runs and not all(map(labels.get, roots))):
        _refuse("the LABEL files show that these directories were not last used together: check the mounts and copies")
