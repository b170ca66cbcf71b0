"""The decisions about etcd's members: examples, and a seeded search over failures."""

import itertools
import random
from collections import Counter
from dataclasses import replace

import pytest

from bookkeeper.node.etcd import membership
from bookkeeper.node.etcd.membership import Action, EtcdMember, Observation, Planner, may_pause

DELAY, TICK = 600, 20


def voters(hosts):
    return [EtcdMember(ord(host), host, is_learner=False, has_started=True) for host in hosts]


@pytest.mark.parametrize(
    ("hosts", "current", "expected"),
    [("abc", "abc", True), ("abc", "ab", False), ("abc", "bc", True), ("a", "a", True), ("abcd", "abc", False)],
)
def test_a_member_pauses_only_if_the_others_keep_the_quorum(hosts, current, expected):
    assert may_pause("a", voters(hosts), {*map(ord, current)}) is expected


class World:
    """Machines, and an etcd that admits one learner and one member per address. It checks every change."""

    def __init__(self, hosts, seed=0):
        self.random, self.now, self.hosts = random.Random(seed), 0, list(hosts)
        self.members, self.ids = {"a": voters("a")[0]}, itertools.count(1000)
        self.disks = {"a": ord("a")}
        """The member whose data each machine has."""
        self.down, self.firewalled, self.leaving = set(), set(), set()
        self.reports, self.caught_up, self.last_served, self.have_run = {}, set(), {}, {ord("a")}
        self.leader, self.planner, self.changes = "a", Planner(DELAY), Counter()

    @property
    def voters(self):
        return {host for host, member in self.members.items() if not member.is_learner}

    @property
    def serving(self):
        return {h for h, each in self.members.items() if self.disks.get(h) == each.id} - self.down - self.firewalled

    @property
    def has_quorum(self):
        return 2 * len(self.voters & self.serving) > len(self.voters)

    def run_node(self, host):
        member, disowned = self.members.get(host), 0
        if member and self.disks.get(host) != member.id:
            if not membership.may_start_empty(member):
                disowned = member.id
            elif host not in self.firewalled:
                assert member.id not in self.have_run, "an empty disk runs an old member"
                self.have_run.add(member.id)
                self.disks[host], self.members[host] = member.id, replace(member, has_started=True)
        self.reports[host] = disowned

    def tick(self):
        self.now += TICK
        if not self.has_quorum:
            self.leader = None
            return
        for host in self.hosts:
            if self.random.random() < 0.7:  # otherwise its report is stale
                self.reports.pop(host, None) if host in self.down else self.run_node(host)
        if self.leader not in self.serving:
            self.leader, self.planner = self.random.choice(sorted(self.voters & self.serving)), Planner(DELAY)
        self.caught_up |= self.serving - self.voters
        self.last_served |= dict.fromkeys(self.serving, self.now)
        current, leader = {self.members[host].id for host in self.serving}, self.members[self.leader].id
        seen = Observation(leader, [*self.members.values()], current, self.reports, self.leaving, self.reports.values())
        if (change := self.planner.next(seen, self.now)) and self.random.random() < 0.8:  # or the request is lost
            self.apply(change)
            assert self.has_quorum, f"{change} has cost the quorum"

    def apply(self, change):
        host, count = change.host, len(self.voters)
        self.changes[change.action, count] += 1
        if change.action is Action.ADD:
            assert host not in self.members
            assert len(self.members) == count, "a second learner"
            if count >= 3:
                assert any(self.is_replaceable(each) for each in self.voters), "a voter is replaced before the delay"
            self.members[host] = EtcdMember(next(self.ids), host, is_learner=True, has_started=False)
            return
        assert self.members[host].id == change.member
        if change.action is Action.PROMOTE:
            assert host in self.serving - self.leaving
            assert count > 1 or len(self.caught_up) >= 2, "a second voter without a third"
            self.members[host] = replace(self.members[host], is_learner=False)
        elif change.action is Action.REMOVE:
            assert host != self.leader
            assert host not in self.voters or count > 3 or self.disks.get(host) != change.member, "the voters shrink"
            del self.members[host]
        else:
            assert host in self.serving & self.voters
            self.leader, self.planner = host, Planner(DELAY)

    def is_replaceable(self, host):
        is_wiped = self.disks.get(host) != self.members[host].id
        return is_wiped or host in self.leaving or self.now - self.last_served[host] >= DELAY

    def run(self, seconds):
        for _ in range(seconds // TICK):
            self.tick()
        return self

    def disturb(self):
        host, kind = self.random.choice(self.hosts), self.random.random()
        if kind < 0.25:
            self.down.add(host)
        elif kind < 0.65:
            self.down.discard(host)
            self.firewalled.discard(host)
        elif kind < 0.73:
            self.firewalled.add(host)
        elif kind < 0.8:
            self.disks.pop(host, None)
        elif kind < 0.9 and len({*self.hosts} - self.leaving - {host}) >= 3:
            self.leaving ^= {host}
        else:
            self.leader = None


def search(seeds):
    changes, healed = Counter(), 0
    for seed in seeds:
        world = World("abcdef"[: 3 + seed % 4], seed)
        for _ in range(30):
            world.run(world.random.choice([0, TICK, TICK, 3 * TICK, 10 * TICK, DELAY + 3 * TICK])).disturb()
        world.down, world.firewalled = set(), set()
        if world.has_quorum:  # otherwise most voters have lost their disks, which needs an operator
            world.run(2 * DELAY)
            assert len(world.members) == len((world.voters & world.serving) - world.leaving) == 3, seed
            healed += 1
        changes += world.changes
    assert healed > len(seeds) / 2
    return changes


@pytest.mark.parametrize("seeds", [range(30), pytest.param(range(30, 3000), marks=pytest.mark.long)])
def test_no_change_costs_the_quorum_and_three_voters_return(seeds):
    reached = {(Action.PROMOTE, 1), (Action.PROMOTE, 3), (Action.REMOVE, 3), (Action.REMOVE, 4), (Action.LEAD, 4)}
    assert reached <= search(seeds).keys()


def test_the_search_finds_an_empty_disk_that_votes(monkeypatch):
    monkeypatch.setattr(membership, "may_start_empty", lambda _: True)
    with pytest.raises(AssertionError, match="runs an old member"):
        search(range(100))


def test_two_machines_keep_one_voter():
    assert not World("ab").run(5 * DELAY).changes


def test_one_voter_stays_until_two_machines_have_caught_up():
    world = World("abc")
    world.firewalled = {"c"}
    assert world.run(20 * DELAY).voters == {"a"}
    world.firewalled = set()
    assert world.run(DELAY).voters == {*"abc"}


def test_a_lost_voter_stays_without_a_spare():
    world = World("abc").run(DELAY)
    world.down = {"c"}
    assert world.run(5 * DELAY).voters == {*"abc"}


def test_a_reachable_spare_replaces_a_lost_voter_after_the_delay():
    world = World("abc").run(DELAY)
    world.hosts += "de"
    world.down, world.firewalled = {"c"}, {"d"}
    assert world.run(DELAY).members.keys() == {*"abc"}
    assert world.run(DELAY).voters == {*"abe"}
