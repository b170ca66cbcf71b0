"""Faults of the network: partitions, slow links, resets and wrong addresses."""

from __future__ import annotations

import math
import random
from collections.abc import Iterable

from ..world.cluster import STORE
from .nemesis import Nemesis
from .plan import Fault, Group, Target, fault

DELAY_BOOKIE = "delay a bookie"

LOW_BANDWIDTH = 10_000
"""Bytes per second of a throttled link. At this rate the largest entry takes two seconds to send, so a backlog of
entries takes longer than the add timeout."""


def partition(nemesis: Nemesis, fault: Fault, machine: str, others: Iterable[str]) -> bool:
    """Block both directions between `machine` and each of `others` for the fault's duration."""
    for other in others:
        _block(nemesis, machine, other, fault.duration)
        _block(nemesis, other, machine, fault.duration)
    return True


def _block(nemesis: Nemesis, source: str, target: str, seconds: float) -> None:
    if not nemesis.stopped:
        nemesis.world.set_blocked(source, target, True)
        nemesis.later(seconds, nemesis.world.set_blocked, source, target, False)


def _machines(nemesis: Nemesis) -> list[str]:
    return [*nemesis.cluster.names, *nemesis.clients, STORE]


@fault("cut link both ways", lossless=True)
def cut_both_ways(nemesis: Nemesis, fault: Fault) -> bool:
    return partition(nemesis, fault, fault.target, [fault.other])


@fault("cut link one way", lossless=True)
def cut_one_way(nemesis: Nemesis, fault: Fault) -> bool:
    _block(nemesis, fault.target, fault.other, fault.duration)
    return True


@fault("isolate bookie")
def isolate(nemesis: Nemesis, fault: Fault) -> bool:
    return partition(nemesis, fault, fault.target, [name for name in _machines(nemesis) if name != fault.target])


@fault("cut off client", Group.ON_REQUEST, Target.CLIENT)
def cut_off_client(nemesis: Nemesis, fault: Fault) -> bool:
    """Block a client's traffic with some or all bookies, the store or the other clients, in one direction or both."""
    rng, bookies = random.Random(fault.at), nemesis.cluster.names
    clients = [name for name in nemesis.clients if name != fault.target]
    others = rng.choice((bookies, bookies, rng.sample(bookies, rng.randint(1, len(bookies))), [STORE], clients))
    for other in others:
        if fault.amount % 4 != 0:
            _block(nemesis, other, fault.target, fault.duration)
        if fault.amount % 4 < 2:
            _block(nemesis, fault.target, other, fault.duration)
    return bool(others)


@fault("swizzle links")
def swizzle(nemesis: Nemesis, fault: Fault) -> bool:
    """Block a dozen random links one after the other, and restore them in a different order."""
    rng, machines = random.Random(fault.amount), _machines(nemesis)
    links = [(one, other) for one in machines for other in machines if one != other]
    for source, target in rng.sample(links, min(len(links), 12)):
        nemesis.later(rng.random() * fault.duration, _block, nemesis, source, target, rng.random() * fault.duration)
    return True


@fault("slow link", lossless=True)
def add_latency(nemesis: Nemesis, fault: Fault) -> bool:
    link = nemesis.world.link(fault.target, fault.other)
    return nemesis.set_for(fault.duration, link, "latency", 0.01 * fault.amount, nemesis.world.options.network.latency)


@fault("narrow links of client", Group.HARDENING, Target.CLIENT, calm=True)
def throttle_client(nemesis: Nemesis, fault: Fault) -> bool:
    """Limit the bandwidth between a client and each bookie."""
    for bookie in nemesis.cluster.names:
        nemesis.world.set_bandwidth(fault.target, bookie, LOW_BANDWIDTH * (1 + fault.amount % 2))
        nemesis.later(10 * fault.duration, nemesis.world.set_bandwidth, fault.target, bookie, math.inf)
    return True


@fault(DELAY_BOOKIE, Group.ON_REQUEST, lossless=True)
def delay_bookie(nemesis: Nemesis, fault: Fault) -> bool:
    """Delay all clients' requests to one bookie, for several times the usual duration and by less than any timeout."""
    usual = nemesis.world.options.network.latency
    for client in nemesis.clients:
        nemesis.set_for(4 * fault.duration, nemesis.world.link(client, fault.target), "latency", 0.4, usual)
    return True


@fault("reset connections", lossless=True)
def reset_connections(nemesis: Nemesis, fault: Fault) -> bool:
    nemesis.world.reset_connections(fault.target, fault.other)
    return True


@fault("reuse an address", Group.HARDENING)
def reuse_address(nemesis: Nemesis, fault: Fault) -> bool:
    """Point the target bookie's host name at another bookie, and make the target's clients reconnect."""
    world = nemesis.world
    others = [name for name in nemesis.cluster.names if name != fault.target]
    world.addresses[fault.target] = others[fault.amount % len(others)]
    for name in list(world.machines):
        world.reset_connections(name, fault.target)
    nemesis.later(fault.duration, world.addresses.pop, fault.target, None)
    return True


@fault("two bookies refuse a client", Group.HARDENING, Target.CLIENT)
def refuse_client(nemesis: Nemesis, fault: Fault) -> bool:
    """Make two bookies refuse a client's connections while they stay registered, as with expired certificates."""
    for bookie in random.Random(fault.amount).sample(nemesis.cluster.names, 2):
        nemesis.world.reset_connections(fault.target, bookie)
        nemesis.set_for(3 * fault.duration, nemesis.world.link(fault.target, bookie), "refused", True, False)
    return True
