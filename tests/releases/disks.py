"""Writes the states that a failed disk leaves behind, like `operated.py`. Runs against 0.4.0 and later.

Each state is a copy of the whole cluster, in a folder of `states`. The first disk of `b1` fails, and ledgers are
written before and after that. Those with a single copy show a loss that a refill would hide.
"""

import asyncio
import contextlib
import importlib.util
import os
import shutil
import subprocess
import sys
from pathlib import Path

import bookkeeper
import bookkeeper.sync
from tests.support.waiting import wait_until

from . import cluster
from .cluster import ENTRIES
from .operated import command, write_ledgers

STATES = {
    "substituted": "The disk is back, but the bookie has not run since. The default engine has written `REPLACES`.",
    "returned": "The bookie has copied entries from the disk, and still uses the substitute.",
    "copying": "`disks restore` was killed while it copied the substitute. Not recorded for 0.3.0.",
    "unsalvaged": "`disks restore` was killed after it had moved the disk's files to `before-failure-1`.",
    "restored": "`disks restore` has salvaged those files. Version 0.3.0 then kept them.",
    "damaged": "No disk has failed, but a read has marked an index `DAMAGED`. Only on the default engine.",
}
DISK = "b1/disk1"
REPLICATED, SINGLE, OPEN, NEWER = range(4), range(4, 8), range(8, 10), range(10, 14)  # ledger ids
ONE_COPY = {"write_quorum": 1, "ack_quorum": 1}
PATCHED = """
import asyncio, os, runpy
os.environ["BOOKKEEPER_COMPILED"] = "0"
import bookkeeper.{0}
bookkeeper.{0}.{1} = lambda *_: {2}
runpy.run_module("bookkeeper", run_name="__main__")
"""
RESTORE = ("disks", "restore", DISK, "--conf", "b1.conf")


def patched(module, function, result):
    """Return the command `bookkeeper`, with one function replaced by an expression."""
    return sys.executable, "-c", PATCHED.format(module, function, result)


def copy_to(state):
    """Omits the reserves, which hold only zeros and are created again."""
    omitted = shutil.ignore_patterns("states", "reserved-space", "journal-reserve")
    shutil.copytree(".", f"states/{state}", ignore=omitted)


@contextlib.contextmanager
def branch(state):
    """Continue in a copy of the cluster."""
    copy_to(state)
    with contextlib.chdir(f"states/{state}"):
        yield
        for path in (*Path().rglob("reserved-space"), *Path().rglob("journal-reserve")):
            path.unlink()


@contextlib.contextmanager
def running(engine, **settings):
    with bookkeeper.sync.connect(cluster.URI) as client, cluster.running(client, engine, **settings):
        yield client


def held_entries(client, ledger_id):
    """List a ledger's entries on all bookies, with one id for each copy."""
    with contextlib.suppress(bookkeeper.errors.BKError):
        return sorted(each for bookie in cluster.BOOKIES for each in client.list_entries_of(ledger_id, bookie))
    return []


def have_copies(client, ids, copies):
    return all(held_entries(client, each) == sorted([*range(len(ENTRIES))] * copies) for each in ids)


def write_and_crash():
    client = bookkeeper.sync.connect(cluster.URI)
    writers = [client.create_ledger(**cluster.SHAPE | ONE_COPY) for _ in OPEN]
    for writer in writers:
        writer.append_many(ENTRIES)
    os._exit(0)


def damage_index(engine):
    def is_marked():
        have_copies(client, (*REPLICATED, *SINGLE), 1)
        return any(Path(DISK).rglob("DAMAGED"))

    with running(engine):  # moves the index from its log to a table
        pass
    [table] = Path(DISK).glob("current/locations/*.sst")
    with running(engine) as client, table.open("r+b") as file:
        file.write(b"\xff" * 16)
        file.flush()
        wait_until(is_marked, "the index is marked as damaged")


def fail_disk(engine):
    """The bookie would wait for a disk with single copies. It is made to substitute it, as before a peer's loss."""
    regardless = patched("bookie.repair.substitution", "SubstitutionCheck.allows", "asyncio.sleep(0, True)")
    with running(engine, command=regardless, diskFailureTimeoutSec=1, diskCheckInterval=200) as client:
        Path(DISK).rename("unmounted")
        wait_until(lambda: any(Path("b1").glob("*/substitute-*/current/VERSION")), "the disk has a substitute")
        wait_until(lambda: have_copies(client, REPLICATED, 2), "the substitute is refilled")
        wait_until(lambda: len(client.writable_bookies()) == 2, "the bookie is writable")
        write_ledgers(client, NEWER, **ONE_COPY)
        assert not have_copies(client, SINGLE, 1)
    Path("unmounted").rename(DISK)
    assert any(Path("b1").rglob("REPLACES")) == (engine == "db")
    assert any(Path("b1").rglob("TEMPORARY"))


def kill_restore(module, function):
    """Run `disks restore` until it calls this function."""
    assert subprocess.run([*patched(module, function, "os._exit(9)"), *RESTORE]).returncode == 9


def main(engine):
    asyncio.run(cluster.initialize())
    with running(engine) as client:
        write_ledgers(client, REPLICATED)
        write_ledgers(client, SINGLE, **ONE_COPY)
        subprocess.run([sys.executable, "-c", f"import {__spec__.name} as it; it.write_and_crash()"], check=True)
    if engine == "db":
        with branch("damaged"):
            damage_index(engine)
    fail_disk(engine)
    copy_to("substituted")
    with branch("returned"), running(engine) as client:
        copied = (*SINGLE, *OPEN) if engine == "db" else SINGLE  # the others leave open ledgers to `restore-disk`
        wait_until(lambda: have_copies(client, copied, 1), "the entries are copied from the disk")
    with branch("restored"):
        command(*RESTORE)
    with branch("copying"):
        package = "host" if importlib.util.find_spec("bookkeeper.bookie.host") else "node"
        kill_restore(f"bookie.{package}.copying", "compare_files")
    with branch("unsalvaged"):
        kill_restore("cli.shell.offline.disks", "salvage")
        assert Path(DISK, "before-failure-1").is_dir()


if __name__ == "__main__":
    main(*sys.argv[1:])
