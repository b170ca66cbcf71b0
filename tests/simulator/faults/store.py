"""Faults of the metadata store: partitions, expired sessions, and lost or refused requests."""

from __future__ import annotations

from ..world.cluster import STORE
from .nemesis import Nemesis
from .network import partition
from .plan import Fault, Group, Target, fault

FAILURE_CHANCE = 0.3
STALL = "store stalls requests"
REFUSE_RECORDS = "store refuses single ledgers"


@fault("cut off from store", target=Target.ANY)
def partition_one(nemesis: Nemesis, fault: Fault) -> bool:
    return partition(nemesis, fault, fault.target, [STORE])


@fault("cut all off from store")
def partition_all(nemesis: Nemesis, fault: Fault) -> bool:
    return partition(nemesis, fault, STORE, [*nemesis.cluster.names, *nemesis.clients])


@fault("expire session", target=Target.ANY)
def expire_session(nemesis: Nemesis, fault: Fault) -> bool:
    return nemesis.cluster.expire_session(fault.target)


@fault("store loses answers")
def lose_responses(nemesis: Nemesis, fault: Fault) -> bool:
    return nemesis.set_for(fault.duration, nemesis.cluster.faults, "lost_response_chance", FAILURE_CHANCE, 0.0)


@fault("store loses requests", Group.HARDENING)
def lose_requests(nemesis: Nemesis, fault: Fault) -> bool:
    return nemesis.set_for(fault.duration, nemesis.cluster.faults, "lost_request_chance", FAILURE_CHANCE, 0.0)


@fault(STALL, Group.ON_REQUEST)
def stall_requests(nemesis: Nemesis, fault: Fault) -> bool:
    """Delay single requests, which widens the gap between a client's decision and its action."""
    return nemesis.set_for(4 + fault.duration, nemesis.cluster.faults, "stall_chance", 0.0005 * fault.amount, 0.0)


@fault(REFUSE_RECORDS, Group.ON_REQUEST)
def refuse_records(nemesis: Nemesis, fault: Fault) -> bool:
    """Fail some creates and writes of a group, while its others succeed."""
    return nemesis.set_for(2 + fault.duration, nemesis.cluster.faults, "record_refusal_chance", FAILURE_CHANCE, 0.0)


@fault("store refuses")
def refuse_requests(nemesis: Nemesis, fault: Fault) -> bool:
    return nemesis.set_for(fault.duration, nemesis.cluster.faults, "refusal_chance", FAILURE_CHANCE, 0.0)
