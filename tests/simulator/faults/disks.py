"""Faults of a bookie's disks and index: I/O errors, lack of space, delays and flipped bits."""

from __future__ import annotations

import random

from ..world.cluster import SimulatedCluster
from ..world.disk import CAPACITY, DiskFaults
from .nemesis import Nemesis
from .plan import Fault, Group, Target, fault


def _faults(nemesis: Nemesis, fault: Fault) -> DiskFaults:
    return nemesis.cluster.machine(fault.target).disk.faults


@fault("fail next sync", fatal=True)
def fail_next_sync(nemesis: Nemesis, fault: Fault) -> bool:
    _faults(nemesis, fault).fail_next_sync = True
    return True


@fault("fail next write", fatal=True)
def fail_next_write(nemesis: Nemesis, fault: Fault) -> bool:
    _faults(nemesis, fault).fail_next_write = True
    return True


@fault("read errors", fatal=True)
def fail_entry_log_reads(nemesis: Nemesis, fault: Fault) -> bool:
    return nemesis.set_for(fault.duration, _faults(nemesis, fault), "fail_reads_of", ".log", None)


@fault("disk full", fatal=True)
def fill_all_disks(nemesis: Nemesis, fault: Fault) -> bool:
    return nemesis.set_for(fault.duration, _faults(nemesis, fault), "full", True, False)


@fault("ledger disk is full", Group.HARDENING)
def fill_ledger_disk(nemesis: Nemesis, fault: Fault) -> bool:
    return nemesis.set_for(fault.duration, _faults(nemesis, fault), "full_below", "/ledgers", None)


FULL, ONLY_RESERVE = 0.04, 2.5 * (1 << 20) / CAPACITY
"""Free shares of a disk at which a bookie is read-only, and at which its journal has room only for recovery."""

ALMOST_FULL = 0.05 + 1 / CAPACITY
"""The least free share at which a bookie is still writable."""


def leave_free(cluster: SimulatedCluster, name: str, share: float) -> None:
    """Set the share of a bookie's disk that other programs leave free, and have the bookie notice it."""
    cluster.machine(name).disk.free_share = share
    if (bookie := cluster.bookies.get(name)) is not None and bookie.serving:
        bookie.parts.disks.check_soon()


@fault("index is full", Group.HARDENING)
def fill_index(nemesis: Nemesis, fault: Fault) -> bool:
    return nemesis.set_for(fault.duration, _faults(nemesis, fault), "index_full", True, False)


@fault("slow disk", lossless=True)
def slow_disk(nemesis: Nemesis, fault: Fault) -> bool:
    return nemesis.set_for(fault.duration, _faults(nemesis, fault), "slowness", 0.01 * fault.amount, 0.0)


@fault("disk hangs", Group.HARDENING)
def hang_disk(nemesis: Nemesis, fault: Fault) -> bool:
    return nemesis.set_for(4 * fault.duration, _faults(nemesis, fault), "hangs", True, False)


@fault("index is slow", Group.HARDENING)
def slow_index(nemesis: Nemesis, fault: Fault) -> bool:
    return nemesis.set_for(fault.duration, _faults(nemesis, fault), "index_slowness", 0.02 * fault.amount, 0.0)


@fault("index stops the machine", Group.HARDENING)
def stall_in_index(nemesis: Nemesis, fault: Fault) -> bool:
    _faults(nemesis, fault).index_stall = 0.1 * fault.amount
    return True


@fault("flip a bit", target=Target.VICTIM, fatal=True)
def corrupt_data(nemesis: Nemesis, fault: Fault) -> bool:
    """Flip a bit in an entry log, or in the older half of a journal.

    The end of a journal is spared: corruption there cannot be told from a torn write that was never acknowledged.
    """
    name = fault.target
    if not nemesis.cluster.is_serving(name):
        return False
    disk, rng = nemesis.cluster.machine(name).disk, random.Random(fault.amount)
    ranges = [
        (path, 1024, len(inode.durable))
        for path, inode in disk.names.items()
        if path.endswith(".log") and len(inode.durable) > 1024
    ]
    for journal in nemesis.cluster.bookies[name].journals:
        mark = journal.mark()
        path = next((p for p in disk.names if p.endswith(f"/{mark.journal_id:x}.txn")), None)
        if path is not None and mark.offset > 32 << 10:
            ranges.append((path, 512, mark.offset // 2))
    if not ranges:
        return False
    path, start, end = rng.choice(ranges)
    disk.flip_bit(path, rng.randrange(start, end))
    nemesis.damaged[name] = None
    return True


@fault("flip a bit of an index log", Group.HARDENING, Target.VICTIM, fatal=True)
def corrupt_index_log(nemesis: Nemesis, fault: Fault) -> bool:
    """Corrupt the write-ahead log of an index, and kill the bookie so that it replays the log."""
    machine, rng = nemesis.cluster.machine(fault.target), random.Random(fault.amount)
    stores = [path for path, state in machine.disk.stores.items() if state.log]
    if not stores or not nemesis.cluster.is_serving(fault.target):
        return False
    path = rng.choice(stores)
    machine.disk.flip_log(path, rng.randrange(len(machine.disk.stores[path].log)))
    nemesis.damaged[fault.target] = None
    machine.kill()
    return True


@fault("flip a bit of a mark", Group.HARDENING, Target.VICTIM, fatal=True)
def corrupt_mark(nemesis: Nemesis, fault: Fault) -> bool:
    """Corrupt one `lastMark` file, and kill the bookie so that it reads the file."""
    machine, rng = nemesis.cluster.machine(fault.target), random.Random(fault.amount)
    marks = [path for path, inode in machine.disk.names.items() if "/lastMark" in path and inode.durable]
    if not marks or not nemesis.cluster.is_serving(fault.target):
        return False
    path = rng.choice(marks)
    size = len(machine.disk.names[path].durable)
    # Bytes 13 to 15 are the low bytes of the offset, where a flip leaves a plausible mark.
    machine.disk.flip_bit(path, rng.choice((rng.randrange(size), *range(13, size)[:3])))
    nemesis.damaged[fault.target] = None
    machine.kill()
    return True
