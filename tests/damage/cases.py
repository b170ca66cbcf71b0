"""Lists the ways to damage an image, and names those that a bookie cannot detect (see docs/reference/limits.md)."""

import random
import re
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from .images import KILLED_EARLY, KILLED_WRITING, PUNCHED, STOPPED, Image, write_files
from .machine import BLOCK

SECTOR = 512
_DATABASE = r"current/(ledgers|locations|index-catalog)"

KINDS = {
    "journal": r"/[0-9a-f]+\.txn",
    "mark": r"/(lastMark|lastSynced)",
    "entry-log": r"current/\w+\.log",
    "index-file": r"\.idx",
    "manifest": r"/MANIFEST-\d+",
    "wal": _DATABASE + r"/\d+\.log",
    "table": r"\.sst",
    "pointer": r"/(CURRENT|SYNCED)",
    "cookie": r"/VERSION",
    "deleted-fences": r"/DELETED_FENCES",
    "other": r".",
}
"""A file has the first kind that matches the end of its path."""

HARMLESS, DATABASE = "harmless", "database"
ALL_KINDS = (HARMLESS, *KINDS, DATABASE)

JOURNAL_TAIL = "the journal's last 0.1 s before a crash are overwritten"
OLDER_DATABASE = "a whole index database is replaced by an older copy"


@dataclass(frozen=True)
class Case:
    image: Image
    kind: str
    file: str
    damage: str
    apply: Callable
    """Takes the machine and the path of `file`."""

    def __str__(self):
        return f"{self.image.engine} {self.image.stop} {self.kind} {self.file}: {self.damage}"

    @property
    def window(self):
        """The documented limit that this case falls under, if any."""
        if self.kind == DATABASE and self.damage.startswith("older"):
            return OLDER_DATABASE
        if self.image.stop == KILLED_WRITING and self.kind == "journal":
            return JOURNAL_TAIL if self.damage.startswith(("zero", "flip", "older")) else None
        return None


def cases_of(image, seed=None):
    """List an image's cases. A `seed` replaces the fixed offsets with random ones."""
    cases = [Case(image, HARMLESS, ".", "none", lambda *_: None)]
    if image.stop == STOPPED:
        for number, earlier in enumerate(image.history):
            cases.append(Case(image, HARMLESS, ".", f"copied over pass {number}", _add(earlier | image.files)))
    for kind, name in _chosen_files(image):
        rng = None if seed is None else random.Random(f"{seed} {image.engine} {image.stop} {len(cases)}")
        cases += (Case(image, kind, name, *each) for each in _damages(image, kind, name, rng))
    if image.stop not in (KILLED_EARLY, KILLED_WRITING, PUNCHED):
        for name in sorted({match[0] for name in image.files if (match := re.match(f".*{_DATABASE}", name))}):
            older = {path: data for path, data in image.history[0].items() if path.startswith(f"{name}/")}
            cases += [
                Case(image, DATABASE, name, "delete", lambda _, path: shutil.rmtree(path)),
                Case(image, DATABASE, name, "empty", partial(_replace_directory, {})),
                Case(image, DATABASE, name, "older copy", partial(_replace_directory, older)),
            ]
    if image.stop == PUNCHED:  # the index is then rebuilt from a log with a hole
        name = "ledgers/current/" + ("locations" if image.engine == "Db" else "0")
        cases.append(Case(image, DATABASE, name, "delete", lambda _, path: shutil.rmtree(path)))
    return cases


def _chosen_files(image):
    """Yield every file with its kind. Of a numbered series, only the first two and the last."""
    series = {}
    for name in sorted(image.files, key=lambda name: (len(name), name)):
        kind = next(kind for kind, pattern in KINDS.items() if re.search(f"{pattern}$", name))
        series.setdefault((kind, re.sub(r"\b[0-9a-f]+\b", "", name)), []).append(name)
    for (kind, _), names in sorted(series.items()):
        if image.stop == KILLED_WRITING:  # these two images add only new states of the journal
            names = names[-1:] if kind == "journal" else []
        elif image.stop == PUNCHED:
            names = names[-1:] if kind in ("entry-log", "deleted-fences") else []
        elif image.stop == KILLED_EARLY and kind not in ("journal", "mark"):
            names = []
        yield from ((kind, name) for name in dict.fromkeys(names[-1:] if kind == "other" else names[:2] + names[-1:]))


def _damages(image, kind, name, rng):
    yield "delete", lambda _, path: path.unlink()
    data, seen = image.files[name], set()
    older = list(dict.fromkeys(files[name] for files in image.history if files.get(name, data) != data))
    copies = [("older copy, first", older[0]), ("older copy, last", older[-1])] if older else []
    for damage, changed in [*copies, *_edits(kind, data, rng)]:
        if changed != data and changed not in seen:
            seen.add(changed)
            yield damage, _add({name: changed})
    used = len(data.rstrip(b"\0"))
    for offset in sorted({at - at % BLOCK for at in (0, BLOCK, used - 1, len(data) - 1) if 0 <= at < len(data)}):
        yield f"bad sector at {offset}", lambda machine, path, at=offset: machine.files.break_sector(path, at)


def _edits(kind, data, rng):
    if not (used := len(data.rstrip(b"\0")) or len(data)):
        return
    offsets = [used // 2] if kind == "other" else [0, used // 2, used - 1]
    if rng is not None:
        offsets = [rng.randrange(used) for _ in offsets]
    for offset in offsets:
        start = offset - offset % SECTOR
        yield f"truncate to {offset}", data[:offset]
        yield f"zero the sector at {start}", _zeroed(data, start, start + SECTOR)
        yield _flipped(data, offset, rng.randrange(8) if rng else 0)
    if kind == "journal":
        yield "zero the last 4 kB", _zeroed(data, max(SECTOR, used - used % SECTOR - BLOCK), used)
        yield "zero everything", bytes(len(data))
        yield "truncate the last batch", data[: used - used % SECTOR]
    elif kind in ("manifest", "wal"):
        for back, start in enumerate(reversed(_record_starts(data)[-3:]), 1):
            yield f"lengthen record -{back}", _flipped(data, start + 5, 4)[1]  # it then looks torn
            yield f"truncate to {start}", data[:start]
    elif kind == "entry-log":  # the map's offset, the extent, and the first record's size, ledger id and entry id
        yield from (_flipped(data, offset, 2) for offset in (14, 42, 1026, 1035, 1043))
        if (filler := data.find(b"HOLE") - 12) > 0:
            yield from _hole_edits(data, filler)
    elif kind == "index-file":  # the master key and the fence
        yield from (_flipped(data, offset, 0) for offset in (12, 35))
    elif kind == "mark":
        yield "truncate to Java's size", data[:16]


def _hole_edits(data, filler):
    """Damage the second extent, each field of a filler, its hole, and the live record after it."""
    live = filler + 4 + int.from_bytes(data[filler : filler + 4])
    for offset in (83, filler + 2, filler + 3, filler + 4, filler + 12, filler + 19, filler + 2 * BLOCK, live + 3):
        yield _flipped(data, offset, 7)
    yield "zero the filler's head", _zeroed(data, filler, filler + 20)
    size = live - filler + int.from_bytes(data[live : live + 4])
    yield "extend the filler over a live record", data[:filler] + size.to_bytes(4) + data[filler + 4 :]
    yield "give a live record a dead id", data[: live + 11] + bytes([data[live + 11] + 1]) + data[live + 12 :]


def _record_starts(data):
    starts = [0]
    while (following := starts[-1] + 7 + int.from_bytes(data[starts[-1] + 4 : starts[-1] + 6], "little")) < len(data):
        starts.append(following)
    return starts


def _zeroed(data, start, end):
    return data[:start] + bytes(len(data[start:end])) + data[end:]


def _flipped(data, offset, bit):
    return f"flip bit {bit} at {offset}", data[:offset] + bytes([data[offset] ^ 1 << bit]) + data[offset + 1 :]


def _add(files):
    return lambda machine, _: write_files(machine.home, files)


def _replace_directory(files, machine, path):
    shutil.rmtree(path)
    path.mkdir()
    write_files(machine.home, files)
