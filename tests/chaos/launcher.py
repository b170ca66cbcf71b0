"""Runs a `bookkeeper` command. A bookie listens behind its proxy, with the fault that CHAOS_INJECT names."""

import errno
import os
import signal
import sys
import time
from pathlib import Path

from bookkeeper.cli.main import main
from bookkeeper.runtime.disk.files import RealFile, RealFiles
from bookkeeper.runtime.network import RealNetwork
from bookkeeper.runtime.real import RealRuntime

from . import reverts

BEHIND_PROXY = "127.0.0.2"


def before(owner, name, action):
    original = getattr(owner, name)

    def wrapper(*arguments, **options):
        action(*arguments)
        return original(*arguments, **options)

    setattr(owner, name, wrapper)


def armed():
    return os.path.exists(os.environ["CHAOS_TRIGGER"])


def crash(*_):
    os.kill(os.getpid(), signal.SIGKILL)


def before_sync(suffix, action):
    RealRuntime.background_sync = lambda self: None  # syncs submitted to the kernel would bypass the wrapper
    for name in ("fsync", "fdatasync"):
        before(RealFile, name, lambda file: file.path.endswith(suffix) and armed() and action())


def fail_once():
    os.unlink(os.environ["CHAOS_TRIGGER"])
    raise OSError(errno.EIO, "injected I/O error")


def hang():
    while armed():
        time.sleep(0.1)


def fail_below(root):
    """While armed, every file operation in a directory fails."""

    def check(path):
        if path.startswith(f"{root}/") and armed():
            raise OSError(errno.EIO, "injected I/O error", path)

    for name in ("open", "listdir", "exists", "disk_usage"):
        before(RealFiles, name, lambda _, path, *__: check(path))
    for name in ("pread", "pwrite", "pwritev", "write_through", "fsync", "fdatasync"):
        before(RealFile, name, lambda file, *_: check(file.path))


def follow_rule():
    """While the trigger file reads `error PATH` or `hang PATH`, that happens to the syncs of the files below PATH."""

    def obey(file):
        while True:
            try:
                action, _, root = Path(os.environ["CHAOS_TRIGGER"]).read_text().partition(" ")
            except FileNotFoundError:
                return
            if not root or not file.path.startswith(f"{root}/"):
                return
            if action == "error":
                raise OSError(errno.EIO, "injected I/O error", file.path)
            time.sleep(0.1)

    RealRuntime.background_sync = lambda self: None
    for name in ("fsync", "fdatasync"):
        before(RealFile, name, obey)


def inject(fault):
    from bookkeeper.bookie.journal.apply import RecordApplier
    from bookkeeper.bookie.storage.compaction import LogMover
    from bookkeeper.bookie.storage.index.locations import LocationIndex
    from bookkeeper.bookie.storage.index_files.index import FileIndex

    match fault.split():
        case ["sync-error", suffix]:
            before_sync(suffix, fail_once)
        case ["disk-error", root]:
            fail_below(root)
        case ["outages"]:
            follow_rule()
        case ["sync-stall"]:
            before_sync("", lambda: time.sleep(5))
        case ["sync-hang"]:
            before_sync("", hang)
        case ["clock", seconds]:
            wall_ms = RealRuntime.wall_ms
            RealRuntime.wall_ms = lambda self: wall_ms(self) + armed() * int(seconds) * 1000
        case ["crash", "replay"]:
            before(RecordApplier, "apply", lambda applier, *_: applier.entries and crash())
        case ["crash", "copy"]:
            before(LogMover, "next_batch", lambda mover, *_: mover.sealed and crash())
        case ["crash", "index"]:
            before(LocationIndex, "move", crash)
            before(FileIndex, "move", crash)
        case ["crash", "unlink"]:
            before(RealFiles, "unlink", lambda _, path: path.endswith(".log") and crash())
        case unknown:
            raise ValueError(unknown)


if __name__ == "__main__":
    reverts.apply()
    if sys.argv[1] == "bookie":
        listen = RealNetwork.listen
        RealNetwork.listen = lambda self, host, *rest, **options: listen(self, BEHIND_PROXY, *rest, **options)
    if os.environ.get("CHAOS_INJECT"):
        inject(os.environ["CHAOS_INJECT"])
    main()
