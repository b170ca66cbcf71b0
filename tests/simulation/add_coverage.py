"""Reports how many simulation seeds reach each line of the client's add and acknowledgement path.

    python -m tests.simulation.add_coverage [SEEDS]

Needs the uncompiled build. Exits with 1 if a line is never reached.
"""

import linecache
import sys
from collections import Counter

import pytest

from bookkeeper.client.adds.sender import AddSender
from bookkeeper.client.wire import connection
from bookkeeper.client.wire.add_channel import AddChannel, AddRoute
from bookkeeper.client.wire.send_queue import SendQueue
from bookkeeper.quorum.window import PendingWindow
from bookkeeper.simulation.run import run_seed

PATH = {
    AddSender: "push on_add_responses _confirm resend close",
    PendingWindow: "push ack confirm _last_complete _complete _settle_if_answered fail revoke resend drain",
    AddChannel: "send lose",
    AddRoute: "deliver on_tick expire detach",
    SendQueue: "put cancel take",
    connection: "deliver_acks",
}
FUNCTIONS = [(owner, name, getattr(owner, name)) for owner, names in PATH.items() for name in names.split()]

UNIT_TESTED = {
    "AddSender.on_add_responses: except Exception as error:",
    "AddSender.on_add_responses: self._supervisor.on_unexpected(error)",
}
"""Guards that a correct run does not reach."""


def describe(code, line):
    return f"{code.co_qualname}: {linecache.getline(code.co_filename, line).strip()}"


def all_lines():
    """The (code, line number) pairs that simulation must reach."""
    codes = [function.__code__ for _, _, function in FUNCTIONS]
    lines = {(code, line) for code in codes for _, _, line in code.co_lines() if line and line > code.co_firstlineno}
    return {line for line in lines if describe(*line) not in UNIT_TESTED}


def reached_by(seed):
    """The lines that one seed executes. Tracing is on only inside the path."""
    reached = set()

    def traced(function):
        def trace(frame, _event, _argument):
            if frame.f_code is not function.__code__:
                return None
            reached.add((frame.f_code, frame.f_lineno))
            return trace

        def call(*arguments):
            before = sys.gettrace()
            sys.settrace(trace)
            try:
                return function(*arguments)
            finally:
                sys.settrace(before)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for owner, name, function in FUNCTIONS:
            patch.setattr(owner, name, traced(function))
        report = run_seed(seed)
    assert report.violation is None, f"{report.violation}\nreplay: make simulate SEED={seed}"
    return reached


def main(seeds):
    counts = Counter(line for seed in range(seeds) for line in reached_by(seed))
    rows = sorted((counts[line], describe(*line), line[1]) for line in all_lines())
    for count, text, number in rows:
        print(f"{count:4} of {seeds} seeds  line {number:3}  {text}")
    return int(rows[0][0] == 0)


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]) if sys.argv[1:] else 60))
