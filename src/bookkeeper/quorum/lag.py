"""Decides whether a bookie is far behind its peers, from samples of one client's adds (spec client §6.6). No I/O.

A long queue proves nothing. When equal bookies are saturated, the marginally slowest one holds the whole queue, and
backpressure empties the others'. What matters is how fast the queue's delay *grows*: a bookie that takes the share r of
its adds falls behind by 1 - r seconds per second. Backpressure hides that, so writers may run ahead of a delayed bookie
for a limited *trial*.

A bookie is slow if it has lost `limit` seconds in that way, or if it keeps pausing for half of that before each
response. Either must be far more than its peers' delay. If they are delayed too, it is slow once they have stored so
much more that it would need `limit` seconds to catch up. No single pause suffices, and a bookie that stops responding
is left to the timeouts.

Writers keep offering entries to a slow bookie, without waiting for it. The verdict is lifted once it takes nearly all.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

EQUAL_PACE = 0.75
"""A bookie that stores this share of what its peers do counts as their equal."""

PEER_FACTOR = 4
"""A delay counts only if it is this many times that of the peers."""

PEER_MEMORY = 3
"""The peers' delay excuses a bookie for at most this many times the limit, or a growing queue would excuse itself."""

OUTPACED_FOR = 4
"""To be outpaced, a bookie must have been behind for this many times the limit. On a link that is full, TCP gives
equal connections very unequal shares for a few seconds."""

MIN_TRIAL_DELAY, TRIAL_SECONDS, TRIAL_PAUSE_SECONDS = 0.2, 1.0, 5.0
"""A trial starts at this delay, and lasts this long unless the bookie loses ground. The next one follows a pause."""

KEPT_PACE = 0.9
"""A slow bookie keeps up if it stores this share of its copies. The gap to `EQUAL_PACE` prevents flapping."""

PROOF_SECONDS, UNUSED_SECONDS, MAX_RELAPSES = 10.0, 60.0, 4
"""How long it must keep up, or get no adds. Both double with each relapse, up to `MAX_RELAPSES` times."""

RELAPSE_SECONDS = 600.0
"""A bookie relapses if it is slow again within this time."""

ABANDON_SECONDS = 60.0
"""Adds no longer count as in flight after this long without any progress on their connection."""

MAX_SAMPLES = 6000
LOAD_DECAY = 0.98
"""Each sample keeps this share of a bookie's earlier load."""


@dataclass(slots=True)
class Sample:
    """A bookie's adds now, and since the previous sample, on all connections."""

    delay: float = 0.0
    """The age of the oldest add in flight, in seconds."""
    in_flight: int = 0
    answered: int = 0
    dropped: int = 0
    """The copies that writers have given up."""
    offered: int = 0
    offered_bytes: int = 0
    moving: bool = False
    """Whether bytes have left a send buffer in which they had to wait."""


class Backlog:
    """Derives the delay of one connection's adds from its counters, which costs nothing per add."""

    def __init__(self) -> None:
        self._marks: deque[tuple[float, int]] = deque()  # a sample's time, and the adds sent by then
        self._sent = self._answered = self._abandoned = self._written = self._unsent = 0
        self._progress_at = 0.0

    def add_to(self, sample: Sample, now: float, sent: int, answered: int, written: int, unsent: int) -> None:
        """Add this connection to its bookie's sample. `written` counts all bytes ever queued, including `unsent`."""
        marks = self._marks
        moving = self._unsent > 0 and written - unsent > self._written - self._unsent
        if moving or answered > self._answered or not marks:
            self._progress_at = now
        if now - self._progress_at >= ABANDON_SECONDS or answered + self._abandoned > sent:
            self._abandoned = sent - answered
        if (not marks or marks[-1][1] < sent) and len(marks) < MAX_SAMPLES:
            marks.append((now, sent))
        while marks and min(marks[0][1], sent) <= answered + self._abandoned:
            marks.popleft()
        sample.delay = max(sample.delay, now - marks[0][0] if marks else 0.0)
        sample.in_flight += sent - answered - self._abandoned
        sample.answered += answered - self._answered
        sample.offered += sent - self._sent
        sample.offered_bytes += written - self._written
        sample.moving |= moving
        self._sent, self._answered, self._written, self._unsent = sent, answered, written, unsent


class Lag:
    """One client's judgement of one bookie. Call `count_load` on all bookies, and then `update`, with each sample."""

    def __init__(self, limit: float, headroom: float, now: float) -> None:
        """A trial may queue what the bookie stores in `headroom` seconds."""
        self.slow = False
        self.is_behind = False
        """Whether it is slow and has a long queue, so that it should get only the copies that a quorum needs."""
        self.trails = False
        """Whether the bookie is well behind its peers at the moment, so that reads should avoid it."""
        self.allowance = 0
        """The adds that may be in flight to it despite a full send buffer."""
        self.load = self.adds = 0.0
        """The bytes and adds that it has been sent recently."""
        self._limit = limit
        self._headroom = headroom
        self._now = self._answered_at = self._empty_at = self._level_at = self._calm_at = self._trial_at = now
        self._delay = self._answered_delay = 0.0  # at the previous sample, and at the last one with responses
        self._peer_delays: deque[tuple[float, float]] = deque(maxlen=MAX_SAMPLES)  # by time; the delays descend
        self._lost = self._paused = self._outpaced = 0.0  # the evidence of each kind, in seconds
        self._expected = 0.0  # the responses that an equal would have sent since its last one
        self._answered = 0.0  # since `_level_at`: when it was last level with the writers, if that is recent
        self._rate = 0.0  # responses per second while it was last behind
        self._in_trial = False
        self._trial_base = 0  # the adds in flight when the last trial began
        self._excess = 0.0  # the further adds that it may still have
        self._tried_at: float | None = None  # its first add since `_calm_at`
        self._stored = self._dropped = 0  # since then
        self._relapses = 0
        self._relapse_until = now

    @property
    def at_rest(self) -> bool:
        """Whether nothing is held against the bookie, so that sampling may stop."""
        return not (self.slow or self._delay or self._paused or self._now < self._relapse_until)

    def count_load(self, sample: Sample) -> None:
        self.load = self.load * LOAD_DECAY + sample.offered_bytes
        self.adds = self.adds * LOAD_DECAY + sample.offered

    def update(self, now: float, sample: Sample, peers: Sequence[tuple[Lag, Sample]]) -> None:
        """Judge the bookie against those that get the same entries."""
        delays = sorted(each.delay for _, each in peers) or [sample.delay]
        peer_delay = delays[(len(delays) - 1) // 2]
        period = min(max(sample.delay, self._delay), PEER_MEMORY * self._limit)
        floor = PEER_FACTOR * self._worst_peer_delay(now, period, peer_delay)
        self.trails = sample.delay >= max(self._limit / 4, floor)
        if now - self._level_at > (period := max(sample.delay, 2 * self._limit)):
            self._answered *= period / (now - self._level_at)
            self._level_at = now - period
        self._answered += sample.answered
        if sample.delay and self._answered:
            self._rate = self._answered / max(now - self._level_at, sample.delay)
        if self.slow:
            self._follow_recovery(now, sample, peer_delay)
        else:
            self._compare_pace(now, sample, peers)
            self._weigh(now, sample, floor, max((self._load_share(peer) for peer, _ in peers), default=0.0))
        self._follow_trial(now, sample, peer_delay)
        if sample.answered or not sample.delay:
            self._answered_at, self._answered_delay = now, sample.delay
        if not sample.delay:
            self._level_at, self._answered, self._lost, self._outpaced, self._expected = now, 0, 0.0, 0.0, 0.0
            self._empty_at = now
        self._now, self._delay = now, sample.delay

    def _worst_peer_delay(self, now: float, seconds: float, peer_delay: float) -> float:
        """Return the peers' highest delay in the last `seconds`, during which they stored what this bookie has not."""
        delays = self._peer_delays
        while delays and delays[-1][1] <= peer_delay:
            delays.pop()
        delays.append((now, peer_delay))
        while delays[0][0] < now - seconds:
            delays.popleft()
        return delays[0][1]

    def _load_share(self, peer: Lag) -> float:
        return min(1.0, peer.load / self.load) if self.load else 1.0

    def _compare_pace(self, now: float, sample: Sample, peers: Sequence[tuple[Lag, Sample]]) -> None:
        """Count the time that the bookie would need for what an equal of its peers would have stored meanwhile."""
        shares = [self._load_share(peer) * each.answered / peer.adds for peer, each in peers if peer.adds > 0]
        self._expected += EQUAL_PACE * self.adds * sum(shares) / max(len(shares), 1)
        if sample.answered and self._rate:
            silence, behind = now - self._answered_at, (self._expected - sample.answered) / self._rate
            counted = min(behind, PEER_FACTOR * silence, self._limit / 2)
            self._outpaced = max(0.0, self._outpaced + counted)
            # The rest counts later if the peers respond in bursts, but not if this bookie has paused.
            self._expected = min(behind - counted, self._limit) * self._rate if silence < self._limit / 4 else 0.0

    def _weigh(self, now: float, sample: Sample, floor: float, load_share: float) -> None:
        """Update the evidence. A bookie that gets more than its peers need only store as much as they do."""
        limit, silence = self._limit, now - self._answered_at
        if sample.answered:
            growth = min(sample.delay - self._answered_delay, limit / 2)
            growth = min(growth, 0.0) if sample.delay < floor else growth
            self._lost = max(0.0, self._lost + growth - min(silence, limit) * (1 - EQUAL_PACE * load_share))
            self._paused += limit / 2 if silence >= max(limit / 2, floor) else -2 * (now - self._now)
        self._paused = max(0.0, self._paused - (0.0 if sample.delay else (now - self._now) / 20))
        crawls = sample.moving and not sample.answered and silence >= max(4 * limit, floor)
        is_outpaced = min(self._outpaced, sample.delay) >= limit and now - self._empty_at >= OUTPACED_FOR * limit
        if self._lost >= max(limit, floor) or self._paused >= 2 * limit or crawls or is_outpaced:
            self.slow = self.is_behind = True
            self._restart_proof(now)
            self._relapses = min(self._relapses + 1, MAX_RELAPSES) if now < self._relapse_until else 0
            self._lost = self._paused = self._outpaced = 0.0

    def _follow_trial(self, now: float, sample: Sample, peer_delay: float) -> None:
        """After a trial, writers get half of the bookie's pace until its queue is as before, instead of a pause."""
        margin = min(PEER_FACTOR * peer_delay, peer_delay + self._limit / 2)
        alone = not self.slow and sample.delay >= max(MIN_TRIAL_DELAY, margin)
        if not self._in_trial:
            self._excess = max(0.0, self._excess - sample.answered / 2) if sample.delay else 0.0
            if alone and sample.answered and now >= self._trial_at and not self._excess:
                self._in_trial, self._trial_base, self._trial_at = True, sample.in_flight, now
        elif self.slow or not (now < self._trial_at + TRIAL_SECONDS or (alone and self._lost) or self._outpaced):
            self._in_trial, self._trial_at = False, now + (sample.delay and sample.delay + TRIAL_PAUSE_SECONDS)
            self._excess = min(self._excess, sample.in_flight - self._trial_base)
        if self._in_trial:
            self._excess = self._rate * self._headroom
        self.allowance = self._trial_base + round(self._excess) if self._excess > 0 else 0

    def _follow_recovery(self, now: float, sample: Sample, peer_delay: float) -> None:
        self.is_behind = sample.delay >= peer_delay + 0.4 * self._limit  # less than any evidence of slowness
        self._stored += sample.answered
        self._dropped += sample.dropped
        if self._stored < KEPT_PACE * (self._stored + self._dropped) or (self.is_behind and not self._dropped):
            self._restart_proof(now)  # in the second case its writers wait for it
        elif self._tried_at is None and sample.in_flight + sample.answered:
            self._tried_at = now
        start, seconds = (self._calm_at, UNUSED_SECONDS) if self._tried_at is None else (self._tried_at, PROOF_SECONDS)
        if now >= start + seconds * 2**self._relapses:
            self.slow = self.is_behind = False
            self._relapse_until = now + RELAPSE_SECONDS

    def _restart_proof(self, now: float) -> None:
        self._calm_at, self._tried_at, self._stored, self._dropped = now, None, 0, 0
