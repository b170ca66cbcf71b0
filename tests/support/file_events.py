"""Seeded events in a source directory between ingest runs, and the rows that a stream must then have."""

import csv
import gzip
import io
import os
import random
import shutil
from itertools import count

NOTES = ["plain", "with, comma", 'a "quote"', "two {0}\nlines {0}", "é列", " padded ", "C:\\dir"]
BY_CONTENT = {"fileIdentity": "content", "changedFiles": "store"}
"""The reader options that describe a `Source`: its files are copied and moved, and its names are used again."""


class Source:
    """CSV files with a header. Every row has its own id."""

    def __init__(self, root, seed):
        self.root, self.rng = root, random.Random(seed)
        self.columns = {"id": None, "note": lambda: self.rng.choice(NOTES).format(len(self.rows))}
        self.rows, self.history = [], []
        self._numbers, self._clock = count(1), count(1_700_000_000)
        self._headers, self._stored = {}, {}
        self.directory.mkdir(parents=True)

    @property
    def directory(self):
        return self.root / "in"

    @property
    def checkpoint(self):
        return self.root / "state"

    def step(self):
        """Apply one event that neither loses nor repeats a row."""
        event = self.rng.choice([self.add, self.grow, self.grow, self.rename, self.rotate, self.rotate, self.truncate])
        event = self.rng.choice(
            [event, event, self.compress, self.redeliver, self.copy, self.delete, self.replace, self.move]
        )
        plain = sorted(name for name in self._headers if not name.endswith(".gz"))
        self.history.append((event.__name__, name := self.rng.choice(plain) if plain else None))
        (event if name else self.add)(name)

    def ingested(self):
        self._stored = {name: (self.directory / name).read_bytes() for name in self._headers}
        self.history.append("ingest")

    def add(self, _=None, name=None):
        name = name or f"f{next(self._numbers)}.csv"
        self._headers[name] = self.rng.sample(list(self.columns), len(self.columns))
        self._write(name, (",".join(self._headers[name]) + "\n").encode() + self._lines(name))

    def grow(self, name):
        content = (self.directory / name).read_bytes()
        self._write(name, content + b"\n" * (not content.endswith(b"\n")) + self._lines(name))

    def rename(self, name, suffix=""):
        new = f"{name}.{next(self._numbers)}{suffix}"
        (self.directory / name).rename(self.directory / new)
        self._headers[new] = self._headers.pop(name)
        return new

    def rotate(self, name):
        self.grow(name)
        self.rename(name)
        self.add(name=name)

    def truncate(self, name):
        """logrotate's copytruncate."""
        new = self.rename(name)
        self._write(new, (self.directory / new).read_bytes())
        self.add(name=name)

    def compress(self, name):
        new = self.rename(name, ".gz")
        self._write(new, gzip.compress((self.directory / new).read_bytes()))

    def redeliver(self, name):
        self._write(name, (self.directory / name).read_bytes())

    def copy(self, name):
        if self._is_stored(name):
            self._write(f"copy{next(self._numbers)}", self._stored[name])

    def delete(self, name):
        if self._is_stored(name):
            (self.directory / name).unlink()
            del self._headers[name]

    def replace(self, name):
        if self._is_stored(name):
            self.add(name=name)

    def move(self, _):
        target = self.root.with_name(f"moved{next(self._numbers)}")
        copy = self.rng.choice([shutil.copy, shutil.copy2])  # with new or with the same times
        shutil.copytree(self.root, target, copy_function=copy)
        shutil.rmtree(self.root)
        self.root = target
        for path in self.directory.iterdir() if copy is shutil.copy else ():
            self._write(path.name, path.read_bytes())

    def _is_stored(self, name):
        return self._stored.get(name) == (self.directory / name).read_bytes()

    def _lines(self, name):
        out = io.StringIO()
        for _ in range(self.rng.randint(1, 4)):
            row = {key: self.columns[key]() if key != "id" else str(next(self._numbers)) for key in self._headers[name]}
            csv.writer(out, lineterminator="\n").writerow(row.values())
            self.rows.append(row)
        return out.getvalue().encode()[: self.rng.choice([None, None, -1])]

    def _write(self, name, content):
        (self.directory / name).write_bytes(content)
        os.utime(self.directory / name, (next(self._clock),) * 2)
