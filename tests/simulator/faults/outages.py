"""Disk faults that end without destroying anything. Half of them hit all bookies at once, as on shared storage."""

from __future__ import annotations

import errno
import random
from collections.abc import Sequence
from functools import partial

from .nemesis import Nemesis
from .plan import Fault, Group, fault

FAIL_JOURNAL = "a journal disk fails"
BRIEF_OUTAGE = "disks fail briefly"
LONG_OUTAGE = "disks fail until they are substituted"
PAUSE = "ledger disks pause"

FAILURE_TIMEOUT = 6
"""The `diskFailureTimeoutSec` of runs with failing disks."""

BRIEF_SECONDS = 3.0
"""The longest outage after which a bookie still takes its disk back within `FAILURE_TIMEOUT`."""

ERRORS = (errno.EIO, errno.EIO, errno.EROFS, errno.ENXIO, errno.ESTALE)


def _targets(nemesis: Nemesis, fault: Fault) -> Sequence[str]:
    return nemesis.cluster.names if fault.amount % 2 else [fault.target]


def _fail(nemesis: Nemesis, fault: Fault, roots: Sequence[str], seconds: float) -> bool:
    """Fail the disks `roots` for `seconds`, on the targets that are serving and have no such fault yet."""
    cluster, code, injected = nemesis.cluster, ERRORS[fault.amount % len(ERRORS)], False
    for name in _targets(nemesis, fault):
        failed, key = cluster.machine(name).disk.failed, f"disks of {name}"
        if cluster.is_serving(name) and key not in nemesis.pending_undo:
            working = [root for root in roots if root not in failed]
            failed.update(dict.fromkeys(working, code))
            nemesis.undo_later(key, seconds, partial(_repair, failed, working))
            injected = True
    return injected


def _repair(failed: dict[str, int], roots: Sequence[str]) -> None:
    for root in roots:
        failed.pop(root, None)


@fault(FAIL_JOURNAL, Group.ON_REQUEST, fatal=True)
def fail_journal(nemesis: Nemesis, fault: Fault) -> bool:
    return _fail(nemesis, fault, nemesis.cluster.directories(fault.target)[:1], 2 * fault.duration)


@fault(BRIEF_OUTAGE, Group.ON_REQUEST, fatal=True)
def fail_briefly(nemesis: Nemesis, fault: Fault) -> bool:
    """Fail one disk, or all."""
    rng, roots = random.Random(fault.at), nemesis.cluster.directories(fault.target)
    chosen = rng.choice((roots, roots[-1:], [rng.choice(roots)]))
    return _fail(nemesis, fault, chosen, min(BRIEF_SECONDS, 0.5 + fault.duration))


@fault(LONG_OUTAGE, Group.ON_REQUEST, fatal=True)
def fail_for_long(nemesis: Nemesis, fault: Fault) -> bool:
    """Fail the last ledger disk for longer than `FAILURE_TIMEOUT`, so that it returns with entries that no running
    storage has."""
    if nemesis.pending_undo or not all(map(nemesis.is_intact, nemesis.cluster.names)):
        return False
    for name in _targets(nemesis, fault):
        nemesis.on_loss(name)
    roots = nemesis.cluster.directories(fault.target)[-1:]
    return _fail(nemesis, fault, roots, FAILURE_TIMEOUT + 1 + fault.duration)


@fault(PAUSE, Group.ON_REQUEST)
def pause_ledger_disks(nemesis: Nemesis, fault: Fault) -> bool:
    for name in _targets(nemesis, fault):
        nemesis.set_for(2 * fault.duration, nemesis.cluster.machine(name).disk.faults, "ledger_disks_hang", True, False)
    return True
