"""The steps of `disks add` (spec bookie-server §1.9).

While data moves, neither the old nor the new list of directories finds all of it. The cookie of the first ledger
directory is therefore replaced first, by `EXPANDING` followed by the new cookie. No bookie can parse that, not even
Java's or an earlier release. The last step removes the prefix, and every step in between can be repeated.

Journals are left alone: the next start replays them into the new layout.
"""

from __future__ import annotations

from collections.abc import Callable

from ...config import ServerConfiguration
from ...errors import ConfigurationError, InvalidCookieError
from ...metadata.api import MetadataDriver
from ...metadata.formats.cookie import Cookie, encode_cookie, parse_cookie, verify
from ...runtime import Files, Runtime
from ...types import BookieId
from ..file_names import VERSION_FILE, current
from ..host import dirty
from ..host.cookies import EXPANDING, copy_marks
from ..host.directories import Directories
from ..host.generations import Generations
from ..host.mounts import check_mounts
from ..host.validate import check_user, validate
from ..repair.lost_files import emptied_directories
from ..storage.engines import DB, choose_engine
from ..storage.reserve import Reserve
from .ledgers import check_space, move_ledgers
from .logs import balance_logs


async def expand_storage(
    runtime: Runtime,
    config: ServerConfiguration,
    driver: MetadataDriver,
    bookie_id: BookieId,
    progress: Callable[[str], None],
    *,
    skip_damaged: bool = False,
) -> int | None:
    """Move data to the directories that `config` adds. Returns the bytes moved, or None if no directory is new."""
    validate(config)
    check_user(config, runtime.user_name())
    files, directories = runtime.files, Directories.of(config)
    stored = await driver.cookies.read(bookie_id)
    old = parse_cookie(stored.value)
    new = Cookie.build(
        bookie_id,
        journal_dirs=config.journalDirectories,
        ledger_dirs=config.ledgerDirectories,
        index_dirs=config.indexDirectories,
        instance_id=await driver.admin.instance_id(),
    )
    before, cookie = _existing_directories(old, new, directories), encode_cookie(new)
    guard = _cookie_path(directories.ledger[0])
    engine = choose_engine(files, config).chosen
    if not _is_resumed(files, guard, cookie, directories):
        if before == directories:
            return None
        _check_directories(files, config, old, before, cookie)
        await _check_not_rolled_back(Generations(runtime, driver, bookie_id, before, engine))
        check_mounts(runtime, before.applied_to(config))
        directories.prepare(files, allow_shared_partition=config.allowMultipleDirsUnderSameDiskPartition)
        if engine == DB:
            await check_space(runtime, config, before)
        _prepare(files, config, before, cookie)
        files.write_atomically(guard, EXPANDING + cookie)
    if engine == DB:
        moved = await move_ledgers(runtime, config, progress, skip_damaged=skip_damaged)
    else:
        moved = await balance_logs(runtime, [current(root) for root in directories.ledger], progress)
    copy_marks(files, directories, directories.ledger[len(before.ledger) :])
    await driver.cookies.write(bookie_id, cookie, stored.version)
    for path in sorted(map(_cookie_path, directories.all), key=lambda path: path == guard):
        files.write_atomically(path, cookie)
    return moved


def _cookie_path(root: str) -> str:
    return f"{current(root)}/{VERSION_FILE}"


def _existing_directories(old: Cookie, new: Cookie, after: Directories) -> Directories:
    verify(new, old, superset=True)
    before = Directories(after.journal, old.ledger_dir_names(), old.index_dir_names())
    for key, had, has in (("ledger", before.ledger, after.ledger), ("index", before.index, after.index)):
        if has[: len(had)] != had:
            raise ConfigurationError(f"{key}Directories must begin with {','.join(had)}: add new ones at the end")
    return before


def _is_resumed(files: Files, guard: str, cookie: bytes, directories: Directories) -> bool:
    found = files.read_bytes(guard) if files.exists(guard) else b""
    if not found.startswith(EXPANDING):
        return False
    if found != EXPANDING + cookie:
        names = ",".join(parse_cookie(found.removeprefix(EXPANDING)).ledger_dir_names())
        raise ConfigurationError(f"an expansion to {names} is unfinished: run this again with the settings it had")
    _require_mounted(files, directories)
    return True


def _require_mounted(files: Files, directories: Directories) -> None:
    for root in directories.all:
        if not files.exists(_cookie_path(root)):
            raise InvalidCookieError(f"no cookie in {root}: is its disk mounted?")


def _check_directories(
    files: Files, config: ServerConfiguration, old: Cookie, before: Directories, cookie: bytes
) -> None:
    _require_mounted(files, before)
    for root in Directories.of(config).all:
        path = _cookie_path(root)
        if root in before.all:
            verify(old, parse_cookie(files.read_bytes(path)))
        elif files.is_dir(current(root)):
            has_data = any(not name.startswith(VERSION_FILE) for name in files.listdir(current(root)))
            if has_data or (files.exists(path) and files.read_bytes(path) != cookie):
                raise ConfigurationError(f"{current(root)} is not empty: only empty directories can be added")
    if emptied_directories(files, before.applied_to(config), before) or dirty.FILES in dirty.may_be_lost(
        files, before.ledger
    ):
        raise ConfigurationError("this bookie has lost files: start it once with its previous directories first")


async def _check_not_rolled_back(generations: Generations) -> None:
    """Moving data by an outdated index would delete the entries that only the logs have."""
    try:
        if roots := await generations.rolled_back():
            raise ConfigurationError(
                f"{roots[0]} is outdated: start the bookie once with its previous directories first"
            )
    finally:
        await generations.close()


def _prepare(files: Files, config: ServerConfiguration, before: Directories, cookie: bytes) -> None:
    """Write `cookie` to the new directories, and release the reserved space of old ones that are nearly full.

    With the cookies in place, a resumed expansion can tell that a new disk without one is not mounted.
    """
    added = [root for root in Directories.of(config).all if root not in before.all]
    for path in filter(files.exists, map(_cookie_path, added)):  # from a run that was interrupted here
        files.unlink(path)
    for root in Directories.of(config).all:
        if root in before.all:
            Reserve(files, current(root), config.dbStorage_reservedSpaceMb << 20).release_if_low()
        elif files.exists(_cookie_path(root)):
            raise ConfigurationError(f"{root} is another name for a directory that is already listed: remove it")
        else:
            files.write_atomically(_cookie_path(root), cookie)
