"""Faults of processes and machines: crashes, clean stops, pauses and clock jumps."""

from __future__ import annotations

from ..world.loop import ResumeOrder
from .nemesis import Nemesis
from .plan import Fault, Group, Target, fault

LONGEST_FREEZE = 40.0
"""The longest pause of a process, in seconds. It is below the 60 seconds that the workload allows an operation."""


@fault("kill bookie")
@fault("kill client", target=Target.CLIENT, lossless=True)
def kill(nemesis: Nemesis, fault: Fault) -> bool:
    was_up = nemesis.cluster.is_up(fault.target)
    nemesis.cluster.machine(fault.target).kill()
    return was_up


@fault("power off bookie")
@fault("power off client", Group.ON_REQUEST, Target.CLIENT)
def power_off(nemesis: Nemesis, fault: Fault) -> bool:
    was_up = nemesis.cluster.is_up(fault.target)
    nemesis.cluster.machine(fault.target).power_off()
    return was_up


@fault("kill all bookies")
def kill_all(nemesis: Nemesis, _: Fault) -> bool:
    for name in nemesis.cluster.names:
        nemesis.cluster.machine(name).kill()
    return True


@fault("power off all bookies")
def power_off_all(nemesis: Nemesis, _: Fault) -> bool:
    for name in nemesis.cluster.names:
        nemesis.cluster.machine(name).power_off()
    return True


@fault("crash bookie in a disk call")
def crash_in_disk_call(nemesis: Nemesis, fault: Fault) -> bool:
    nemesis.cluster.machine(fault.target).disk.faults.crash_after_calls = fault.amount
    return True


@fault("stop bookie cleanly")
def stop_cleanly(nemesis: Nemesis, fault: Fault) -> bool:
    if not nemesis.cluster.is_serving(fault.target):
        return False
    nemesis.spawn(nemesis.cluster.stop_bookie(fault.target), f"stop {fault.target}")
    return True


@fault("pause bookie", lossless=True)
@fault("pause client", target=Target.CLIENT, lossless=True)
def pause(nemesis: Nemesis, fault: Fault) -> bool:
    nemesis.cluster.machine(fault.target).pause(fault.duration)
    return True


@fault("freeze bookie", Group.HARDENING)
@fault("freeze client", Group.HARDENING, Target.CLIENT, calm=True)
def freeze(nemesis: Nemesis, fault: Fault) -> bool:
    """Pause a process for longer than its timeouts. On resuming, either its overdue timers or its I/O runs first."""
    seconds = 1.0 + fault.duration * fault.amount % (LONGEST_FREEZE - 1.0)
    order = ResumeOrder.INPUT_FIRST if fault.amount % 2 else ResumeOrder.TIMERS_FIRST
    nemesis.cluster.machine(fault.target).freeze(seconds, order)
    return nemesis.cluster.is_up(fault.target)


@fault("wall clock jump", lossless=True)
def jump_wall_clock(nemesis: Nemesis, fault: Fault) -> bool:
    nemesis.skew(nemesis.cluster.on_machine_of(fault.target), (fault.amount - 30) * 60_000)
    return True
