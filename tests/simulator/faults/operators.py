"""Simulated operator errors with directories and mounts, which a bookie must detect before serving wrong data."""

from __future__ import annotations

import random

from ..world.cluster import SimulatedCluster
from .nemesis import Nemesis
from .outages import BRIEF_SECONDS
from .plan import Fault, Group, fault


@fault("swap directories", Group.HARDENING, fatal=True)
def swap_directories(nemesis: Nemesis, fault: Fault) -> bool:
    """Restart a bookie with `ledgerDirectories` reversed and `allowStorageExpansion` set. Undo both later."""
    cluster, name = nemesis.cluster, fault.target
    directories = cluster.setting(name, "ledgerDirectories").split(",")
    key, before = f"directories of {name}", cluster.overrides.get(name, {})
    if len(directories) < 2 or not cluster.is_up(name) or key in nemesis.pending_undo:
        return False

    def correct() -> None:
        cluster.overrides[name] = before
        cluster.machine(name).kill()

    cluster.overrides[name] = {
        **before,
        "ledgerDirectories": ",".join(reversed(directories)),
        "allowStorageExpansion": True,
    }
    cluster.machine(name).kill()
    nemesis.undo_later(key, 2.0 + fault.duration, correct)
    return True


def restore_order(cluster: SimulatedCluster, name: str) -> None:
    """Do what a bookie asks for if a disk has failed while its directories were listed in the other order. It cannot
    tell that from swapped mounts."""
    directories = reversed(cluster.setting(name, "ledgerDirectories").split(","))
    cluster.overrides[name] = {**cluster.overrides.get(name, {}), "ledgerDirectories": ",".join(directories)}
    cluster.world.note(name, "gets the earlier order of its directories")


@fault("swap mounts", Group.HARDENING, fatal=True)
def swap_mounts(nemesis: Nemesis, fault: Fault) -> bool:
    """Reboot a bookie with two of its disks at each other's mount points, then swap them back."""
    machine, key = nemesis.cluster.machine(fault.target), f"mounts of {fault.target}"
    if key in nemesis.pending_undo or not nemesis.cluster.is_serving(fault.target):
        return False
    one, other = random.Random(fault.amount).sample(nemesis.cluster.directories(fault.target), 2)

    def swap() -> None:
        machine.kill()
        machine.disk.swap(one, other)

    swap()
    nemesis.undo_later(key, 2.0 + fault.duration, swap)
    return True


@fault("lose a mount", Group.HARDENING, fatal=True)
def unmount(nemesis: Nemesis, fault: Fault) -> bool:
    """Unmount one ledger directory of a running bookie, for a moment or until its machine restarts."""
    if not nemesis.cluster.is_serving(fault.target):
        return False
    directories = nemesis.cluster.setting(fault.target, "ledgerDirectories").split(",")
    disk, root = nemesis.cluster.machine(fault.target).disk, directories[fault.amount % len(directories)]
    if mounted := (key := f"disks of {fault.target}") not in nemesis.pending_undo:
        disk.unmount(root)
        nemesis.undo_later(key, BRIEF_SECONDS, disk.mount)
    return mounted
