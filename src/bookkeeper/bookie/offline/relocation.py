"""`shell remove-disk` moves a bookie directory's data to another disk, and `shell restore-disk` moves it back.

The old location stays in use until the copy is durable and verified and the cookies have changed, so either command can
be interrupted and repeated. Old data found on a restored disk is set aside, never deleted.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from itertools import count
from posixpath import basename

from ...config import ServerConfiguration
from ...errors import ConfigurationError, CorruptStorageError, InvalidCookieError
from ...metadata.api import MetadataDriver, Versioned
from ...metadata.formats.cookie import Cookie, parse_cookie
from ...runtime import Files, Runtime
from ...types import BookieId
from ..file_names import NEXT_VERSION_FILE, SUBSTITUTE_PREFIX, VERSION_FILE, current
from ..node import dirty, substitutes
from ..node.directories import Directories
from ..node.failures import find_failed
from ..repair.status import refilling_bookies
from .contents import files_below

CHUNK = 4 << 20
INCOMING = "incoming.tmp"
SET_ASIDE = "before-failure-"

Progress = Callable[[str], None]


async def restore_disk(
    runtime: Runtime,
    config: ServerConfiguration,
    driver: MetadataDriver,
    bookie_id: BookieId,
    root: str,
    show: Progress,
) -> int | None:
    """Put the directory `root` back in use, moving its data back from the directory that replaced it. Returns the bytes
    copied, or None if `root` had not been replaced."""
    files = runtime.files
    stored, in_use = await _state(files, config, driver, bookie_id, root)
    if (source := in_use.pop(root, None)) is None:
        return None
    if not files.is_dir(root):
        raise ConfigurationError(f"{root} does not exist: mount its disk first")
    if not files.exists(f"{current(source)}/{VERSION_FILE}"):
        raise InvalidCookieError(f"there is no cookie in {source}, the substitute of {root}: is its disk mounted?")
    _check_owner(files, root, stored.value)
    copied = _copy_directory(files, source, root, show)
    await substitutes.switch(files, driver, stored, substitutes.applied(config, in_use), [root])
    files.remove_tree(source)
    return copied


async def remove_disk(
    runtime: Runtime,
    config: ServerConfiguration,
    driver: MetadataDriver,
    bookie_id: BookieId,
    root: str,
    show: Progress,
) -> tuple[str, int | None]:
    """Take the ledger or index directory `root` out of use, copying its data to a new directory on another disk.

    Returns the new path and the bytes copied, which is None if `root` has failed and the new directory starts empty.
    The substitutes on a failed `root` are replaced with it.
    """
    files = runtime.files
    stored, in_use = await _state(files, config, driver, bookie_id, root)
    if root in in_use:
        return in_use[root], 0
    guests = [each for each in Directories.of(config).data if is_hosted(in_use.get(each, each), root)]
    if failed := await find_failed(runtime, [root], config.diskFailureTimeoutSec, were_mounted=True):
        reasons = dict.fromkeys([root, *guests], failed[root])
        return (await substitutes.substitute(files, config, driver, stored, reasons))[root], None
    if guests:
        held = ", ".join(in_use.get(each, each) for each in guests)
        raise ConfigurationError(f"{root} holds {held}: restore or remove that directory first")
    _check_owner(files, root, stored.value)
    # While entries are lost, an unfinished copy of an earlier disk may be the only one that has them.
    if bookie_id not in await refilling_bookies(driver):
        _delete_unfinished(files, stored.value, root)
    path = substitutes.new_path(files, config, root, {root, *in_use}, "is to be removed")
    substitutes.create(files, path)
    try:
        copied = _copy_directory(files, root, path, show)
    except BaseException:
        files.remove_tree(path)
        raise
    await substitutes.switch(files, driver, stored, substitutes.applied(config, in_use | {root: path}), [path])
    return path, copied


def is_hosted(path: str, root: str) -> bool:
    """Whether `path` is a substitute inside the directory `root`."""
    return path.startswith(f"{root.rstrip('/')}/{SUBSTITUTE_PREFIX}")


def set_aside(files: Files, root: str, unused: list[str]) -> list[str]:
    """List the outdated data in `root`: what `restore_disk` saved, and that of the `unused` substitutes on it."""
    saved = [f"{root.rstrip('/')}/{name}" for name in files.listdir(root) if name.startswith(SET_ASIDE)]
    return saved + [current(path) for path in unused if is_hosted(path, root) and files.is_dir(current(path))]


def unused_substitutes(files: Files, cookie: Cookie) -> list[str]:
    """List the substitutes that lie in the directories of `cookie`, but that it does not name."""
    named = {path.rstrip("/") for path in (*cookie.ledger_dir_names(), *cookie.index_dir_names())}
    found = []
    for host in sorted(named):
        with suppress(OSError):  # another disk may have failed too
            found += [f"{host}/{name}" for name in files.listdir(host) if name.startswith(SUBSTITUTE_PREFIX)]
    return [path for path in found if path not in named]


def _delete_unfinished(files: Files, cookie: Cookie, root: str) -> None:
    """Delete the copies of the working directory `root` that never came into use, unless a loss is recorded."""
    if dirty.FILES not in dirty.may_be_lost(files, cookie.ledger_dir_names()):
        for path in unused_substitutes(files, cookie):
            if basename(path).startswith(substitutes.stem(root)) and not files.exists(
                f"{current(path)}/{VERSION_FILE}"
            ):
                files.remove_tree(path)


async def _state(
    files: Files, config: ServerConfiguration, driver: MetadataDriver, bookie_id: BookieId, root: str
) -> tuple[Versioned[Cookie], substitutes.Substitutes]:
    """Load and validate the bookie's cookie before a directory is moved. Returns the cookie and the replacement
    directories that it lists. Also completes any interrupted `substitutes.switch`."""
    if root not in (known := Directories.of(config).data):
        raise ConfigurationError(f"{root} is not a ledger or index directory of this bookie: {', '.join(known)}")
    stored = await substitutes.stored_cookie(driver, bookie_id)
    if stored is None:
        raise InvalidCookieError(f"the metadata store has no cookie of {bookie_id}: check the settings")
    in_use = substitutes.named_in(stored.value, config)
    effective = substitutes.applied(config, in_use)
    if substitutes.cookie_for(stored.value, effective) != stored.value:
        listed = ",".join(stored.value.ledger_dir_names())
        raise InvalidCookieError(f"the configured directories differ from the cookie's ({listed}): correct them first")
    substitutes.finish_switch(files, Directories.of(effective), stored.value)
    return stored, in_use


def _check_owner(files: Files, root: str, expected: Cookie) -> None:
    path = f"{current(root)}/{VERSION_FILE}"
    if files.exists(path):
        found = parse_cookie(files.read_bytes(path))
        if (found.bookie_id, found.instance_id) != (expected.bookie_id, expected.instance_id):
            raise InvalidCookieError(f"{root} holds the data of another bookie, {found.bookie_id}: check its mount")


def _copy_directory(files: Files, source: str, target: str, show: Progress) -> int:
    """Copy a directory's data to `target` and verify it. Returns the bytes copied. The copy's cookie is named
    `VERSION.next`, which keeps the copy out of use until `substitutes.switch` commits the move."""
    origin, incoming = current(source), f"{target.rstrip('/')}/{INCOMING}"
    if files.exists(incoming):
        files.remove_tree(incoming)
    if [name for name in (VERSION_FILE, NEXT_VERSION_FILE) if files.exists(f"{current(target)}/{name}")] == [
        NEXT_VERSION_FILE
    ]:
        files.remove_tree(current(target))  # an earlier copy that never came into use
    size = sum(map(files.size, files_below(files, origin)))
    if size > (free := files.disk_usage(target).usable):
        raise ConfigurationError(
            f"{source} holds {size >> 20} MB, but {target} has only {free >> 20} MB free: use a larger disk or delete "
            "ledgers; nothing was changed"
        )
    _copy_tree(files, origin, incoming, show)
    files.rename(f"{incoming}/{VERSION_FILE}", f"{incoming}/{NEXT_VERSION_FILE}")
    files.fsync_dir(incoming)
    if any(files_below(files, current(target))):
        names = (f"{target.rstrip('/')}/{SET_ASIDE}{number}" for number in count(1))
        files.rename(current(target), next(name for name in names if not files.exists(name)))
    elif files.exists(current(target)):
        files.remove_tree(current(target))
    files.rename(incoming, current(target))
    files.fsync_dir(target)
    return size


def _copy_tree(files: Files, source: str, target: str, show: Progress) -> None:
    files.makedirs(target)
    for name in files.listdir(source):
        if files.is_dir(f"{source}/{name}"):
            _copy_tree(files, f"{source}/{name}", f"{target}/{name}", show)
        else:
            show(f"{source}/{name}")
            copy_file(files, f"{source}/{name}", f"{target}/{name}")
    files.fsync_dir(target)


def copy_file(files: Files, source: str, target: str) -> None:
    """Copy a file durably, keeping it sparse. Then read the copy back from disk and compare it with the original."""
    with files.open(source) as original, files.open(target, "w+") as copy:
        size, offset = original.size(), 0
        while (offset := original.next_data(offset)) < size:
            copy.pwrite(original.pread(CHUNK, offset), offset)
            offset += CHUNK
        copy.truncate(size)
        copy.fsync()
        copy.drop_cache(0, size)
    compare_files(files, source, target)


def compare_files(files: Files, first: str, second: str) -> None:
    """Compare two files byte by byte. Raises `CorruptStorageError` if they differ."""
    with files.open(first) as one, files.open(second) as other:
        size, offset = one.size(), 0
        same = size == other.size()
        while same and (offset := min(one.next_data(offset), other.next_data(offset))) < size:
            same = one.pread(CHUNK, offset) == other.pread(CHUNK, offset)
            offset += CHUNK
    if not same:
        raise CorruptStorageError(f"{first} and its copy {second} differ, so both are kept: check the disks")
