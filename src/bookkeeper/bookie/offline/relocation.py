"""`disks remove` moves a bookie directory's data to another disk, and `disks restore` moves it back.

A bookie that takes a disk back by itself makes the same move. The old location stays in use until the copy is durable
and verified and the cookies have changed, so a move can be interrupted and repeated.
"""

from __future__ import annotations

import errno
from contextlib import suppress
from posixpath import basename, dirname

from ...config import ServerConfiguration
from ...errors import ConfigurationError, InvalidCookieError
from ...metadata.api import MetadataDriver, Versioned
from ...metadata.cluster_state.bookie_records import BookieRecords
from ...metadata.formats.cookie import Cookie, parse_cookie
from ...runtime import Files, Runtime
from ...types import BookieId
from ..file_names import INSTANCE_PREFIX, SUBSTITUTE_PREFIX, VERSION_FILE, current, is_substitute
from ..host import copying, dirty, old_files, substitutes
from ..host.copying import Progress
from ..host.directories import Directories
from ..host.failures import find_failed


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
        if not files.exists(f"{current(root)}/{VERSION_FILE}"):
            raise ConfigurationError(
                f"{root} has no cookie, and no substitute to move to it. Mount its disk; or if that is lost and this "
                f"is a new one, first run `bookkeeper disks remove {root}`"
            )
        return None
    _require_directory(files, root)
    if not files.exists(f"{current(source)}/{VERSION_FILE}"):
        raise InvalidCookieError(f"there is no cookie in {source}, the substitute of {root}: is its disk mounted?")
    _check_owner(files, root, stored.value)
    if old_files.has_returned(files, root, source, stored.value) and not copying.fits(files, source, root):
        substitutes.set_temporary(files, source, True)
        raise ConfigurationError(
            f"{root} has no space for {source} beside its old files: start the bookie, which deletes those that it no "
            "longer needs and then takes the disk back by itself"
        )
    worker = runtime.workers("disk-copy")
    try:
        copied = await worker.submit(copying.copy_directory, files, source, root, show)
    except OSError as error:
        if error.errno != errno.EIO or await worker.submit(copying.unreadable_log, files, source, root) is None:
            raise
        copying.begin_copy(files, source, root)  # by which the bookie recognises the disk
        substitutes.set_temporary(files, source, True)
        raise ConfigurationError(
            f"an entry log in {source} has a bad sector: start the bookie, which replaces that log and then takes "
            f"{root} into use by itself"
        ) from error
    finally:
        await worker.close()
    await substitutes.switch(files, driver, stored, substitutes.applied(config, in_use), [root])
    files.remove_tree(source)
    files.fsync_dir(dirname(source.rstrip("/")))
    return copied


def _require_directory(files: Files, root: str) -> None:
    """Raise unless the directory in the operator's settings exists. An instance's subdirectory of it is created."""
    if files.is_dir(root):
        return
    configured = dirname(root) if basename(root).startswith(INSTANCE_PREFIX) else root
    if not files.is_dir(configured):
        raise ConfigurationError(f"{configured} does not exist: mount its disk, and create the directory if it is new")
    files.makedirs(root)
    files.fsync_dir(configured)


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
        substitutes.set_temporary(files, in_use[root], False)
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
    if bookie_id not in await BookieRecords(driver).refilling():
        _delete_unfinished(files, stored.value, root)
    path = substitutes.new_path(files, config, root, {root, *in_use}, "is to be removed")
    substitutes.create(files, path)
    try:
        copied = copying.copy_directory(files, root, path, show)
    except BaseException as error:
        files.remove_tree(path)
        is_io_error = isinstance(error, OSError) and error.errno == errno.EIO
        if is_io_error and copying.unreadable_log(files, root, path) is not None:
            raise ConfigurationError(
                f"an entry log in {root} has a bad sector, so nothing was changed: unmount the disk, keep it, and "
                "repeat the command. The bookie then copies the entries from other bookies"
            ) from error
        raise
    await substitutes.switch(files, driver, stored, substitutes.applied(config, in_use | {root: path}), [path])
    return path, copied


def is_hosted(path: str, root: str) -> bool:
    """Whether `path` is a substitute inside the directory `root`."""
    return path.startswith(f"{root.rstrip('/')}/{SUBSTITUTE_PREFIX}")


def unused_substitutes(files: Files, cookie: Cookie) -> list[str]:
    """List the substitutes that lie in the directories of `cookie`, but that it does not name."""
    named = {path.rstrip("/") for path in (*cookie.ledger_dir_names(), *cookie.index_dir_names())}
    found = []
    for host in sorted(named):
        with suppress(OSError):  # another disk may have failed too
            found += [f"{host}/{name}" for name in files.listdir(host) if is_substitute(name)]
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
