"""Faults that hit all bookies with one `machineId`. Each has a simulated host of its own, so they start one by one."""

from __future__ import annotations

from dataclasses import replace

from ..world.cluster import STORE
from .nemesis import Nemesis
from .network import partition
from .plan import Fault, Group, fault
from .processes import pause

RESTART_MACHINE = "restart a machine cleanly"
POWER_OFF_MACHINE = "power off a machine"
SKEW_MACHINE = "skew a machine's clock"
PAUSE_MACHINE = "pause a machine"
CUT_OFF_MACHINE = "cut off a machine"

SKEWS_MS = (5000, 600_000, 30 * 86_400_000)


@fault(RESTART_MACHINE, Group.ON_REQUEST)
def restart_machine(nemesis: Nemesis, fault: Fault) -> bool:
    serving = [name for name in nemesis.cluster.on_machine_of(fault.target) if nemesis.cluster.is_serving(name)]
    for name in serving:
        nemesis.spawn(_stop_if_serving(nemesis, name), f"stop {name}")
    return bool(serving)


async def _stop_if_serving(nemesis: Nemesis, name: str) -> None:
    if nemesis.cluster.is_serving(name):
        await nemesis.cluster.stop_bookie(name)


@fault(POWER_OFF_MACHINE, Group.ON_REQUEST)
def power_off_machine(nemesis: Nemesis, fault: Fault) -> bool:
    running = [name for name in nemesis.cluster.on_machine_of(fault.target) if nemesis.cluster.is_up(name)]
    for name in running:
        nemesis.cluster.machine(name).power_off()
    return bool(running)


def _processes(nemesis: Nemesis, bookie: str) -> list[str]:
    """List the bookies and clients on a bookie's machine. Clients are dealt to the bookies in turn."""
    names, bookies = nemesis.cluster.names, nemesis.cluster.on_machine_of(bookie)
    return bookies + [each for number, each in enumerate(nemesis.clients) if names[number % len(names)] in bookies]


@fault(SKEW_MACHINE, Group.ON_REQUEST)
def skew_machine(nemesis: Nemesis, fault: Fault) -> bool:
    """Set a machine's clock ahead or back, unless that leaves no majority of right clocks."""
    if allowed := nemesis.cluster.most_clocks_are_right(without=[fault.target]):
        nemesis.skew(_processes(nemesis, fault.target), SKEWS_MS[fault.amount % 3] * (1 if fault.amount % 2 else -1))
    return allowed


@fault(PAUSE_MACHINE, Group.ON_REQUEST)
def pause_machine(nemesis: Nemesis, fault: Fault) -> bool:
    for name in _processes(nemesis, fault.target):
        pause(nemesis, replace(fault, target=name))
    return True


@fault(CUT_OFF_MACHINE, Group.ON_REQUEST)
def cut_off_machine(nemesis: Nemesis, fault: Fault) -> bool:
    """Let a machine's processes reach only each other, and in half of the cases the metadata store."""
    inside = _processes(nemesis, fault.target)
    outside = [name for name in (*nemesis.cluster.names, *nemesis.clients) if name not in inside]
    for name in inside:
        partition(nemesis, fault, name, outside + [STORE] * (fault.amount % 2))
    return True
