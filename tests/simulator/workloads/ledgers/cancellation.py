"""A simulated client whose ledger operations are cancelled at random `await` points.

Several tasks share one writer. They append in every style, flush, read and tail. Meanwhile the ledger is closed or
recovered, or its client is closed; those calls are cancelled too, and repeated. The guarantees are:

- Every operation finishes, even if it or an earlier operation was cancelled.
- Every acknowledged entry is in the ledger.
- Closed handles leave no task and no waiting append behind, and a closed client leaves no connection.
"""

from __future__ import annotations

import asyncio
import gc
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator
from typing import Any, Generic, TypeVar, cast

from bookkeeper.client.client import BookKeeper
from bookkeeper.client.writer import LedgerWriter
from bookkeeper.errors import BKError, BookKeeperError

from ...checkers.history import HandleChecker, LedgerHistory, Violation
from ...world.world import SimulatedRuntime
from .configuration import draw_client_settings
from .programs import Programs, open_unfenced, recover, time_limit

T = TypeVar("T")

SUSPENSION_LIMITS = (1, 1, 1, 2, 2, 3, 4, 6, 9, 15)
"""How many times an operation suspends before it is cancelled. Each cancellation uses a random one of these counts."""

PADDINGS = (0, 10, 300, 3000)

SIMULATION = "tests/simulator"

LEAK_SECONDS = 60.0
"""Virtual seconds within which the tasks of a cancelled operation must have ended."""


class CancelAt(Generic[T]):
    """Awaits a coroutine, and cancels the current task when the coroutine suspends for the nth time."""

    def __init__(
        self, work: Coroutine[Any, Any, T], number: int, delay: float, cancelled: Callable[[str], None]
    ) -> None:
        """Wrap the coroutine `work`, to cancel its task `delay` seconds after its `number`th suspension. `cancelled` is
        called with the function and line at which the coroutine was waiting."""
        self._work = work
        self._number = number
        self._delay = delay
        self._cancelled = cancelled

    def __await__(self) -> Generator[Any, Any, T]:
        task = asyncio.current_task()
        assert task is not None
        steps = self._work.__await__()
        try:
            waits_for = steps.send(None)
            while True:
                self._number -= 1
                if self._number == 0:
                    asyncio.get_running_loop().call_later(self._delay, self._cancel, task)
                try:
                    found = yield waits_for
                except BaseException as error:
                    waits_for = steps.throw(error)
                else:
                    waits_for = steps.send(found)
        except StopIteration as end:
            return cast(T, end.value)

    def _cancel(self, task: asyncio.Task[Any]) -> None:
        if not task.done():
            self._cancelled(suspension_point(self._work))
            task.cancel()


def suspension_point(work: Any) -> str:
    """Return the innermost function and line of production code at which a coroutine is suspended."""
    place = "-"
    while work is not None:
        kind = next((kind for kind in ("cr", "gi", "ag") if hasattr(work, f"{kind}_frame")), None)
        if kind is None:  # a wrapper of an awaitable object, which refers to the real coroutine
            inner = [one for one in gc.get_referents(work) if hasattr(one, "cr_frame") or hasattr(one, "ag_frame")]
            work = inner[0] if inner else None
            continue
        frame = getattr(work, f"{kind}_frame")
        file = "" if frame is None else frame.f_code.co_filename
        if "bookkeeper" in file and SIMULATION not in file:
            place = f"{frame.f_code.co_qualname}:{frame.f_lineno}"
        work = getattr(work, "gi_yieldfrom" if kind == "gi" else f"{kind}_await")
    return place


class Cancellers:
    """A simulated client program that cancels its own ledger operations at random, and checks for hangs and leaks."""

    def __init__(self, programs: Programs, cancelled: Counter[str]) -> None:
        """Count each cancellation in `cancelled`, by operation and the `await` at which it was suspended."""
        self._programs = programs
        self._cluster = programs.cluster
        self._history = programs.history
        self._cancelled = cancelled

    async def run(self, bk: BookKeeper, rng: random.Random) -> None:
        """Create, use and close a ledger with a new client, cancelling calls at random. Then check for leaks."""
        runtime = bk.context.runtime
        assert isinstance(runtime, SimulatedRuntime)
        before = self._tasks(runtime)
        client = self._cluster.client(runtime, **draw_client_settings(rng))
        try:
            if rng.random() < 0.1:
                await self._maybe_cancel("connect", _wait_for(client), rng)
            else:
                await client
            if not client.context.closed:
                await self._ledger(client, rng)
        finally:
            await self._until_done("client close", client.close, rng)
            async with time_limit("closing a client once more"):
                await client.close()
        await self._await_no_leaks(runtime, before, "after the client was closed")
        left = [end.peer_machine for end in self._cluster.world.connections() if end.owner is runtime.incarnation]
        if left:
            raise Violation(f"connections left behind by a closed client: {', '.join(left)}")

    # --- one operation ---

    async def _maybe_cancel(self, name: str, work: Coroutine[Any, Any, T], rng: random.Random) -> tuple[bool, T | None]:
        """Run an operation, and perhaps cancel it. Returns (whether it finished, its result), or raises its error."""
        number = rng.choice(SUSPENSION_LIMITS) if rng.random() < 0.8 else 0
        delay = rng.choice((0.0, 0.0, 0.001, 0.05))
        cancellable = CancelAt(work, number, delay, lambda place: self._cancelled.update([f"{name} in {place}"]))
        task = asyncio.get_running_loop().create_task(_wait_for(cancellable), name=_named(name))
        try:
            async with time_limit(name):
                await asyncio.wait([task])
        finally:
            task.cancel()
        return (False, None) if task.cancelled() else (True, task.result())

    async def _until_done(
        self, name: str, work: Callable[[], Coroutine[Any, Any, T]], rng: random.Random, *, tries: int = 20
    ) -> T | None:
        """Call `work`, cancelling it at random, until it completes. Returns its result, or None after `tries` calls."""
        for _ in range(tries):
            ended, result = await self._maybe_cancel(name, work(), rng)
            if ended:
                return result
        return None

    # --- a ledger ---

    async def _ledger(self, bk: BookKeeper, rng: random.Random) -> None:
        runtime = cast(SimulatedRuntime, bk.context.runtime)
        before = self._tasks(runtime)
        async with time_limit("creating a ledger", 5):
            writer = await self._until_done("create", lambda: self._programs.create_ledger(bk), rng)
        if writer is None:
            return
        ledger = self._programs.track(writer.id)
        self._cluster.world.note(f"ledger {writer.id}", "created, for cancelled operations")
        workers = [self._operate(bk, writer, ledger, rng.randint(2, 10), rng) for _ in range(rng.randint(1, 5))]
        working = asyncio.gather(*workers, self._end_ledger(bk, writer, ledger, rng))
        try:
            async with time_limit("all operations on a ledger", 5):
                await working
        finally:
            await self._close(writer, rng)
        self._check_gate(writer)
        if not bk.context.closed:
            await self._await_no_leaks(runtime, before, f"of ledger {writer.id}, whose handles are closed")

    async def _operate(
        self, bk: BookKeeper, writer: LedgerWriter, ledger: LedgerHistory, count: int, rng: random.Random
    ) -> None:
        for _ in range(count):
            name, work = self._random_operation(bk, writer, ledger, rng)
            try:
                await self._maybe_cancel(name, work, rng)
            except BookKeeperError as error:
                self._programs.sometimes(f"cancellers: {name}: {type(error).__name__}")
            await asyncio.sleep(rng.choice((0.0, 0.0, 0.01, 0.1)))

    def _random_operation(
        self, bk: BookKeeper, writer: LedgerWriter, ledger: LedgerHistory, rng: random.Random
    ) -> tuple[str, Coroutine[Any, Any, object]]:
        match rng.randrange(9):
            case 0 | 1:
                return "append", self._append(writer, ledger, rng)
            case 2 | 3:
                return "append_many", self._append_many(writer, ledger, rng)
            case 4:
                return "append_soon", self._append_soon(writer, ledger, rng)
            case 5:
                return "flush", self._flush(writer, ledger)
            case 6:
                return "entries", self._read(bk, ledger)
            case 7:
                return "tail", self._follow(bk, ledger, rng.random() * 2)
            case _:
                return "open", self._open_and_close(bk, ledger)

    async def _append(self, writer: LedgerWriter, ledger: LedgerHistory, rng: random.Random) -> None:
        data = ledger.offer(rng.choice(PADDINGS))
        self._history.acknowledged_as(ledger, await writer.append(data), data)

    async def _append_many(self, writer: LedgerWriter, ledger: LedgerHistory, rng: random.Random) -> None:
        payloads = [ledger.offer(rng.choice(PADDINGS)) for _ in range(rng.randint(1, 12))]
        for entry_id, data in zip(await writer.append_many(payloads), payloads, strict=True):
            self._history.acknowledged_as(ledger, entry_id, data)

    async def _append_soon(self, writer: LedgerWriter, ledger: LedgerHistory, rng: random.Random) -> None:
        data = ledger.offer(rng.choice(PADDINGS))
        future = await writer.append_soon(data)
        self._history.acknowledged_as(ledger, await future, data)

    async def _flush(self, writer: LedgerWriter, ledger: LedgerHistory) -> None:
        last = await writer.flush()
        if last >= 0:
            self._history.acknowledged(ledger.ledger_id, last)

    async def _read(self, bk: BookKeeper, ledger: LedgerHistory) -> None:
        reader = await open_unfenced(bk, ledger.ledger_id)
        try:
            await self._check_entries(ledger, reader.entries(), lambda: reader.last_add_confirmed)
        finally:
            await reader.close()

    async def _follow(self, bk: BookKeeper, ledger: LedgerHistory, seconds: float) -> None:
        reader = await open_unfenced(bk, ledger.ledger_id)
        try:
            async with asyncio.timeout(seconds):
                await self._check_entries(ledger, reader.tail(0), lambda: reader.last_add_confirmed)
        except TimeoutError:
            pass
        finally:
            await reader.close()

    async def _check_entries(self, ledger: LedgerHistory, entries: AsyncIterator[Any], lac: Callable[[], int]) -> None:
        checker = HandleChecker(self._history, ledger)
        checker.start_sequence(0)
        async for entry in entries:
            checker.delivered(entry.entry_id, entry.data, lac())

    async def _open_and_close(self, bk: BookKeeper, ledger: LedgerHistory) -> None:
        reader = await open_unfenced(bk, ledger.ledger_id)
        await reader.close()

    # --- ending a ledger ---

    async def _end_ledger(
        self, bk: BookKeeper, writer: LedgerWriter, ledger: LedgerHistory, rng: random.Random
    ) -> None:
        """End writing at a random time: close the writer or client, recover the ledger, or exit `async with`."""
        await asyncio.sleep(rng.random() * 1.5)
        match rng.randrange(4):
            case 0:
                await self._close(writer, rng)
            case 1:
                await self._until_done("client close", bk.close, rng)
            case 2:
                await self._recover(bk, ledger, rng)
            case _:
                await self._exit_context(writer, ledger, rng)

    async def _close(self, writer: LedgerWriter, rng: random.Random) -> None:
        drain = rng.random() < 0.5
        try:
            await self._until_done("close", lambda: writer.close(drain=drain), rng)
        except BookKeeperError as error:
            self._programs.sometimes(f"cancellers: close: {type(error).__name__}")

    async def _exit_context(self, writer: LedgerWriter, ledger: LedgerHistory, rng: random.Random) -> None:
        """Check that cancelling the writer's `__aexit__` leaves the writer either closed or able to append."""
        try:
            ended, _ = await self._maybe_cancel("async with", writer.__aexit__(None, None, None), rng)
        except BookKeeperError:
            return
        if ended or writer.closed:
            return
        try:
            async with time_limit("an append after a close that was cancelled"):
                await self._append(writer, ledger, rng)
        except BKError as error:
            if not writer.closed:
                raise Violation(
                    f"ledger {writer.id}: the exit of its `async with` was cancelled; it is not closed, "
                    f"and takes no appends: {error!r}"
                ) from error

    async def _recover(self, bk: BookKeeper, ledger: LedgerHistory, rng: random.Random) -> None:
        async def recovering() -> None:
            safe = ledger.safe
            reader = await recover(bk, ledger.ledger_id)
            self._history.opened(ledger.ledger_id, safe, reader.last_add_confirmed, reader.metadata.length)
            await reader.close()

        try:
            await self._until_done("recovery", recovering, rng)
        except BookKeeperError as error:
            self._programs.sometimes(f"cancellers: recovery: {type(error).__name__}")

    # --- leaks ---

    def _check_gate(self, writer: LedgerWriter) -> None:
        if writer._active is not None and writer._active.gate.waiting:
            raise Violation(f"ledger {writer.id}: appends still wait for capacity after the writer was closed")

    def _tasks(self, runtime: SimulatedRuntime) -> Counter[str]:
        prefix = f"{runtime.incarnation.name}/"
        return Counter(
            _kind(task.get_name())
            for task in asyncio.all_tasks()
            if task.get_name().startswith(prefix) and task is not asyncio.current_task()
        )

    async def _await_no_leaks(self, runtime: SimulatedRuntime, before: Counter[str], when: str) -> None:
        deadline = runtime.now() + LEAK_SECONDS
        while left := self._tasks(runtime) - before:
            if runtime.now() > deadline:
                raise Violation(f"tasks left behind {when}: {', '.join(sorted(left))}")
            await asyncio.sleep(0.1)


async def _wait_for(what: Awaitable[T]) -> T:
    return await what


def _named(operation: str) -> str:
    """Name an operation's task. The leak check ignores it, because the name lacks the machine's prefix."""
    return f"cancellable/{operation}"


def _kind(name: str) -> str:
    """Strip the numeric suffix from a task's name."""
    return name.rstrip("0123456789- ")
