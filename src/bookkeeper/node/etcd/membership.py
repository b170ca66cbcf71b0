"""Decides the next change of etcd's members (spec cluster §3). No I/O.

The node beside etcd's leader calls `Planner.next` with each observation, and applies the result. Three rules hold:

- No change leaves the responding voters without a majority.
- A voter leaves only after its successor votes, unless its own node has declared its data lost.
- One voter gets a second only when two machines have caught up as learners. etcd admits one learner at a time, so the
  first gives up its place to the second, and returns after that one's promotion.

The planner's memory only delays changes, so a new leader can start without it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum

VOTERS = 3

LEARNER_SECONDS = 120.0
"""The time that a learner gets to catch up. It doubles with each failure of its machine, as a large store may need."""

MAX_DOUBLINGS = 5

PROOF_SECONDS = 1800.0
"""How long a machine that has caught up as a learner counts as able to do so again."""


@dataclass(frozen=True)
class EtcdMember:
    """An entry of etcd's member list."""

    id: int
    host: str
    is_learner: bool
    has_started: bool
    address: str = ""
    """The host in its peer URL."""


@dataclass(frozen=True)
class Observation:
    """The cluster as the leader's node sees it."""

    leader: int
    members: Sequence[EtcdMember]
    current: Collection[int]
    """The members that respond, and have all that was committed when the observation began."""
    willing: Collection[str]
    """The machines whose node runs, and has an etcd that can join."""
    leaving: Collection[str]
    """The machines that an operator retires."""
    disowned: Collection[int]
    """The members whose own nodes will never run them again."""


class Action(Enum):
    ADD = "adding a learner on"
    PROMOTE = "promoting the learner on"
    REMOVE = "removing the member on"
    LEAD = "moving the leadership to"


@dataclass(frozen=True)
class Change:
    action: Action
    host: str
    member: int
    reason: str

    def __str__(self) -> str:
        return f"{self.action.value} {self.host}: {self.reason}"


def has_majority(voters: Collection[EtcdMember], current: Collection[int]) -> bool:
    return 2 * sum(each.id in current for each in voters) > len(voters)


def may_pause(host: str, members: Sequence[EtcdMember], current: Collection[int]) -> bool:
    """Return whether a machine's member may stop for a moment. With fewer than three voters, no moment is better."""
    voters = [each for each in members if not each.is_learner]
    others = [each.id for each in voters if each.host != host and each.id in current]
    return has_majority(voters, others) or (len(voters) < VOTERS and all(each.id in current for each in voters))


def may_start_empty(member: EtcdMember) -> bool:
    """Return whether a node without this member's data may run it. One that has run may have made promises."""
    return member.is_learner and not member.has_started


class Planner:
    """Keeps three voters. Use a new one after any gap in the observations."""

    def __init__(self, replace_seconds: float) -> None:
        self._replace_seconds = replace_seconds
        self._behind_since: Mapping[int, float] = {}
        self._proven_at: dict[str, float] = {}
        self._failed: dict[int, str] = {}
        """The machines of the latest learners that did not catch up."""

    def next(self, seen: Observation, now: float) -> Change | None:
        """Return the change to make now, if any. The caller need not report its outcome."""
        behind = (each.id for each in seen.members if each.id not in seen.current)
        self._behind_since = {member: self._behind_since.get(member, now) for member in behind}
        voters = [each for each in seen.members if not each.is_learner]
        if not has_majority(voters, seen.current):
            return None
        unwanted = {each: reason for each in voters if (reason := self._reason_to_replace(each, seen, now))}
        if removal := self._removal(seen, voters, unwanted):
            return removal
        candidates = {*seen.willing} - {*seen.leaving} - {each.host for each in voters}
        self._proven_at = {h: at for h, at in self._proven_at.items() if h in candidates and now - at < PROOF_SECONDS}
        is_short = len(voters) - len(unwanted) < VOTERS and len(candidates) >= (2 if len(voters) == 1 else 1)
        if learner := next((each for each in seen.members if each.is_learner), None):
            if not is_short or learner.host not in candidates or learner.id in seen.disowned:
                return Change(Action.REMOVE, learner.host, learner.id, "this learner is not needed or not running")
            return self._advance(learner, seen, now, is_second=len(voters) == 1)
        if not is_short:
            return None
        host = min(candidates, key=lambda h: ((h in self._proven_at) == (len(voters) == 1), self._failures(h), h))
        reasons = "; ".join(f"{each.host} {reason}" for each, reason in unwanted.items())
        return Change(Action.ADD, host, 0, reasons or f"etcd has {len(voters)} of {VOTERS} voters")

    def _reason_to_replace(self, voter: EtcdMember, seen: Observation, now: float) -> str | None:
        if voter.id in seen.disowned:
            return "has lost its data"
        if voter.host in seen.leaving:
            return "is being retired"
        if now - self._behind_since.get(voter.id, now) >= self._replace_seconds:
            return f"has been unavailable for {self._replace_seconds:g} s"
        return None

    def _removal(
        self, seen: Observation, voters: Sequence[EtcdMember], unwanted: Mapping[EtcdMember, str]
    ) -> Change | None:
        """Remove a disowned voter, whose address its successor needs, or a voter that has been replaced."""
        ranked = sorted(voters, key=lambda v: (v not in unwanted, v.id in seen.current, v.id == seen.leader, v.host))
        disowned = [each for each in voters if each.id in seen.disowned]
        for voter in disowned or (ranked if len(voters) > VOTERS else ()):
            rest = [each for each in ranked if each != voter]
            if not has_majority(rest, seen.current):
                continue
            reason = unwanted.get(voter, "is one voter too many")
            if voter.id != seen.leader:
                return Change(Action.REMOVE, voter.host, voter.id, f"it {reason}")
            heir = next(each for each in reversed(rest) if each.id in seen.current)
            return Change(Action.LEAD, heir.host, heir.id, f"{voter.host} {reason}")
        return None

    def _advance(self, learner: EtcdMember, seen: Observation, now: float, *, is_second: bool) -> Change | None:
        if learner.id not in seen.current:
            limit = LEARNER_SECONDS * 2 ** min(self._failures(learner.host), MAX_DOUBLINGS)
            if learner.id not in self._failed and now - self._behind_since[learner.id] < limit:
                return None
            self._failed = dict([*self._failed.items(), (learner.id, learner.host)][-100:])
            self._proven_at.pop(learner.host, None)
            return Change(Action.REMOVE, learner.host, learner.id, "it has not caught up; check its log and its ports")
        self._proven_at[learner.host] = now
        if is_second and len(self._proven_at) < 2:
            reason = "it has caught up, and rejoins once a third machine has too; etcd admits one learner at a time"
            return Change(Action.REMOVE, learner.host, learner.id, reason)
        return Change(Action.PROMOTE, learner.host, learner.id, "it has caught up")

    def _failures(self, host: str) -> int:
        return [*self._failed.values()].count(host)
