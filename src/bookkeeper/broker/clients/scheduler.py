"""Shares the event loop's time between clients, whatever their numbers of connections (spec broker §7.3). Compiled.

Work on a request is timed, and charged to its client. It proceeds in *rounds*, each with a short slice of time. Once
the slice is used up, further work waits for a *turn*. The loop then runs a few times without such work, for sockets,
timers and confirmations. The next round gives its turns to the clients that have lately worked least.

A *light* client has used far less than the heaviest one. Light clients have a slice of their own, so they rarely wait.
Nothing is preempted: a step that has begun runs to its end, and long work must check `must_yield` between steps.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine, Generator
from contextvars import ContextVar
from typing import Any, TypeVar

from ...runtime.tasks import call_guarded
from .accounts import Account

T = TypeVar("T")

SLICE_SECONDS = 0.001
"""A light client's request takes about three iterations of the loop, and may wait for one slice in each."""

LONE_SLICE_SECONDS = 0.010
"""The slice while only one client is active. A round costs about 0.05 ms, and makes the writes to bookies smaller."""

SHARED_SECONDS = 2.0
"""The short slice applies for this long after two clients have worked."""

PAUSE_ITERATIONS = 3
"""The iterations of the loop between two rounds: enough for a confirmation to become a response."""

BUSY_SHARE = 0.25
"""A round in which nobody waits ends once charged work has taken less than this share of its time."""

HALF_LIFE_SECONDS = 0.1
"""The recent work of all clients is halved each time that they have together worked this long."""

NEGLIGIBLE_SECONDS = 1e-6

LIGHT_SHARE = 0.25
"""A client is light while its recent work is below this share of the heaviest client's."""

_Waiter = Callable[[], None] | asyncio.Future[None]
"""A connection's callback that starts its next requests, or the future for which a handler's task waits."""

task_scheduler: ContextVar[Scheduler | None] = ContextVar("scheduler", default=None)
"""The scheduler whose turns the current task takes, if any."""


class Scheduler:
    """Times the work of clients, and decides whose work runs next. `grant_turns` must be running."""

    def __init__(self, now: Callable[[], float]) -> None:
        self.current: Account | None = None
        """The client for which the loop is working right now."""
        self._now = now
        self._started_at = 0.0
        self._deadline = math.inf
        """When the current client's slice ends."""

        self._recent_work: dict[Account, float] = {}
        """The seconds that each client has worked, of which earlier ones count less."""
        self._heaviest_work = 0.0
        """The highest value in `_recent_work`."""
        self._work_since_halving = 0.0
        self._last_charged: Account | None = None
        self._shared_until = -math.inf
        """Until then, more than one client counts as active, and the short slice applies."""

        self._round_started_at = now()
        self._light_work = 0.0
        self._heavy_work = 0.0
        """What the light and the other clients have used of this round's slices."""
        self._waiting: dict[Account, dict[_Waiter, None]] = {}
        """For each client, the ordered set of its waiters."""
        self._has_waiters = asyncio.Event()

    # --- timing ---

    def switch(self, account: Account | None) -> Account | None:
        """Charge the time from now on to an account, or to none, and set the deadline that `must_yield` checks.

        Return the previous account, to switch back to.
        """
        now = self._now()
        previous = self.current
        if previous is not None:
            self._charge(previous, now - self._started_at, now)
        elif self._is_mostly_idle(now):
            # `grant_turns` starts rounds only when work waits. Without this, occasional requests would add up to a
            # whole slice, and then wait although the loop is idle.
            self._start_round(now)
        self.current = account
        self._started_at = now
        self._deadline = math.inf if account is None else now + self._time_left(account, now)
        return previous

    def _is_mostly_idle(self, now: float) -> bool:
        """Return whether nobody waits for a turn, and this round has left most of its time to uncharged work."""
        charged = self._light_work + self._heavy_work
        elapsed = now - self._round_started_at
        return not self._waiting and charged < elapsed * BUSY_SHARE

    def _start_round(self, now: float) -> None:
        self._round_started_at = now
        self._light_work = 0.0
        self._heavy_work = 0.0

    def _charge(self, account: Account, seconds: float, now: float) -> None:
        """Count a client's finished work in each of the figures that quotas and scheduling use."""
        account.request_seconds += seconds  # for its quota and the metrics

        # Work by two different clients selects the short slice.
        if account is not self._last_charged:
            if self._last_charged is not None:
                self._shared_until = now + SHARED_SECONDS
            self._last_charged = account

        # The work uses up one of this round's two slices.
        if self._is_light(account):
            self._light_work += seconds
        else:
            self._heavy_work += seconds

        # Recent work decides the order of turns, and which clients are light.
        recent_work = self._recent_work.get(account, 0.0) + seconds
        self._recent_work[account] = recent_work
        if recent_work > self._heaviest_work:
            self._heaviest_work = recent_work
        self._work_since_halving += seconds
        if self._work_since_halving >= HALF_LIFE_SECONDS:
            self._halve_recent_work()

    def _is_light(self, account: Account) -> bool:
        return self._recent_work.get(account, 0.0) < self._heaviest_work * LIGHT_SHARE

    def _halve_recent_work(self) -> None:
        """Let earlier work count less, and forget the clients that have done next to none."""
        self._recent_work = {each: work / 2 for each, work in self._recent_work.items() if work > NEGLIGIBLE_SECONDS}
        self._heaviest_work /= 2
        self._work_since_halving = 0.0

    def _time_left(self, account: Account, now: float) -> float:
        """Return the seconds that a client may still work in this round. They may be negative."""
        slice_seconds = SLICE_SECONDS if now < self._shared_until else LONE_SLICE_SECONDS
        used = self._light_work if self._is_light(account) else self._heavy_work
        return slice_seconds - used

    async def run(self, account: Account, work: Callable[[], Coroutine[Any, Any, T]], *, takes_turns: bool = True) -> T:
        """Run `work()` in the current task, and charge the time of its steps to a client.

        With `takes_turns`, the work waits for a turn whenever the slice is used up: before it starts, and within its
        long loops, which use `network/pacing.py`. Heartbeats run without turns, so that load cannot end a session.
        """
        task_scheduler.set(self if takes_turns else None)  # for `pacing`, and only in this task's context
        if takes_turns and self._time_left(account, self._now()) <= 0:
            await self._wait_for_turn(account)
        result: T = await _Timed(self, account, work())
        return result

    # --- turns ---

    def is_shared(self) -> bool:
        """Return whether more than one client has been active lately."""
        return self._now() < self._shared_until

    def must_yield(self) -> bool:
        """Return whether the current client has used up its slice."""
        return self._now() >= self._deadline

    async def next_turn(self) -> None:
        """Make the current task wait for its client's next turn. Call this if `must_yield` is true."""
        assert self.current is not None
        await self._wait_for_turn(self.current)

    async def _wait_for_turn(self, account: Account) -> None:
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.enqueue(account, turn)
        await turn

    def enqueue(self, account: Account, waiter: _Waiter) -> None:
        """Call a callback, or complete a future, in a later turn of this client. Its waiters are served in order."""
        self._waiting.setdefault(account, {})[waiter] = None
        self._has_waiters.set()

    async def grant_turns(self) -> None:
        """Run one round after another, for as long as any work waits. Runs until it is cancelled."""
        while True:
            await self._has_waiters.wait()
            for _ in range(PAUSE_ITERATIONS):  # for sockets, timers and confirmations
                await asyncio.sleep(0)

            self._start_round(self._now())
            least_served_first = sorted(self._waiting, key=lambda each: self._recent_work.get(each, 0.0))
            for account in least_served_first:
                await self._serve(account)
                has_used_up_the_slice = account in self._waiting  # `_serve` leaves waiters only in that case
                if has_used_up_the_slice:
                    break
            if not self._waiting:
                self._has_waiters.clear()

    async def _serve(self, account: Account) -> None:
        """Resume a client's waiters one after another, until none is left or the slice is used up."""
        waiters = self._waiting[account]
        while waiters and self._time_left(account, self._now()) > 0:
            waiter = next(iter(waiters))
            del waiters[waiter]
            if not isinstance(waiter, asyncio.Future):
                call_guarded("a client's turn", waiter)
            elif not waiter.cancelled():
                waiter.set_result(None)
                await asyncio.sleep(0)  # the task runs meanwhile, so its work counts before the next one is resumed
        if not waiters:
            del self._waiting[account]


class _Timed:
    """Awaits a coroutine, with `account` as the scheduler's current client while that is not suspended."""

    def __init__(self, scheduler: Scheduler, account: Account, work: Coroutine[Any, Any, Any]) -> None:
        self._scheduler = scheduler
        self._account = account
        self._work = work

    def __await__(self) -> Generator[Any, None, Any]:
        """Do what `await work` does, but step by step, so that the time between two steps is not charged.

        A step runs the coroutine until it next suspends.
        """
        error: BaseException | None = None  # what to raise inside the coroutine when it is resumed
        while True:
            previous = self._scheduler.switch(self._account)
            try:
                awaited = self._work.send(None) if error is None else self._work.throw(error)
            except StopIteration as finished:
                return finished.value
            finally:
                error = None
                self._scheduler.switch(previous)
            try:
                yield awaited  # to the task, which resumes this generator when `awaited` is done
            except BaseException as thrown:  # such as the task's cancellation, which the coroutine must see
                error = thrown
