"""Copies one of a bookie's directories to another disk, and verifies the copy. All calls block.

The copy grows in `old_files.incoming`, where each file gets its name only once it is durable and verified. Entry logs
that are there already are not copied again. So a running bookie can copy its sealed logs in advance, and an interrupted
copy continues. What the target held before is set aside, never deleted.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from itertools import count

from ...errors import ConfigurationError, CorruptStorageError
from ...runtime import Files
from ...runtime.bad_sectors import has_bad_sector, read_around
from ..file_names import NEXT_VERSION_FILE, SET_ASIDE_PREFIX, VERSION_FILE, current, log_name, parse_log_name
from ..storage.entry_log import format as fmt
from ..storage.entry_log.directories import list_logs, stored_sizes
from .old_files import incoming

CHUNK = 4 << 20
PUNCHED_ATTEMPTS = 4

Progress = Callable[[str], None]


def bytes_to_copy(files: Files, source: str, target: str) -> int:
    """The size of what has yet to be copied from the directory `source` to `target`."""
    origin, copy = current(source), incoming(target, source)
    return sum(
        size_of(files, f"{origin}/{name}") for name in files.listdir(origin) if not _has(files, origin, copy, name)
    )


def fits(files: Files, source: str, target: str) -> bool:
    """Whether `target` has space for `source`, and then still for the salvage of its own largest log."""
    old_logs = stored_sizes(files, current(target)) if files.is_dir(current(target)) else {}
    needed = bytes_to_copy(files, source, target) + 2 * max(old_logs.values(), default=0)
    return needed <= files.disk_usage(target).usable


def begin_copy(files: Files, source: str, target: str) -> list[str]:
    """Durably write the cookie to the copy, which also tests its disk. Returns the sealed logs that it lacks."""
    origin, copy = current(source), incoming(target, source)
    files.makedirs(copy)
    files.write_atomically(f"{copy}/{VERSION_FILE}", files.read_bytes(f"{origin}/{VERSION_FILE}"))
    files.fsync_dir(target)
    _drop_outdated(files, origin, copy)
    names = map(log_name, list_logs(files, origin))
    return [name for name in names if not files.exists(f"{copy}/{name}") and _is_sealed(files, f"{origin}/{name}")]


def unreadable_log(files: Files, source: str, target: str) -> int | None:
    """The first entry log that has yet to be copied and has a bad sector, if any.

    Such a log must be replaced, because a copy would have zeros where a read now fails.
    """
    origin, copy = current(source), incoming(target, source)
    uncopied = (log_id for log_id in list_logs(files, origin) if not _has(files, origin, copy, log_name(log_id)))
    return next((log_id for log_id in uncopied if has_bad_sector(files, f"{origin}/{log_name(log_id)}")), None)


def copy_ahead(files: Files, source: str, target: str, name: str) -> None:
    """Copy one of the logs that `begin_copy` returned. Raises `CorruptStorageError` if the copy differs.

    New holes make it differ through no fault of the disks, so a punched log gets several attempts.
    """
    origin = f"{current(source)}/{name}"
    for left in reversed(range(PUNCHED_ATTEMPTS)):
        try:
            _copy_tree(files, origin, f"{incoming(target, source)}/{name}", lambda _: None)
        except CorruptStorageError:
            with files.open(origin) as file:
                if not left or not fmt.parse_header(file.pread(fmt.HEADER_SIZE, 0)).punched:
                    raise
        else:
            return


def copy_directory(files: Files, source: str, target: str, show: Progress) -> int:
    """Make a stopped bookie's directory `source` the data of `target`. Returns its size in bytes.

    The copy's cookie is named `VERSION.next`, which keeps it out of use until `substitutes.switch` commits the move.
    """
    origin, copy, top = current(source), incoming(target, source), target.rstrip("/")
    if files.exists(unverified := f"{top}/incoming.tmp"):  # of release 0.3.0 or earlier
        files.remove_tree(unverified)
    if files.exists(copy):
        _drop_outdated(files, origin, copy)
    if not fits(files, source, target):
        raise ConfigurationError(
            f"{source} holds {bytes_to_copy(files, source, target) >> 20} MB, but {target} has only "
            f"{files.disk_usage(target).usable >> 20} MB free: use a larger disk or delete ledgers; nothing was changed"
        )
    _copy_tree(files, origin, copy, show)
    files.rename(f"{copy}/{VERSION_FILE}", f"{copy}/{NEXT_VERSION_FILE}")
    files.fsync_dir(copy)
    if size_of(files, current(target)):
        names = (f"{top}/{SET_ASIDE_PREFIX}{number}" for number in count(1))
        files.rename(current(target), next(name for name in names if not files.exists(name)))
        files.fsync_dir(target)
    elif files.exists(current(target)):
        files.remove_tree(current(target))
    files.rename(copy, current(target))
    files.fsync_dir(target)
    return size_of(files, origin)


def size_of(files: Files, path: str) -> int:
    """The size of a file, or of all files below a directory, without holes in entry logs; 0 if it does not exist."""
    try:
        if files.is_dir(path):
            return sum(size_of(files, f"{path}/{name}") for name in files.listdir(path))
        return files.stored_size(path) if path.endswith(".log") else files.size(path)
    except FileNotFoundError:
        return 0


def _drop_outdated(files: Files, origin: str, copy: str) -> None:
    for name in files.listdir(copy):
        if name not in (VERSION_FILE, NEXT_VERSION_FILE) and not _has(files, origin, copy, name):
            (files.remove_tree if files.is_dir(f"{copy}/{name}") else files.unlink)(f"{copy}/{name}")


def _has(files: Files, origin: str, copy: str, name: str) -> bool:
    """Whether `copy` has the entry log `name` as it is now. Its size or header changes with any live record. Further
    holes change neither, but the copy is as valid without them."""
    if parse_log_name(name) is None:
        return False
    with suppress(FileNotFoundError), files.open(f"{origin}/{name}") as one, files.open(f"{copy}/{name}") as other:
        if one.size() != other.size():
            return False
        header = read_around(one, fmt.HEADER_SIZE, 0)
        if header.first_bad is not None:  # a sealed log gains no record, and the copy has those of the bad sector
            return _is_sealed(files, f"{copy}/{name}")
        return header.data == other.pread(fmt.HEADER_SIZE, 0)
    return False


def _is_sealed(files: Files, path: str) -> bool:
    with suppress(FileNotFoundError, CorruptStorageError), files.open(path) as file:
        return fmt.parse_header(read_around(file, fmt.HEADER_SIZE, 0).data).map_offset > 0
    return False


def _copy_tree(files: Files, source: str, target: str, show: Progress) -> None:
    if files.is_dir(source):
        files.makedirs(target)
        for name in files.listdir(source):
            if not _has(files, source, target, name):
                _copy_tree(files, f"{source}/{name}", f"{target}/{name}", show)
        files.fsync_dir(target)
    else:
        show(source)
        copy_file(files, source, f"{target}.part")
        files.rename(f"{target}.part", target)


def copy_file(files: Files, source: str, target: str) -> None:
    """Copy a file durably, keeping it sparse. Then read the copy back from disk and compare it with the original."""
    with files.open(source) as original, files.open(target, "w+") as copy:
        size, offset = original.size(), 0
        while (offset := original.next_data(offset)) < size:
            length = min(CHUNK, original.next_hole(offset) - offset) or CHUNK
            copy.pwrite(original.pread(length, offset), offset)
            offset += length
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
