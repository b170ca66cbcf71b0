"""A machine's disk, with the crash behaviour of real disks (spec safety §3.1, DF-1 to DF-5).

Every file has a visible content and a durable one. A write changes the first, and `fdatasync` copies the written
sectors to the second. After a power loss, each unsynced sector has either its old or its new content, the file's size
lies between the two sizes, and each name created or removed since the last `fsync_dir` may or may not exist. If only
the process is killed, everything written survives.

`DiskFaults` adds a failed `fsync` that discards its data (DF-6), a full disk (DF-7), read errors (DF-8) and a crash at
the nth call. `flip_bit` corrupts data at rest (DF-9). A mount point with a `Volume` has a size of its own, and fills
up through what is written to it.
"""

from __future__ import annotations

import errno
import random
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any

from bookkeeper.runtime.api import Buffer, DiskUsage, File, Files

from .keyvalue_state import STORE_FILE, KeyValueState
from .options import DiskOptions

SECTOR = 512
CAPACITY = 1 << 34
DEFAULT_OPTIONS = DiskOptions()
_ZEROS = memoryview(bytes(4 << 20))
_COPIES = (".part", ".tmp")
"""A write past the end leaves a hole only in these files. Others pay for the gap, so that filling it always fits."""


class MachineCrashed(BaseException):
    """The machine went down in the middle of a disk call. No production code may catch it."""


@dataclass
class Inode:
    """One file's visible (`seen`) and durable content."""

    seen: bytearray = field(default_factory=bytearray)
    durable: bytearray = field(default_factory=bytearray)
    touched: dict[int, None] = field(default_factory=dict)
    """Sectors written since the last sync, in order of their first write."""
    bad: set[int] = field(default_factory=set)
    """Sectors that cannot be read until they are written again."""
    holes: set[int] = field(default_factory=set)
    """Sectors that take no space."""

    @property
    def stored(self) -> int:
        return len(self.seen) - SECTOR * len(self.holes)

    def check_holes(self) -> None:
        """Forget the holes that were cut off or filled."""
        self.holes = {each for each in self.holes if self.seen.startswith(_ZEROS[:SECTOR], each * SECTOR)}

    def write(self, data: Buffer, offset: int) -> None:
        end = offset + len(data)
        _grow(self.seen, offset)
        self.seen[offset:end] = data
        self.touched.update(dict.fromkeys(range(offset // SECTOR, -(-end // SECTOR))))
        if self.holes:
            self.holes.difference_update(range(offset // SECTOR, -(-end // SECTOR)))
        if self.bad:
            self.bad.difference_update(range(-(-offset // SECTOR), end // SECTOR))

    def sync(self) -> None:
        if len(self.durable) < len(self.seen):
            _grow(self.durable, len(self.seen))
        elif len(self.durable) > len(self.seen):
            del self.durable[len(self.seen) :]
        sectors, seen = sorted(self.touched), memoryview(self.seen)
        if sectors and sectors[-1] - sectors[0] < len(sectors):
            runs = [(sectors[0], sectors[-1])]
        else:
            firsts = (each for each in sectors if each - 1 not in self.touched)
            runs = list(zip(firsts, (each for each in sectors if each + 1 not in self.touched), strict=True))
        with seen, memoryview(self.durable) as durable:
            for first, last in runs:
                durable[first * SECTOR : (last + 1) * SECTOR] = seen[first * SECTOR : (last + 1) * SECTOR]
        self.touched.clear()

    def after_power_loss(self, rng: random.Random, options: DiskOptions) -> bytearray:
        """Choose one of the contents that the file may have after a power loss."""
        image = bytearray(self.durable)
        size = rng.choice((len(self.durable), len(self.seen), rng.randint(*sorted((len(image), len(self.seen))))))
        _grow(image, size)
        keep = rng.choice(options.kept_shares)
        for sector in self.touched:
            if rng.random() < keep:
                start = sector * SECTOR
                image[start : start + SECTOR] = self.seen[start : start + SECTOR]
        del image[size:]
        return image


@dataclass
class Volume:
    """The file system at one mount point. Key-value stores need free space to grow, but are too small to count."""

    size: int
    foreign: int = 0
    """The bytes that other programs' files take."""


@dataclass
class DiskFaults:
    """The faults that are active on a disk. All are off by default."""

    fail_next_sync: bool = False
    fail_next_write: bool = False
    full: bool = False
    """Whether the disk is full. Files may then grow only by the space that has been freed since it became full."""
    full_below: str | None = None
    """A path prefix below which the disk acts as if it were full, or None."""
    fail_reads_of: str | None = None
    crash_after_calls: int | None = None
    count_from: str = ""
    """If set, `crash_after_calls` counts only from the first call whose description ends with this."""
    slowness: float = 0.0
    """Seconds that a slow disk adds to each worker thread call."""
    hangs: bool = False
    """Whether the disk hangs. While it does, calls submitted to the machine's worker threads do not start."""
    ledger_disks_hang: bool = False
    """Like `hangs`, but only for the storage's threads and for calls that name a ledger directory."""
    index_full: bool = False
    """Writes to key-value stores fail with ENOSPC."""
    index_slowness: float = 0.0
    """Seconds added to every call to a key-value store. Only the calling thread waits."""
    index_stall: float = 0.0
    """Seconds for which the next call to a key-value store blocks the whole process, as if it held the GIL."""


class SimulatedDisk:
    """All files and key-value stores of one machine. The disk outlives the machine's processes."""

    def __init__(self, rng: random.Random, note: Callable[[str], None], options: DiskOptions = DEFAULT_OPTIONS) -> None:
        self._rng = rng
        self.options = options
        self._note = note
        self.names: dict[str, Inode] = {}
        self._durable_names: dict[str, Inode] = {}
        self.directories: dict[str, None] = {"/": None}
        self.stores: dict[str, KeyValueState] = {}
        self.faults = DiskFaults()
        self.given_back = 0
        """Bytes freed since the disk became full. Files may grow by this much before writes fail with ENOSPC again."""
        self.calls = 0
        self.written = 0
        """The number of bytes written so far."""
        self.epoch = 0
        """Incremented when the machine goes down, which invalidates every file opened before."""
        self.crash: Callable[[], None] | None = None
        """A callback that takes the machine down. The `Machine` sets it."""
        self.stall: Callable[[float], None] | None = None
        """A callback that pauses the machine for a number of seconds. The `Machine` sets it."""
        self.index_seconds = 0.0
        """Seconds by which slow key-value store accesses will delay the current worker thread call."""
        self._unmounted: dict[str, _Mount] = {}
        self._unsynced_moves: list[tuple[str, str]] = []  # renamed directories, oldest first
        self.free_share = 1.0
        """At most this share of the disk is reported as free. Writes are not affected."""
        self.volumes: dict[str, Volume] = {}
        """The mount points that are file systems of their own. All other paths share one of `CAPACITY` bytes."""
        self.sync_errors: dict[str, float] = {}
        """For each unreliable mount point, the probability that a file's sync fails. Kept across restarts."""
        self.failed: dict[str, int] = {}
        """The errno of each failed mount point, kept across restarts. EROFS still allows reads; EIO allows nothing."""

    # --- faults ---

    def call(self, what: str, epoch: int, path: str = "", *, writes: bool = True) -> None:
        """Count and trace one file system operation, and raise any injected error. `epoch` is the value of `self.epoch`
        when the caller opened the file.

        Raises `MachineCrashed` if the machine has gone down since `epoch`, or if an injected crash is due at this call.
        """
        if epoch != self.epoch:
            raise MachineCrashed
        self.calls += 1
        self._note(what)
        if self.faults.crash_after_calls is not None and what.endswith(self.faults.count_from):
            self.faults.count_from = ""
            self.faults.crash_after_calls -= 1
            if self.faults.crash_after_calls <= 0:
                self.faults.crash_after_calls = None
                if self.crash is not None:
                    self.crash()
                raise MachineCrashed
        self.check_device(path, writes=writes)

    def check_device(self, path: str, *, writes: bool = False) -> None:
        for root, code in self.failed.items():
            if (writes or code != errno.EROFS) and (path == root or path.startswith(root + "/")):
                raise OSError(code, f"{errno.errorcode[code]} (simulated failed disk)", path)

    def is_full(self, path: str) -> bool:
        below = self.faults.full_below
        return self.faults.full or (below is not None and path.startswith(below))

    def volume_of(self, path: str) -> str | None:
        return next((root for root in self.volumes if path == root or path.startswith(root + "/")), None)

    def free_bytes(self, root: str) -> int:
        """The free space of the volume at `root`."""
        volume, prefix = self.volumes[root], root + "/"
        used = sum([inode.stored for name, inode in self.names.items() if name.startswith(prefix)])
        return max(0, volume.size - volume.foreign - used)

    def check_space(self, growth: int, path: str) -> None:
        """Raise ENOSPC or any injected EIO for a write that extends a file by `growth` bytes. Overwrites always fit."""
        if growth > 0 and (root := self.volume_of(path)) is not None and growth > self.free_bytes(root):
            raise OSError(errno.ENOSPC, "No space left on device (simulated volume)")
        if growth > 0 and self.is_full(path):
            if growth > self.given_back:
                raise OSError(errno.ENOSPC, "No space left on device (simulated)")
            self.given_back -= growth
        if self.faults.fail_next_write:
            self.faults.fail_next_write = False
            raise OSError(errno.EIO, "Input/output error (simulated write)")

    def check_index_space(self, growth: int, path: str) -> None:
        """Raise any injected ENOSPC or EIO for a write that extends a key-value store by `growth` bytes."""
        if self.faults.index_full and growth > 0:
            raise OSError(errno.ENOSPC, "No space left on device (simulated index)")
        self.check_space(growth, path)

    def index_call(self, path: str) -> None:
        """Simulate an access to the key-value store at `path`, with any injected disk failure, delay or stall."""
        self.check_device(path)
        self.index_seconds += self.faults.index_slowness
        seconds, self.faults.index_stall = self.faults.index_stall, 0.0
        if seconds and self.stall is not None:
            self.stall(seconds)

    def free(self, size: int) -> None:
        """Account for `size` bytes freed by deleting or truncating a file."""
        if self.faults.full or self.faults.full_below is not None:
            self.given_back += size
        else:
            self.given_back = 0

    def sync(self, inode: Inode, path: str = "") -> None:
        try:
            self.check_sync()
            for root, chance in self.sync_errors.items():
                if path.startswith(root + "/") and self._rng.random() < chance:
                    raise OSError(errno.EIO, "Input/output error (simulated unreliable disk)")
        except OSError:
            inode.touched.clear()  # as on Linux: reads still see the data, but no later sync writes it
            raise
        inode.sync()

    def check_sync(self) -> None:
        if self.faults.fail_next_sync:
            self.faults.fail_next_sync = False
            raise OSError(errno.EIO, "Input/output error (simulated sync)")

    def power_loss(self) -> None:
        """Replace the disk's content with one of the states that a power loss may leave."""
        self.epoch += 1
        self.mount()
        self._undo_moves()
        names = dict(self._durable_names)
        for name, inode in self.names.items():
            if names.get(name) is not inode and self._rng.random() < self.options.name_chance:
                names[name] = inode
        for name in [name for name in names if name not in self.names]:
            if self._rng.random() < self.options.name_chance:
                del names[name]
        fresh: dict[int, Inode] = {}
        self.names = {}
        for name, inode in names.items():
            copy = fresh.get(id(inode))
            if copy is None:
                image = inode.after_power_loss(self._rng, self.options)
                copy = fresh[id(inode)] = Inode(seen=image, durable=bytearray(image), bad=inode.bad, holes=inode.holes)
                copy.check_holes()
            self.names[name] = copy
        self._durable_names = dict(self.names)
        for state in self.stores.values():
            state.crash(self._rng)
        self.faults = DiskFaults()

    def process_killed(self) -> None:
        """Simulate a process kill. Files keep even their unsynced writes, but key-value stores may lose theirs."""
        self.epoch += 1
        self.mount()
        for state in self.stores.values():
            state.crash(self._rng)

    def flip_bit(self, path: str, offset: int) -> None:
        """Silently flip a random bit of the byte at `offset` in a file."""
        inode = self.names[path]
        bit = 1 << self._rng.randrange(8)
        self._note(f"flip {path} {offset} {bit}")
        for content in (inode.seen, inode.durable):
            if offset < len(content):
                content[offset] ^= bit
        inode.check_holes()

    def lose_file(self, path: str, size: int | None = None) -> None:
        """Silently and durably delete a file, or cut it to `size` bytes."""
        self._note(f"lose {path} {size}")
        if size is None:
            del self.names[path]
            self._durable_names.pop(path, None)
        else:
            inode = self.names[path]
            del inode.seen[size:], inode.durable[size:]
            inode.check_holes()

    def flip_log(self, path: str, batch: int = 0) -> bool:
        """Silently corrupt batch number `batch`, if it exists, in the write-ahead log of the key-value store at `path`.
        Returns whether the log is now corrupt."""
        state = self.stores[path]
        if batch < len(state.log):
            self._note(f"flip log of {path} {batch}")
            state.damaged_at = batch
        return state.damaged_at is not None

    def wipe(self) -> None:
        """Replace the disk with an empty one."""
        self.epoch += 1
        self.names, self._durable_names, self.directories, self.stores = {}, {}, {"/": None}, {}
        self.directories.update(dict.fromkeys(self.volumes))
        self._unsynced_moves.clear()
        self.failed.clear()

    # --- mounts ---

    def erase(self, root: str) -> None:
        """Destroy everything below the mount point `root`."""
        self._note(f"erase {root}")
        self._detach(root)

    def copy(self, source: str, target: str) -> None:
        """Copy everything below one mount point to another, durably, while the machine is down."""
        self._note(f"copy {source} {target}")
        self._detach(target)
        self.directories[target] = None
        for name, inode in list(self.names.items()):
            if name.startswith(source + "/"):
                path = target + name.removeprefix(source)
                copy = Inode(bytearray(inode.seen), bytearray(inode.seen), holes=set(inode.holes))
                self.names[path] = self._durable_names[path] = copy
        for table in self._tables()[2:]:
            below = [name for name in table if name.startswith(source + "/")]
            table.update({target + name.removeprefix(source): deepcopy(table[name]) for name in below})

    def unmount(self, root: str) -> None:
        """Hide everything below the directory `root`. Files that are already open keep working."""
        self._unmounted[root] = self._detach(root)
        self._note(f"unmount {root}")

    def is_mounted(self, path: str) -> bool:
        return not any(path == root or path.startswith(root + "/") for root in self._unmounted)

    def mount(self) -> None:
        """Undo every `unmount`. Files written below a mount point while it was unmounted disappear."""
        for root, mount in self._unmounted.items():
            self._detach(root)
            for mine, kept in zip(self._tables(), mount, strict=True):
                mine.update(kept)
        self._unmounted.clear()

    def swap(self, one: str, other: str) -> None:
        """Exchange the file systems at two mount points."""
        moved = [(self._detach(one), one, other), (self._detach(other), other, one)]
        for mount, old, new in moved:
            for mine, taken in zip(self._tables(), mount, strict=True):
                mine.update({new + name.removeprefix(old): value for name, value in taken.items()})

    def snapshot(self, roots: Sequence[str]) -> dict[str, _Mount]:
        """Capture what a power loss at this moment would leave below each of the directories `roots`."""
        image = SimulatedDisk(self._rng, self._note, self.options)
        image.names, image._durable_names, image.directories, image.stores = deepcopy(self._tables())
        image._unsynced_moves = list(self._unsynced_moves)
        image.power_loss()
        return {root: image._detach(root) for root in roots}

    def roll_back(self, snapshot: Mapping[str, _Mount]) -> None:
        """Roll the disk's directories back to their contents in `snapshot`, while the machine is down."""
        for root, mount in deepcopy(snapshot).items():
            self._detach(root)
            for mine, kept in zip(self._tables(), mount, strict=True):
                mine.update(kept)

    def _tables(self) -> tuple[dict[str, Any], ...]:
        return self.names, self._durable_names, self.directories, self.stores

    def _detach(self, root: str) -> _Mount:
        taken: list[dict[str, Any]] = []
        for table in self._tables():
            names = [name for name in table if name.startswith(root + "/")]
            taken.append({name: table.pop(name) for name in names})
        return tuple(taken)

    # --- names ---

    def find(self, path: str) -> Inode | None:
        """Look up a file for reading, which may be the one that a key-value store shows."""
        if path not in self.names and path.endswith(f"/{STORE_FILE}") and _parent(path) in self.stores:
            return Inode(bytearray(self.stores[_parent(path)].encode()))
        return self.names.get(path)

    def rename_directory(self, old: str, new: str) -> None:
        """Rename a directory atomically. A power loss may undo this until the new name's parent is synced."""
        if new.startswith(old + "/"):
            raise OSError(errno.EINVAL, "Invalid argument", new)
        if _parent(new) not in self.directories:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", new)
        if new in self.names:
            raise NotADirectoryError(errno.ENOTDIR, "Not a directory", new)
        if any(name.startswith(new + "/") for name in (*self.names, *self.directories, *self.stores)):
            raise OSError(errno.ENOTEMPTY, "Directory not empty", new)
        self._move(old, new)
        self._unsynced_moves.append((old, new))

    def _move(self, old: str, new: str) -> None:
        self._detach(new)
        for mine, taken in zip(self._tables(), self._detach(old), strict=True):
            mine.update({new + name.removeprefix(old): value for name, value in taken.items()})
        if old in self.stores:
            self.stores[new] = self.stores.pop(old)
        self.directories[new] = self.directories.pop(old)

    def _undo_moves(self) -> None:
        """Undo some of the latest unsynced renames. New directories are durable at once, so reusing a name also makes
        the rename that freed it durable."""
        moves, self._unsynced_moves = self._unsynced_moves, []
        for old, new in reversed(moves):
            undoable = new in self.directories and old not in self.directories and _parent(old) in self.directories
            if not undoable or self._rng.random() < self.options.name_chance:
                return
            self._move(new, old)

    def sync_directory(self, path: str) -> None:
        prefix = path.rstrip("/") + "/"
        self._unsynced_moves = [move for move in self._unsynced_moves if _parent(move[1]).rstrip("/") + "/" != prefix]
        names, durable = self.names, self._durable_names
        for name in [name for name, inode in durable.items() if names.get(name) is not inode]:
            if _parent(name) + "/" == prefix or (name.startswith(prefix) and _parent(name) not in self.directories):
                del durable[name]
        for name, inode in names.items():
            if name not in durable and _parent(name) + "/" == prefix:
                durable[name] = inode

    def created_and_synced(self, path: str, inode: Inode) -> None:
        """Make a synced file's directory entry durable too, as ext4 does for a new file."""
        if self.names.get(path) is inode:
            self._durable_names[path] = inode


_Mount = tuple[dict[str, Any], ...]
"""The content of a mount point: its files, synced directory entries, directories and key-value stores."""


def _grow(content: bytearray, size: int) -> None:
    """Pad `content` with zeros to at least `size` bytes, without a temporary copy."""
    while len(content) < size:
        content += _ZEROS[: size - len(content)]


def _parent(path: str) -> str:
    return path.rpartition("/")[0] or "/"


class SimulatedFile(File):
    """An open file of a `SimulatedDisk`."""

    def __init__(self, disk: SimulatedDisk, path: str, inode: Inode) -> None:
        self.path = path
        self._disk = disk
        self._epoch = disk.epoch
        self._inode = inode

    def pread(self, size: int, offset: int) -> bytes:
        self._disk.call(f"pread {self.path}", self._epoch, self.path, writes=False)
        if self._disk.faults.fail_reads_of is not None and self._disk.faults.fail_reads_of in self.path:
            raise OSError(errno.EIO, f"Input/output error (simulated read of {self.path})")
        if any(offset < (sector + 1) * SECTOR and sector * SECTOR < offset + size for sector in self._inode.bad):
            raise OSError(errno.EIO, f"Input/output error (simulated bad sector of {self.path})")
        return bytes(memoryview(self._inode.seen)[offset : offset + size])

    def pwrite(self, data: Buffer, offset: int) -> None:
        self._disk.call(f"pwrite {self.path}", self._epoch, self.path)
        skipped = range(-(-self.size() // SECTOR), offset // SECTOR) if self.path.endswith(_COPIES) else range(0)
        self._disk.check_space(offset + len(data) - self.size() - SECTOR * len(skipped), self.path)
        self._inode.write(data, offset)
        self._inode.holes.update(skipped)
        self._disk.written += len(data)

    def pwritev(self, pieces: Sequence[Buffer], offset: int) -> int:
        data = b"".join(pieces)
        self.pwrite(data, offset)
        return len(data)

    def fdatasync(self) -> None:
        self._disk.call(f"sync {self.path}", self._epoch, self.path)
        self._disk.sync(self._inode, self.path)
        self._disk.created_and_synced(self.path, self._inode)

    def fsync(self) -> None:
        self.fdatasync()

    def size(self) -> int:
        return len(self._inode.seen)

    def next_data(self, offset: int) -> int:
        while offset // SECTOR in self._inode.holes:
            offset += SECTOR - offset % SECTOR
        return offset

    def next_hole(self, offset: int) -> int:
        starts = (each * SECTOR for each in self._inode.holes if each >= offset // SECTOR)
        return max(offset, min(starts, default=self.size()))

    def hole_unit(self) -> int:
        return SECTOR if sum(inode is self._inode for inode in self._disk.names.values()) == 1 else 0

    def punch(self, offset: int, size: int) -> None:
        self._disk.call(f"punch {self.path}", self._epoch, self.path)
        assert offset % SECTOR == size % SECTOR == 0
        assert offset + size <= self.size()
        before = self._inode.stored
        self._inode.write(bytes(size), offset)
        self._inode.holes.update(range(offset // SECTOR, (offset + size) // SECTOR))
        self._disk.free(before - self._inode.stored)

    def truncate(self, size: int) -> None:
        self._disk.call(f"truncate {self.path}", self._epoch, self.path)
        seen = self._inode.seen
        if size < len(seen):
            before = self._inode.stored
            del seen[size:]
            self._inode.check_holes()
            self._disk.free(before - self._inode.stored)
        else:
            seen.extend(bytes(size - len(seen)))

    def allocate(self, offset: int, size: int) -> None:
        self._disk.call(f"allocate {self.path}", self._epoch, self.path)
        self._disk.check_space(offset + size - len(self._inode.seen), self.path)
        _grow(self._inode.seen, offset + size)

    def drop_cache(self, offset: int, size: int) -> None:
        """Do nothing: the page cache is not modelled."""

    def close(self) -> None:
        """Do nothing: file descriptors are not modelled."""


class SimulatedFiles(Files):
    """The file system of one machine."""

    def __init__(self, disk: SimulatedDisk) -> None:
        self._disk = disk
        self._epoch = disk.epoch

    def open(self, path: str, mode: str = "r") -> File:
        disk = self._disk
        disk.call(f"open {path} {mode}", self._epoch, path, writes=mode != "r")
        inode = disk.find(path) if mode == "r" else disk.names.get(path)
        if mode == "x+" and inode is not None:
            raise FileExistsError(errno.EEXIST, "File exists", path)
        if mode in ("r", "r+") and inode is None:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
        if mode in ("w+", "x+"):
            if _parent(path) not in disk.directories:
                raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
            disk.check_space(1, path)
        if inode is None:
            inode = disk.names[path] = Inode()
        elif mode == "w+":
            del inode.seen[:]
            inode.check_holes()
        return SimulatedFile(disk, path, inode)

    def listdir(self, path: str) -> list[str]:
        self._disk.check_device(path)
        if not self.is_dir(path):
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
        prefix = path.rstrip("/") + "/"
        found = {
            name[len(prefix) :].partition("/")[0]: None
            for name in [*self._disk.names, *self._disk.directories, *self._disk.stores]
            if name.startswith(prefix) and len(name) > len(prefix)
        }
        return sorted({*found, STORE_FILE} if path.rstrip("/") in self._disk.stores else found)

    def exists(self, path: str) -> bool:
        self._disk.check_device(path)
        path = path.rstrip("/") or "/"
        return self.is_dir(path) or self._disk.find(path) is not None

    def is_dir(self, path: str) -> bool:
        path = path.rstrip("/") or "/"
        return path in self._disk.directories or path in self._disk.stores

    def size(self, path: str) -> int:
        self._disk.check_device(path)
        inode = self._disk.find(path)
        if inode is None:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
        return len(inode.seen)

    def stored_size(self, path: str) -> int:
        size = self.size(path)
        return self._disk.names[path].stored if path in self._disk.names else size

    def makedirs(self, path: str) -> None:
        self._disk.call(f"makedirs {path}", self._epoch, path)
        path = path.rstrip("/")
        while path and path not in self._disk.directories:
            self._disk.directories[path] = None
            path = path.rpartition("/")[0]

    def rename(self, old: str, new: str) -> None:
        self._disk.call(f"rename {old} {new}", self._epoch, new)
        if old in self._disk.stores and old not in self._disk.directories:
            self._disk.stores[new] = self._disk.stores.pop(old)
            return
        if old in self._disk.directories:
            self._disk.rename_directory(old, new)
            return
        if old not in self._disk.names:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", old)
        self._disk.names[new] = self._disk.names.pop(old)

    def link(self, old: str, new: str) -> None:
        self._disk.call(f"link {old} {new}", self._epoch, new)
        if new in self._disk.names:
            raise FileExistsError(errno.EEXIST, "File exists", new)
        self._disk.names[new] = self._disk.names[old]

    def unlink(self, path: str) -> None:
        self._disk.call(f"unlink {path}", self._epoch, path)
        if path not in self._disk.names:
            if self._disk.find(path) is None:
                raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
            del self._disk.stores[_parent(path)]
            self._disk.directories[_parent(path)] = None
            return
        self._disk.free(self._disk.names.pop(path).stored)

    def remove_tree(self, path: str) -> None:
        self._disk.call(f"remove_tree {path}", self._epoch, path)
        prefix = path.rstrip("/") + "/"
        for table in (self._disk.names, self._disk.directories, self._disk.stores):
            for name in [name for name in table if name == path or name.startswith(prefix)]:
                del table[name]

    def fsync_dir(self, path: str) -> None:
        self._disk.call(f"fsync_dir {path}", self._epoch, path)
        self._disk.sync_directory(path)

    def disk_usage(self, path: str) -> DiskUsage:
        self._disk.check_device(path)
        disk = self._disk
        if (root := disk.volume_of(path)) is not None and disk.is_mounted(path):
            free = min(disk.free_bytes(root), disk.given_back if disk.is_full(path) else CAPACITY)
            return DiskUsage(total=disk.volumes[root].size, usable=free, device=2 + list(disk.volumes).index(root))
        used = sum(inode.stored for inode in self._disk.names.values())
        usable = self._disk.given_back if self._disk.is_full(path) else CAPACITY - used
        usable = min(usable, int(CAPACITY * disk.free_share))
        return DiskUsage(total=CAPACITY, usable=usable, device=1 if self._disk.is_mounted(path) else 0)
