"""Reports how often simulation reaches each line of the client's add path.

    python -m tests.simulation.add_coverage [SEEDS]

Runs random seeds, and scripts for faults that they rarely combine. Exits with 1 if a part is never reached.
"""

import asyncio
import linecache
import math
import sys
from collections import Counter

import pytest

from bookkeeper.client.adds.sender import AddSender
from bookkeeper.client.wire import connection
from bookkeeper.client.wire.add_channel import AddChannel, AddRoute
from bookkeeper.client.wire.send_queue import SendQueue
from bookkeeper.quorum.window import PendingWindow
from tests.simulator.runner import run_seed
from tests.simulator.world.network import SimulatedTransport

from . import test_slow_bookies as slow
from .scenario import play
from .test_push import tailed

CLIENT = {
    AddSender: "push on_add_responses _confirm resend close",
    PendingWindow: "push ack confirm _last_complete _complete _settle_if_answered fail revoke resend drain",
    AddChannel: "send lose",
    AddRoute: "deliver on_tick expire detach",
    SendQueue: "put cancel take",
    connection: "deliver_acks",
}

UNIT_TESTED = {
    "AddChannel.send: return",  # the client is closed
    "PendingWindow.fail: continue",  # a repeated or unknown refusal
    "AddSender.on_add_responses: return",  # a response on a closed channel
    "AddSender.on_add_responses: except Exception as error:",
    "AddSender.on_add_responses: self._supervisor.on_unexpected(error)",
}
"""Guards that only unit tests reach."""


def describe(code, line):
    return f"{code.co_qualname}: {linecache.getline(code.co_filename, line).strip()}"


def functions(path):
    return [(owner, name, getattr(owner, name)) for owner, names in path.items() for name in names.split()]


def targets(path):
    """The (code, line number) pairs that simulation must reach."""
    found = set()
    for _, _, function in functions(path):
        code = function.__code__
        lines = [line for _, _, line in code.co_lines() if line]
        found |= {(code, line) for line in lines if describe(code, line) not in UNIT_TESTED}
    return found


async def rare_faults(s):
    """A timeout of confirmed entries, a slow ensemble change with a lagging bookie, then duplicate acks in a burst."""
    writer = await s.create(await s.connect("w", addEntryTimeoutSec=10), 3, 3, 1)
    failing, lagging, healthy = (bookie.partition(":")[0] for bookie in s.stored(writer).last_ensemble[1])
    await s.append(writer)
    await s.until(lambda: not writer._window.open)
    s.mute("w", failing)
    await s.append(writer)
    await asyncio.sleep(8)
    s.mute(lagging, "w")
    await s.append(writer)
    await s.until(lambda: writer._keeper.delayed)

    s.cut("w", "store")
    (append,) = s.push(writer)
    await asyncio.sleep(0.5)
    assert not append.done()
    s.cut("w", "store", False)
    await s.wait(append)
    s.mute(lagging, "w", False)
    assert list(s.stored(writer).ensembles) == [0, 3]

    write = SimulatedTransport.write
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SimulatedTransport, "write", lambda t, data: write(t, data * (1 + (t.peer_machine == healthy))))
        await s.append(writer, 100)
    await s.append(writer)
    await s.recover(await s.connect("r"), writer.id)


async def slow_bookie(s):
    """A slow bookie becomes optional, recovers, and is waited for again."""
    load = await slow.skipping(s)
    slow.narrow(s, load.members[0], math.inf)
    await s.until(lambda: not load.writer._keeper.optional)


async def slow_bookie_is_needed(s):
    """An optional bookie is sent the entries that failed on it once another fails, and is optional until the end."""
    load = await slow.skipping(s)
    optional, other, _ = load.members
    s.cut("w", other)
    await asyncio.sleep(4)
    s.cluster.machine(optional).kill()
    assert await s.cluster.start_bookie(optional)
    assert await load.latencies(15)
    s.cut("w", other, False)
    await load.close()


async def lac_notices(s):
    tail = await tailed(s, explicitLacInterval=0)
    await tail.follows()
    await tail.finish()


def random_run(seed):
    report = run_seed(seed)
    assert report.violation is None, f"{report.violation}\nreplay: make simulate SEED={seed}"


def scripted_run():
    play(rare_faults, bookies=4)
    slow.play(slow_bookie)
    slow.play(slow_bookie_is_needed)
    play(lac_notices)


def reached_by(run, *arguments):
    """The targets that a run reaches. Tracing is on only inside the path."""
    reached = set()

    def traced(function):
        def trace(frame, _event, _argument):
            if frame.f_code is not function.__code__:
                return None
            reached.add((frame.f_code, frame.f_lineno))
            return trace

        def call(*arguments, **keywords):
            reached.add((function.__code__, function.__code__.co_firstlineno))
            before = sys.gettrace()
            sys.settrace(trace)
            try:
                return function(*arguments, **keywords)
            finally:
                sys.settrace(before)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for owner, name, function in functions(CLIENT):
            patch.setattr(owner, name, traced(function))
        run(*arguments)
    return reached


def main(seeds):
    scripted = reached_by(scripted_run)
    counts = Counter(line for seed in range(seeds) for line in reached_by(random_run, seed))
    rows = sorted((counts[line], line in scripted, describe(*line), line[1]) for line in targets(CLIENT))
    print("seeds script line")
    for count, in_script, text, number in rows:
        print(f"{count:5} {'yes' if in_script else 'no':6} {number:4} {text}")
    return int(rows[0][:2] == (0, False))


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]) if sys.argv[1:] else 60))
