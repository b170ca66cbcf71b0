"""Faults that last for minutes or days, that recur, or that stay until something is repaired or replaced.

Only production runs inject them, because these skip idle time. A fault's `duration` is taken literally.
"""

from __future__ import annotations

import errno
import random
from collections.abc import Sequence
from functools import partial

from ..world.disk import SECTOR
from .nemesis import Nemesis
from .outages import ERRORS
from .plan import Fault, Group, Target, fault

DISK_AWAY = "disks stay away"
DISK_FLAPS = "disks flap"
JOURNAL_ERRORS = "journal errors recur"
BOOKIE_AWAY = "a bookie stays down"
BAD_SECTOR = "a sector goes bad"
DISK_DIES = "a disk dies"
MACHINE_DIES = "a machine dies"

LASTING = (DISK_AWAY, DISK_FLAPS, JOURNAL_ERRORS, BOOKIE_AWAY, BAD_SECTOR, DISK_DIES, MACHINE_DIES)

DEAD = errno.ENODEV
"""The error of a disk that will never work again. No passing fault uses it."""


def _targets(nemesis: Nemesis, fault: Fault) -> Sequence[str]:
    """Choose one bookie, two, or all, as with shared storage."""
    return ([fault.target], [fault.target, fault.other], nemesis.cluster.names)[fault.amount % 3]


def _ledger_disk(nemesis: Nemesis, name: str, fault: Fault) -> str:
    roots = nemesis.cluster.config(name).ledgerDirectories
    root = roots[fault.amount // 3 % len(roots)]
    return nemesis.cluster.machine(name).disk.volume_of(root) or root


def _set_error(failed: dict[str, int], root: str, code: int | None) -> None:
    if failed.get(root) != DEAD:
        failed.pop(root, None)
        if code is not None:
            failed[root] = code


@fault(DISK_AWAY, Group.ON_REQUEST, fatal=True)
@fault(DISK_FLAPS, Group.ON_REQUEST, fatal=True)
def interrupt_disks(nemesis: Nemesis, fault: Fault) -> bool:
    """Make one ledger disk of each target fail or become read-only, either throughout or every few seconds."""
    rng, injected = random.Random(fault.at), False
    code = rng.choice((*ERRORS, errno.EROFS))

    def flap(key: str, failed: dict[str, int], root: str, undo: object) -> None:
        if nemesis.pending_undo.get(key) is undo:
            _set_error(failed, root, None if root in failed else code)
            nemesis.later(rng.uniform(0.5, 8.0), flap, key, failed, root, undo)

    for name in _targets(nemesis, fault):
        failed, root = nemesis.cluster.machine(name).disk.failed, _ledger_disk(nemesis, name, fault)
        if (key := f"disks of {name}") not in nemesis.pending_undo and root not in failed:
            nemesis.on_loss(name)  # a substitute would lack the disk's entries
            nemesis.undo_later(key, fault.duration, undo := partial(_set_error, failed, root, None))
            if fault.kind == DISK_FLAPS:
                flap(key, failed, root, undo)
            else:
                failed[root] = code
            injected = True
    return injected


@fault(JOURNAL_ERRORS, Group.ON_REQUEST, fatal=True)
def fail_journal_syncs(nemesis: Nemesis, fault: Fault) -> bool:
    """Make a share of the syncs on the targets' journal disks fail."""
    chance, injected = random.Random(fault.at).choice((0.05, 0.15, 0.3)), False
    for name in _targets(nemesis, fault):
        errors = nemesis.cluster.machine(name).disk.sync_errors
        if not errors:
            errors[nemesis.cluster.directories(name)[0]] = chance
            nemesis.undo_later(f"journal of {name}", fault.duration, errors.clear)
            injected = True
    return injected


@fault(BOOKIE_AWAY, Group.ON_REQUEST)
def keep_bookie_down(nemesis: Nemesis, fault: Fault) -> bool:
    if fault.target in nemesis.held:
        return False
    nemesis.held.add(fault.target)
    nemesis.cluster.machine(fault.target).power_off()
    nemesis.undo_later(f"machine {fault.target}", fault.duration, partial(nemesis.held.discard, fault.target))
    return True


@fault(BAD_SECTOR, Group.ON_REQUEST, Target.VICTIM)
def spoil_sectors(nemesis: Nemesis, fault: Fault) -> bool:
    """Make 4 kB of an entry log unreadable for good."""
    disk, rng = nemesis.cluster.machine(fault.target).disk, random.Random(fault.at)
    logs = sorted(path for path, inode in disk.names.items() if path.endswith(".log") and inode.durable)
    if not logs:
        return False
    inode = disk.names[path := rng.choice(logs)]
    offset = 0 if rng.random() < 0.1 else rng.randrange(len(inode.durable)) // 4096 * 4096
    inode.bad.update(range(offset // SECTOR, (offset + 4096) // SECTOR))
    nemesis.world.note(fault.target, f"cannot read {path} at {offset}")
    nemesis.damaged[fault.target] = None
    return True


@fault(DISK_DIES, Group.ON_REQUEST, Target.VICTIM, fatal=True)
def destroy_disk(nemesis: Nemesis, fault: Fault) -> bool:
    disk, root = nemesis.cluster.machine(fault.target).disk, _ledger_disk(nemesis, fault.target, fault)
    nemesis.on_loss(fault.target)
    nemesis.damaged[fault.target] = None
    disk.failed[root] = DEAD
    disk.erase(root)
    return True


@fault(MACHINE_DIES, Group.ON_REQUEST, Target.VICTIM)
def destroy_machine(nemesis: Nemesis, fault: Fault) -> bool:
    machine = nemesis.cluster.machine(fault.target)
    nemesis.on_loss(fault.target)
    nemesis.damaged[fault.target] = None
    nemesis.pending_undo.pop(f"machine {fault.target}", None)
    nemesis.held.add(fault.target)
    machine.power_off()
    machine.disk.wipe()
    return True
