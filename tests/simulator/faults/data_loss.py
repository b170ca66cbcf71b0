"""Faults that destroy acknowledged entries, as in BookKeeper proposal BP-46. Each needs a command-line option.

A ledger survives only while fewer bookies than its ack quorum have lost data. Each fault therefore either always hits
the same bookie, or is skipped while any bookie is down or still restoring lost entries.
"""

from __future__ import annotations

import asyncio
import errno
import random

from bookkeeper.bookie.host.exit_code import ExitCode
from bookkeeper.bookie.storage.entry_log.format import HEADER_SIZE
from bookkeeper.metadata.formats.ledger import parse
from bookkeeper.metadata.stores.records.store import Table
from bookkeeper.streams.catalog.receipts import RECEIPT_KEY

from .nemesis import Nemesis
from .plan import Fault, Group, Target, fault

LOSE_UNSYNCED = "lose what was not synced"
LOSE_DISK = "lose a disk"
LOSE_BOOKIE = "lose a bookie for good"
BIT_ROT = "an entry log rots"
FORMAT = "format a bookie"
ROLL_BACK = "roll back disks"
FAIL_DISK = "a ledger disk fails"
DELETE_FILE = "delete a file"
TRUNCATE_FILE = "truncate a file"


def _may_lose(nemesis: Nemesis, ignored: str = "") -> bool:
    """Whether the cluster can survive a data loss now: every bookie except `ignored` is up and has all its data."""
    others = [name for name in nemesis.cluster.names if name != ignored]
    are_intact = all(name not in nemesis.damaged and nemesis.is_intact(name) for name in others)
    return not nemesis.protected and are_intact and not _has_single_copy_receipt(nemesis)


def _has_single_copy_receipt(nemesis: Nemesis) -> bool:
    """Whether a receipt has one copy, as it does if the cluster had one bookie while the other was being formatted."""
    records = nemesis.cluster.store.records(Table.LEDGERS).items()
    receipts = (parse(record.data, int(key)) for key, record in records if RECEIPT_KEY.encode() in record.data)
    return any(receipt.write_quorum == 1 for receipt in receipts)


def _begin_loss(nemesis: Nemesis, fault: Fault) -> bool:
    """Return whether the target bookie can safely lose its data now, and if so tell the checkers to expect the loss. It
    is unsafe while any bookie is down or restoring data."""
    if not _may_lose(nemesis):
        return False
    nemesis.on_loss(fault.target)
    return True


@fault(LOSE_UNSYNCED, Group.ON_REQUEST)
def lose_unsynced(nemesis: Nemesis, fault: Fault) -> bool:
    """Power off the target bookie, so that it loses entries that it acknowledged before syncing them. Enabled by the
    simulator's `--losing` option."""
    if allowed := _begin_loss(nemesis, fault):
        nemesis.cluster.machine(fault.target).power_off()
    return allowed


@fault(LOSE_DISK, Group.ON_REQUEST)
def lose_disk(nemesis: Nemesis, fault: Fault) -> bool:
    """Restart a bookie with empty disks, so that it must restore its entries from other bookies. Enabled by the
    simulator's `--losing` option."""
    if allowed := _begin_loss(nemesis, fault):
        nemesis.cluster.machine(fault.target).kill()
        nemesis.cluster.machine(fault.target).disk.wipe()
    return allowed


@fault(FORMAT, Group.ON_REQUEST)
def format_bookie(nemesis: Nemesis, fault: Fault) -> bool:
    """Restart a bookie with empty disks and without its cookie. Enabled by the simulator's `--replacing` option."""
    if allowed := _begin_loss(nemesis, fault):
        nemesis.cluster.format_bookie(fault.target)
    return allowed


def replace_disks(nemesis: Nemesis, name: str) -> bool:
    """Give a bookie in any state new disks and format it, unless another bookie lacks data. Returns whether it did."""
    if allowed := _may_lose(nemesis, name) and not nemesis.pending_undo:  # such as swapped mounts
        nemesis.world.note(name, "gets new disks")
        nemesis.on_loss(name)
        nemesis.cluster.format_bookie(name)
        nemesis.damaged.pop(name, None)
    return allowed


@fault(DELETE_FILE, Group.ON_REQUEST, Target.VICTIM, fatal=True)
@fault(TRUNCATE_FILE, Group.ON_REQUEST, Target.VICTIM, fatal=True)
def lose_file(nemesis: Nemesis, fault: Fault) -> bool:
    """Kill a bookie, and delete or truncate one of its files."""
    machine, rng = nemesis.cluster.machine(fault.target), random.Random(fault.at)
    if fault.target in nemesis.damaged or not nemesis.is_intact(fault.target):
        return False
    machine.kill()
    path, inode = rng.choice(sorted(machine.disk.names.items()))
    size = rng.randint(0, len(inode.seen.rstrip(b"\0"))) if fault.kind == TRUNCATE_FILE else None
    nemesis.world.note(fault.target, f"loses {path}" + ("" if size is None else f" from byte {size} on"))
    nemesis.on_loss(fault.target)
    machine.disk.lose_file(path, size)
    nemesis.damaged[fault.target] = None
    return True


@fault(ROLL_BACK, Group.ON_REQUEST)
def roll_back_disks(nemesis: Nemesis, fault: Fault) -> bool:
    """Snapshot some of a bookie's disks now. Later, stop the bookie and restore the snapshot. The simulator's
    `--replacing` option enables this fault."""
    cluster, name = nemesis.cluster, fault.target
    if not cluster.is_serving(name):
        return False
    rng, roots, disk = random.Random(fault.amount), cluster.directories(name), cluster.machine(name).disk
    snapshot = disk.snapshot(rng.sample(roots, rng.randint(1, len(roots))))

    async def restore() -> None:
        await asyncio.sleep(fault.duration)
        if not nemesis.stopped and _may_lose(nemesis):
            await cluster.stop_bookie(name)
            if not nemesis.stopped and _may_lose(nemesis, name) and cluster.exit_codes.get(name) is ExitCode.OK:
                nemesis.on_loss(name)
                disk.roll_back(snapshot)
                nemesis.world.sometimes("a disk was rolled back")

    nemesis.spawn(restore(), f"roll back {name}")
    return True


@fault(FAIL_DISK, Group.ON_REQUEST)
def fail_disk(nemesis: Nemesis, fault: Fault) -> bool:
    """Make a ledger or index disk fail or become read-only, and sometimes crash the bookie (`--failing-disks`)."""
    cluster, rng = nemesis.cluster, random.Random(fault.amount)
    machine = cluster.machine(fault.target)
    working = [
        root
        for root in cluster.setting(fault.target, "ledgerDirectories").split(",")
        if root not in machine.disk.failed
    ]
    if len(working) < 2 or not _begin_loss(nemesis, fault):
        return False
    indexes = [
        root for root in cluster.directories(fault.target) if "index" in root and root not in machine.disk.failed
    ]
    root = rng.choice(working + indexes)
    machine.disk.failed[root] = rng.choice((errno.EIO, errno.EIO, errno.EROFS))
    if rng.random() < 0.4:  # in the middle of the failure, the substitution or the refill
        machine.disk.faults.crash_after_calls = rng.randint(1, 400)
    return True


@fault(BIT_ROT, Group.ON_REQUEST, Target.VICTIM)
def rot_entry_logs(nemesis: Nemesis, fault: Fault) -> bool:
    """Flip up to five bits in a bookie's entry logs, for its scrubber to repair (`--scrubbing`)."""
    disk, rng = nemesis.cluster.machine(fault.target).disk, random.Random(fault.amount)
    logs = [(path, len(inode.durable)) for path, inode in disk.names.items() if path.endswith(".log")]
    logs = [(path, size) for path, size in logs if size > HEADER_SIZE]
    if not logs:
        return False
    for _ in range(1 + fault.amount % 5):
        path, size = rng.choice(logs)
        disk.flip_bit(path, rng.randrange(HEADER_SIZE, size))
    nemesis.damaged[fault.target] = None
    return True


@fault(LOSE_BOOKIE, Group.ON_REQUEST, Target.VICTIM)
def lose_bookie(nemesis: Nemesis, fault: Fault) -> bool:
    """Kill and wipe a bookie for good, so that autorecovery must re-replicate its entries (option `--healing`)."""
    nemesis.on_loss(fault.target)
    nemesis.cluster.machine(fault.target).kill()
    nemesis.cluster.machine(fault.target).disk.wipe()
    nemesis.damaged[fault.target] = None
    return True
