"""An event loop in virtual time, shared by all machines of a simulated cluster.

It is asyncio's loop without the clock and the selector. When no callback is ready, time jumps to the next timer.
Callbacks that are ready at the same instant run in a seeded random order of machines. Within one machine they keep
asyncio's FIFO order, on which production code may rely.

The context variable `MACHINE`, which tasks and callbacks inherit, says which machine a callback belongs to. The tasks
of a crashed machine are not cancelled, because that would run their `finally` blocks. Its callbacks are dropped
instead, and stay referenced until the run ends so that garbage collection runs nothing either. The callbacks of a
paused machine are held until it resumes.

Every executed callback goes into a running hash, which shows whether two runs were identical.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import gc
import hashlib
import heapq
import itertools
import logging
import math
import random
import sys
import warnings
import zlib
from asyncio import base_events, events
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from enum import Enum
from functools import partial
from typing import Any, Protocol, TypeVar

F = TypeVar("F", bound=Callable[..., Any])

QUANTUM = 1e-4
"""Clock resolution in seconds. It is coarse, so that callbacks of several machines are often ready at once."""

HASH_BATCH = 512
"""The number of trace lines to buffer before they are hashed."""


class ResumeOrder(Enum):
    """The order in which a machine runs its overdue timers and I/O callbacks after a pause. Real event loops differ
    in this."""

    AS_SCHEDULED = "as it came"
    TIMERS_FIRST = "timers first"
    """After a pause, overdue timers run before I/O callbacks, as in uvloop."""
    INPUT_FIRST = "input first"
    """I/O callbacks run before overdue timers, as in asyncio's own loops."""


def io_callback(call: F) -> F:
    """Mark a callback as delivering I/O (socket bytes or a thread's result), for the purposes of `ResumeOrder`."""
    call.io_callback = True  # type: ignore[attr-defined]
    return call


class Process(Protocol):
    """The state that tells the event loop whether to run, hold or drop a simulated process's callbacks."""

    name: str
    alive: bool
    paused_until: float
    held: list[events.Handle]
    """Callbacks that became ready while the machine was paused."""
    resume_order: ResumeOrder


MACHINE: contextvars.ContextVar[Process | None] = contextvars.ContextVar("machine", default=None)


class Deadlock(RuntimeError):
    """No callback is ready and no timer is pending, so the simulated program can never continue."""


class Runaway(RuntimeError):
    """The run exceeded its limit of callbacks, which indicates a busy loop."""


class NumberedTask(asyncio.Task[Any]):
    """A task whose hash is its number in the run, instead of its address.

    `TaskGroup` and `asyncio.wait` keep tasks in sets, whose order would otherwise differ between runs (SR-5).
    """

    def __init__(
        self, numbers: Iterator[int], loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, Any], **options: Any
    ) -> None:
        self._number = next(numbers)
        super().__init__(work, loop=loop, **options)

    def __hash__(self) -> int:
        return self._number


class SimulatedLoop(base_events.BaseEventLoop):
    """The virtual-time event loop of one simulation run. It is not thread-safe."""

    disposed = 0
    """How many runs of this process have ended. Objects that outlive their run may raise anything when collected."""

    def __init__(self, order: random.Random) -> None:
        super().__init__()
        self.set_task_factory(partial(NumberedTask, itertools.count()))
        self._virtual_now = 0.0
        self._order = order
        self._hash = hashlib.blake2b(digest_size=16)
        self._notes: list[str] = []  # not hashed yet
        self._timers: list[tuple[float, int, events.TimerHandle]] = []  # a heap; equal times fire in creation order
        self._timers_made = 0
        self._dropped: list[events.Handle] = []
        self.steps = 0
        """Callbacks executed so far."""
        self._window = (0.0, 0)  # end of the current virtual second, and `steps` at its start
        self.step_limit = sys.maxsize
        self.steps_per_second = sys.maxsize
        """The limit on callbacks per virtual second. Exceeding it, or the total `step_limit`, raises `Runaway`."""

    get_debug = staticmethod(bool)
    """Always False. Every future and handle asks, and a builtin costs less than a method."""

    # --- time ---

    def time(self) -> float:
        return self._virtual_now

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> events.TimerHandle:
        return self._add_timer(when, callback, args, context)

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> events.TimerHandle:
        return self._add_timer(self._virtual_now + delay, callback, args, context)

    def _add_timer(
        self, when: float, callback: Callable[..., object], args: tuple[Any, ...], context: contextvars.Context | None
    ) -> events.TimerHandle:
        when = -(-when // QUANTUM) * QUANTUM  # up, so that a timer never fires early
        timer = events.TimerHandle(when, callback, args, self, context)
        self._timers_made += 1
        heapq.heappush(self._timers, (when, self._timers_made, timer))
        return timer

    def idle_seconds(self) -> float:
        """The virtual time until the next callback runs."""
        timers = self._timers
        while timers and timers[0][2]._cancelled:
            heapq.heappop(timers)
        if self._ready:  # type: ignore[attr-defined]
            return 0.0
        return timers[0][0] - self._virtual_now if timers else math.inf

    def skip(self, seconds: float, horizon: float) -> None:
        """Advance the clock at once, without the cost of the heartbeats and polls in between.

        A machine's timers that are due within `horizon` move with the clock, so sessions stay alive and no request
        times out. Other timers that become overdue fire in order: periodic work runs once, however long the skip.
        """
        near, timers = self._virtual_now + horizon, []
        for when, number, timer in self._timers:
            if not timer._cancelled:
                moves = when <= near and timer._context.get(MACHINE) and not _is_input(timer)  # type: ignore[attr-defined]
                timers.append((when + seconds * bool(moves), number, timer))
        self._timers[:] = sorted(timers)
        self._virtual_now += seconds
        self._window = (self._virtual_now + 1.0, self.steps)
        self._notes.append(self._virtual_now.hex())

    def _timer_handle_cancelled(self, handle: events.TimerHandle) -> None:
        """Do nothing: `_run_once` skips cancelled timers."""

    # --- scheduling ---

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> events.Handle:
        handle = events.Handle(callback, args, self, context)
        self._ready.append(handle)  # type: ignore[attr-defined]
        return handle

    def _run_once(self) -> None:
        ready: deque[events.Handle] = self._ready  # type: ignore[attr-defined]
        timers = self._timers
        while timers and timers[0][2]._cancelled:
            heapq.heappop(timers)
        if not ready:
            if not timers:
                if self._stopping:  # type: ignore[attr-defined]
                    return
                raise Deadlock(f"at {self._virtual_now:.4f} s no callback is ready and no timer is pending")
            if timers[0][0] > self._virtual_now:
                self._virtual_now = timers[0][0]
                if self._virtual_now >= self._window[0]:
                    self._window = (self._virtual_now + 1.0, self.steps)
                self._notes.append(self._virtual_now.hex())
        now = self._virtual_now
        while timers and timers[0][0] <= now:
            ready.append(heapq.heappop(timers)[2])
        if self.steps - self._window[1] > self.steps_per_second:
            raise Runaway(f"more than {self.steps_per_second} callbacks in a virtual second")
        if self.steps > self.step_limit:
            raise Runaway(f"{self.steps} callbacks in {now:.0f} virtual seconds exceed the limit")
        if len(ready) == 1:
            handle = ready.popleft()
            self._execute(handle, handle._context.get(MACHINE))  # type: ignore[attr-defined]
        else:
            self._run_shuffled(ready)
        if len(self._notes) >= HASH_BATCH:
            self._hash_notes()

    def _run_shuffled(self, ready: deque[events.Handle]) -> None:
        by_machine: dict[str, list[tuple[events.Handle, Process | None]]] = {}
        for handle in ready:
            machine = handle._context.get(MACHINE)  # type: ignore[attr-defined]
            by_machine.setdefault(machine.name if machine else "", []).append((handle, machine))
        ready.clear()
        batches = list(by_machine.values())
        if len(batches) > 1:
            self._order.shuffle(batches)
        for batch in batches:
            for handle, machine in batch:
                self._execute(handle, machine)

    def _execute(self, handle: events.Handle, machine: Process | None) -> None:
        if handle._cancelled:
            return
        if machine is not None:
            if not machine.alive:
                self._dropped.append(handle)
                return
            if machine.paused_until > self._virtual_now or machine.held:
                self._hold(machine, handle)
                return
        self.steps += 1
        self._notes += (machine.name if machine else "-", _label(handle))
        handle._run()

    def _hold(self, machine: Process, handle: events.Handle) -> None:
        """Queue a paused machine's callback until the machine resumes."""
        if not machine.held:
            self.call_at(machine.paused_until, self._release, machine, context=contextvars.Context())
        machine.held.append(handle)

    def resume(self, machine: Process) -> None:
        """End a pause early."""
        machine.paused_until = self._virtual_now
        self.call_soon(self._release, machine, context=contextvars.Context())

    def _release(self, machine: Process) -> None:
        if machine.paused_until > self._virtual_now:
            self.call_at(machine.paused_until, self._release, machine, context=contextvars.Context())
            return
        held, machine.held = machine.held, []
        if machine.resume_order is not ResumeOrder.AS_SCHEDULED:
            input_first = machine.resume_order is ResumeOrder.INPUT_FIRST
            held.sort(key=lambda handle: _is_input(handle) is not input_first)  # keeps the order within each kind
            machine.resume_order = ResumeOrder.AS_SCHEDULED
        self._ready.extendleft(reversed(held))  # type: ignore[attr-defined]

    # --- the trace ---

    def note(self, who: str, what: str, data: bytes = b"") -> None:
        """Add an event to the trace hash."""
        self._notes += (who, what)
        if data:
            self._notes.append(f"{len(data)} {zlib.crc32(data)}")

    def _hash_notes(self) -> None:
        notes, self._notes = self._notes, []
        self._hash.update("\n".join([*notes, ""]).encode())

    def trace_hash(self) -> str:
        """A hash of everything that has happened so far."""
        self._hash_notes()
        return self._hash.hexdigest()

    # --- shutdown ---

    def dispose(self) -> None:
        """End the run: close all pending coroutines and the loop, and suppress their errors and warnings."""
        SimulatedLoop.disposed += 1
        self._check_closed = lambda: None  # clean-up code of crashed machines may still use the loop
        hook, sys.unraisablehook = sys.unraisablehook, lambda _: None
        logged = logging.root.manager.disable
        logging.disable(logging.CRITICAL)
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                for task in asyncio.all_tasks(self):
                    task._log_destroy_pending = False  # type: ignore[attr-defined]
                    coroutine: Any = task.get_coro()
                    # The clean-up code of a crashed machine may raise anything.
                    with contextlib.suppress(BaseException):
                        coroutine.close()
                self._dropped.clear()
                self._timers.clear()
                self._ready.clear()  # type: ignore[attr-defined]
                self.close()
                if self.steps:
                    gc.collect()
        finally:
            sys.unraisablehook = hook
            logging.disable(logged)

    # --- what BaseEventLoop expects of a loop with a selector ---

    def _process_events(self, event_list: object) -> None:
        """Do nothing: this loop has no selector."""

    def _write_to_self(self) -> None:
        """Do nothing: no other thread needs to wake this loop."""

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> events.Handle:
        return self.call_soon(callback, *args, context=context)

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> Any:  # type: ignore[override]
        raise RuntimeError("no threads in the simulation: use runtime.workers")

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:
        """Do nothing: this loop has no executor."""


def _is_input(handle: events.Handle) -> bool:
    return getattr(handle._callback, "io_callback", False)  # type: ignore[attr-defined]


def _label(handle: events.Handle) -> str:
    """Name a callback for `trace_hash`, without memory addresses or anything else that varies between runs."""
    callback: Any = handle._callback  # type: ignore[attr-defined]
    owner = getattr(callback, "__self__", None)
    if isinstance(owner, asyncio.Task):
        name = owner.get_name()
        return "task" if name.startswith("Task-") else name  # asyncio numbers tasks over the whole process
    return getattr(callback, "__qualname__", None) or type(callback).__name__
