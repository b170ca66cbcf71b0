"""Seeded models of the programs that write a source's files. Each knows which rows it has really written.

A program's `play` is a generator. It yields wherever an ingest may run, and yields `RUN` where one must, because the
program is about to take rows out of the source.
"""

import os
import shutil
from collections import Counter
from itertools import count

RUN = "run"


class Disk:
    """A directory with a clock of its own. `rows` counts the rows written, and `fixed` the lines of banners."""

    def __init__(self, directory, rng):
        self.directory, self.rng, self.history = directory, rng, []
        self.rows, self.fixed, self.numbers, self._clock = Counter(), Counter(), count(), count(1_700_000_000)

    def fresh(self, sizes=(1, 1, 2, 5, 30)):
        return self.again("".join(f"event {next(self.numbers)}\n" for _ in range(self.rng.choice(sizes))))

    def again(self, text):
        self.rows.update(text.splitlines())
        return text

    def banner(self, name, size):
        self.fixed.update(lines := [f"# {name} {number}" for number in range(size)])
        return "".join(f"{line}\n" for line in lines)

    def read(self, name):
        return (self.directory / name).read_text()

    def write(self, name, text, mode="w"):
        self.history.append((mode, name, text.count("\n")))
        with (self.directory / name).open(mode) as file:
            file.write(text)
        os.utime(self.directory / name, (next(self._clock),) * 2)

    def rename(self, name, new):
        self.history.append(("rename", name, new))
        (self.directory / name).rename(self.directory / new)

    def remove(self, name):
        self.history.append(("remove", name))
        (self.directory / name).unlink()

    def copy(self, name, new):
        """Keeps the time, as `cp -p` does."""
        self.history.append(("copy", name, new))
        (self.directory / new).write_bytes((self.directory / name).read_bytes())
        shutil.copystat(self.directory / name, self.directory / new)


def _copy_slowly(disk, name, target):
    lines = disk.read(name).splitlines(keepends=True)
    for part in lines[: disk.rng.randint(0, len(lines))], lines:
        disk.write(target, "".join(part))
        yield


def uploader(disk, name):
    """Uploads under a temporary name, cut at any byte. Some files are sent again, unchanged or extended."""
    rng, sent = disk.rng, {}
    temporary = rng.choice(["{}.filepart", "{}.part", "{}.crdownload", "{}.tmp", ".{}.Xa81", "{}._COPYING_"])
    for _ in range(rng.randint(2, 5)):
        file = f"{name}{rng.randrange(3)}.log"
        text = sent[file] = sent[file] + disk.fresh([0, 2]) if file in sent else disk.fresh()
        for end in rng.randrange(len(text)), len(text):
            disk.write(temporary.format(file), text[:end])
            yield
        disk.rename(temporary.format(file), file)
        yield


def exporter(disk, name, *, equal_days=False):
    """Writes a file a day. With `equal_days`, a day's rows may equal, extend or begin those of the day before."""
    rng, rows = disk.rng, ""
    overwrites, tidies = not equal_days and rng.random() < 0.4, rng.random() < 0.5
    title, trailer = rng.choice([0, 1, 4]), rng.choice([0, 0, 1])
    for day in range(rng.randint(2, 5)):
        if equal_days:
            rows = disk.again(rng.choice([rows, rows, rows[: rows.find("\n") + 1], ""])) + disk.fresh([0, 0, 1, 30])
        else:
            rows = disk.fresh([2, 3, 30])
        file = f"{name}.log" if overwrites else f"{name}-06-0{day}.log"
        disk.write(file, disk.banner(name, title) + rows + disk.banner(f"{name} ends", trailer))
        yield RUN if overwrites or tidies else None
        if tidies:
            disk.remove(file)


def copier(disk, name, *, forks=False):
    """Backs up a growing file. A copy later grows by rows of its own: with `forks`, even before a run has seen it."""
    rng, file = disk.rng, f"{name}.log"
    disk.write(file, disk.fresh())
    yield None if forks else RUN
    for number in range(rng.randint(2, 4)):
        disk.write(file, disk.fresh([0, 1, 30]), "a")
        if rng.random() < 0.6:
            yield from _copy_slowly(disk, file, f"{name} backup {rng.randrange(2)}.log")
            continue
        yield RUN
        disk.copy(file, copy := f"{name} copy {number}.log")
        yield None if forks else RUN
        disk.write(copy, disk.fresh(), "a")
        yield


def draw(disk):
    """Return the programs of one history, and the reader options that the manual prescribes for them."""
    rng = disk.rng
    by_content = {"fileIdentity": "content", "changedFiles": "store"}
    return rng.choice([
        ([uploader(disk, "orders"), uploader(disk, "returns")], {"skipCopies": "true"}),
        ([uploader(disk, "orders"), exporter(disk, "sales")], {"changedFiles": "store", "skipCopies": "true"}),
        ([uploader(disk, "orders"), exporter(disk, "sales"), copier(disk, "notes")], by_content),
        ([exporter(disk, "sales", equal_days=True), uploader(disk, "orders")], {"fileIdentity": "path"}),
        ([copier(disk, "notes", forks=True), uploader(disk, "orders")], {"fileIdentity": "content"}),
    ])  # fmt: skip


def play(disk, programs, ingest):
    """Interleave the programs with calls of `ingest`."""
    eagerness = disk.rng.choice([0.05, 0.2, 0.6])
    while programs:
        step = next(program := disk.rng.choice(programs), StopIteration)
        if step is StopIteration:
            programs.remove(program)
        if step == RUN or not programs or disk.rng.random() < eagerness:
            disk.history.append(RUN)
            ingest()


def check(disk, stored):
    """Every row is stored once, and so is every line of each banner."""
    found, written = Counter(stored), disk.rows + disk.fixed
    lost, repeated = written - found, found - written
    assert not lost, f"lost {list(lost)[:3]}: {disk.history}"
    assert not repeated, f"repeated {list(repeated)[:3]}: {disk.history}"
