"""Seeded histories of real log writers: logrotate, Python's rotating handlers and Log4j's rolling appender.

A writer's `play` is a generator, which yields wherever an ingest may run. No writer waits for a run, so rotation may
delete a file that ingest has read in part or not at all.
"""

import gzip
import logging.handlers
import os
import shutil
import subprocess
import time
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import pyspark

from .programs import require

TRACE = [f"\tat com.shop.Worker.step{number}(Worker.java:{number})" for number in range(6)]
COMPRESSIONS = {"gzip": ".gz", "bzip2": ".bz2", "xz": ".xz", "zstd": ".zst", "lz4": ".lz4"}


class Writer:
    """Writes one log, and knows the lines of each of its files. `keep` rotated files are kept."""

    keeps_empty = True

    def __init__(self, directory, name, rng):
        self.path, self.rng, self.options = directory / f"{name}.log", rng, {}
        self.keep = rng.choice([1, 1, 2, 3, 9])
        self.style = rng.choice(["events", "traces", "traces", "heartbeats", "few"])
        self.banner = [f"# starting {number}" for number in range(rng.choice([0, 0, 1, 3, 25, 90]))]
        self.files, self.history, self._numbers = [[]], [], count()
        self.only_renames = True
        """Whether each rotated file is the former log itself, and was renamed after its last write."""

    def existing(self):
        """Return the indexes of the `files` that rotation has not deleted."""
        made = [at for at, lines in enumerate(self.files, 1) if lines or self.keeps_empty or at == len(self.files)]
        return [at - 1 for at in made[-self._count_files() :]]

    def may_pass_for_a_copy(self):
        """Return whether the newest rotation was made after the log's last write, and the log starts with it."""
        return False

    def _count_files(self):
        return len(list(self.path.parent.rglob(f"{self.path.stem}*")))

    def lines(self):
        rng, events = self.rng, [f"event {next(self._numbers)}" for _ in range(self.rng.choice([1, 1, 2, 5, 14]))]
        return {
            "events": events,
            "traces": rng.choice([events + TRACE, TRACE, events]),
            "heartbeats": ["ping"] * len(events),
            "few": rng.choices(["ping", "pong"], k=rng.randint(1, 3)),
        }[self.style]

    def before_rotation(self):
        tick(self.path.parent.parent)

    def rotated(self):
        self.history.append("rotated")
        self.files.append([])
        tick(self.path.parent.parent)

    def wrote(self, lines):
        self.history.append(lines[0] if len(lines) == 1 else (lines[:1], len(lines)))
        self.files[-1] += lines


def tick(directory):
    """Wait until file times advance, as they do between the rotations of a real log."""
    clock, times = directory / "clock", set()
    while len(times) < 2:
        clock.write_bytes(b"x")
        times.add(clock.stat().st_mtime_ns // 1_000_000)
        time.sleep(0.001)


class Logrotate(Writer):
    """A daemon that keeps its log open, and reopens it in logrotate's `postrotate` script or later."""

    def __init__(self, directory, name, rng):
        super().__init__(directory, name, rng)
        self.mode = rng.choice(["create", "nocreate", "copytruncate", "copytruncate", "renamecopy", "copy"])
        self._appends, self._file = self.mode != "copytruncate" or rng.random() < 0.5, None
        self._must_reopen = self._quiet_since_copy = False
        settings = [self.mode, f"rotate {self.keep}", "missingok"]
        if (program := rng.choice([None, None, "gzip", *COMPRESSIONS])) is not None:
            settings += ["compress", f"compresscmd {require(program)}", f"compressext {COMPRESSIONS[program]}"]
            settings += ["compressoptions -1", *rng.choice([[], ["delaycompress"]])]
        self._compresses_at_once = program is not None and "delaycompress" not in settings
        self.only_renames = program is None and self.mode in ("create", "nocreate")
        settings += rng.choice([[], [], ["dateext", "dateformat -%Y%m%d%H"], ["extension .log"], ["start 0"]])
        if rng.random() < 0.2:
            (directory / "old").mkdir(exist_ok=True)
            settings.append("olddir old")
        if self.mode == "copy":  # only the user knows that a repetitive log, or one below 1 KiB, is never truncated
            self.options = {} if self.style == "events" else {"skipCopies": "true"}
            self.banner = [f"event -{number}" for number in range(110)] if self.style == "events" else self.banner
        self.history.append(settings)
        pause = ["prerotate", "echo; read x", "endscript", "postrotate", "echo; read x", "endscript"]
        self._config = directory.parent / f"{name}.conf"
        self._config.write_text("\n".join([f"{self.path} {{", *settings, *pause, "}\n"]))
        self._config.chmod(0o644)

    def play(self):
        self._open()
        try:
            yield
            for hour in range(self.rng.randint(2, 5)):
                yield from self._write_some()
                yield self.before_rotation()
                yield from self._rotate(hour)
                yield
            yield from self._write_some()
        finally:
            self._file.close()

    def move(self):
        """Stop the daemon, copy its files in any order as `cp -p` does, and let it append to the new log."""
        self._file.close()
        paths, outside = sorted(self.path.parent.rglob(f"{self.path.stem}*")), self.path.parent.parent
        for path in self.rng.sample(paths, len(paths)):
            tick(outside)
            shutil.copy2(path, outside / "moving").replace(path)
        self._file = self.path.open("ab", buffering=0)
        self.history.append("moved")

    def may_pass_for_a_copy(self):
        rotation, log = [[], *self.files][-2:]
        return self.mode == "renamecopy" and rotation and log[: len(rotation)] == rotation and self._quiet_since_copy

    def _count_files(self):
        return super()._count_files() - (self.mode == "create" and self._must_reopen)

    def _open(self):
        self._file = self.path.open("ab" if self._appends else "wb", buffering=0)
        self._write(self.banner)

    def _write(self, lines):
        self._file.write("".join(f"{line}\n" for line in lines).encode())
        self.wrote(lines)
        self._quiet_since_copy &= not lines

    def _write_some(self):
        for _ in range(self.rng.choice([0, 1, 1, 2])):
            self._write(self.lines())
            if self.rng.random() < 0.1:
                self._file.write((line := self.lines()[0].encode())[:3])
                yield
                self._file.write(line[3:] + b"\n")
                self.wrote([line.decode()])
            yield

    def _rotate(self, hour):
        """Run logrotate, which pauses in its scripts. The time zone moves the date in the file names."""
        command = [require("logrotate"), "--force", "--state", os.devnull, self._config]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
        renames = self.mode in ("create", "nocreate", "renamecopy")
        closes_late = (self.mode == "renamecopy" or not self._compresses_at_once) and self.rng.random() < 0.3
        with subprocess.Popen(command, env=os.environ | {"TZ": f"UTC-{hour}"}, **pipes) as process:
            assert process.stdout.readline()
            yield
            process.stdin.write(b"\n")
            assert process.stdout.readline()
            if self.mode == "copytruncate":
                self.rotated()
            self._must_reopen = renames
            yield
            if renames and not closes_late:
                yield from self._reopen()
            process.stdin.write(b"\n")
        assert process.returncode == 0
        self._quiet_since_copy = not closes_late
        tick(self.path.parent.parent)
        if renames and closes_late:
            yield
            yield from self._reopen(writes=self.mode != "renamecopy")  # which has deleted the open file

    def _reopen(self, *, writes=True):
        if writes and self.rng.random() < 0.3:
            self.only_renames = False
            self._write(self.lines())
            yield
        self._file.close()
        self._must_reopen = False
        self.rotated()
        self._open()
        yield


class Appender(Writer):
    """A program that rotates its own log, by size within a write or when it is asked to."""

    def play(self):
        with self.opened():
            yield
            yield from self._write_all(self.banner)
            for _ in range(self.rng.randint(3, 8)):
                if self.rng.random() < 0.35:
                    yield self.before_rotation()
                    self.roll()
                    yield from self._write_all(self.banner)
                else:
                    yield from self._write_all(self.lines())
                yield

    def _write_all(self, lines):
        for line in lines:
            if self.path.exists() and self.path.stat().st_size + len(line) + 1 >= self.size:
                yield self.before_rotation()
            self.write(line)
            self.wrote([line])


class PythonHandler(Appender):
    """`RotatingFileHandler` or `TimedRotatingFileHandler`, perhaps with the cookbook's hooks for compression."""

    @contextmanager
    def opened(self):
        rng, handlers = self.rng, logging.handlers
        self.size, timed, packs = rng.choice([60, 400, 10**6]), rng.random() < 0.4, rng.random() < 0.3
        self.history.append(("python", self.size, timed, packs, self.keep))
        if timed:
            self.size, self._days = 10**6, count(20_000)
            self._handler = handlers.TimedRotatingFileHandler(self.path, "D", backupCount=self.keep, utc=True)
        else:
            self._handler = handlers.RotatingFileHandler(self.path, maxBytes=self.size, backupCount=self.keep)
        self.only_renames = not packs
        self._handler.namer = (lambda name: f"{name}.gz") if packs else None
        self._handler.rotator = self._compress if packs else self._rename
        try:
            yield
        finally:
            self._handler.close()

    def _compress(self, source, target):
        Path(target).write_bytes(gzip.compress(Path(source).read_bytes()))
        Path(source).unlink()
        self.rotated()

    def _rename(self, source, target):
        Path(source).rename(target)
        self.rotated()

    def write(self, line):
        self._handler.emit(logging.makeLogRecord({"msg": line}))

    def roll(self):
        if isinstance(self._handler, logging.handlers.TimedRotatingFileHandler):
            self._handler.rolloverAt = next(self._days) * 86_400
        self._handler.doRollover()


class Log4j(Appender):
    """`RollingFileAppender`. `jvm` is the result of `log4j_process`."""

    keeps_empty = False  # a rollover deletes an empty log

    def __init__(self, directory, name, rng, jvm):
        super().__init__(directory, name, rng)
        self._jvm, self._header = jvm, rng.choice(["", "#fields time message"])

    @contextmanager
    def opened(self):
        rng, name = self.rng, self.path.stem
        pattern = rng.choice(["{}-%i.log", "{}.log.%i", "{}-2025-03-01-%i.log", "old/{}-%i.log"]).format(name)
        pattern += rng.choice(["", "", ".gz", ".gz", ".bz2", ".zst"])
        self.only_renames = not pattern.endswith(tuple(COMPRESSIONS.values()))
        self.size, index = rng.choice([60, 400, 10**6]), rng.choice(["min", "max", "nomax"])
        self.keep = 1000 if index == "nomax" else self.keep
        self.history.append(("log4j", pattern, index, self.size, self.keep))
        self._send("open", self.path.parent / pattern, index, self.keep, self.size, self._header)
        self.wrote([self._header] if self._header else [])
        try:
            yield
        finally:
            self._send("close")

    def write(self, line):
        self._send("write", line)

    def roll(self):
        self._send("roll")

    def _send(self, command, *words):
        print(command, self.path, *words, sep="|", file=self._jvm.stdin, flush=True)
        for _ in range(int(self._jvm.stdout.readline())):
            self.rotated()
            self.wrote([self._header] if self._header else [])


@contextmanager
def log4j_process():
    """Start one JVM for any number of Log4j writers, with the jars that come with PySpark."""
    jars = Path(pyspark.__file__).with_name("jars")
    patterns = "log4j-api-*", "log4j-core-*", "commons-compress-*", "commons-io-*", "commons-lang3-*", "zstd-jni-*"
    path = os.pathsep.join(str(jar) for pattern in patterns for jar in jars.glob(pattern))
    command = [require("java"), "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", path]
    command.append(Path(__file__).with_name("Log4jWriter.java"))
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield process


def draw(directory, rng, jvm):
    """Return one or two writers whose logs share a directory. Without `jvm`, Python's handlers stand in for Log4j."""

    def one(name):
        kind = rng.choice([Logrotate, Logrotate, PythonHandler, Log4j if jvm else PythonHandler])
        return Log4j(directory, name, rng, jvm) if kind is Log4j else kind(directory, name, rng)

    writers = [one(name) for name in rng.choice([["app"], ["app"], ["app"], ["app", "web"]])]
    return writers[:1] if any(each.options for each in writers) else writers
