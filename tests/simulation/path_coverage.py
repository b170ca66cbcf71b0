"""Reports which functions of the bookie and the client the random seeds reach.

    python -m tests.simulation.path_coverage [--seeds 30] [--hardening] [PATH ...]

For each module below the PATHs, which are relative to the package, it prints the number of seeds that entered the
module, and the functions that no seed called. Modules and functions are taken from the source tree, so the report needs
no maintenance when they are renamed.
"""

import argparse
import inspect
import sys
from collections import Counter
from pathlib import Path

import bookkeeper
from tests.simulator.runner import run_seed
from tests.simulator.workloads.options import Options

PACKAGE = Path(bookkeeper.__file__).parent

READ_PATHS = ("read: single", "read: range", "read: batch", "read: striped batch", "read: long poll", "read: recovery")
"""Events that a run counts when a read of that kind returns an entry."""


def functions_in(path):
    """The qualified names of the functions in a source file, without lambdas and comprehensions."""
    pending, names = [compile(path.read_text(), path, "exec")], set()
    while pending:
        code = pending.pop()
        pending += filter(inspect.iscode, code.co_consts)
        if code.co_flags & inspect.CO_OPTIMIZED and not code.co_name.startswith("<"):
            names.add(code.co_qualname)
    return names


def traced_run(seed, options=None):
    """Run a seed. Return its report and the (file, qualified name) of every function that it called."""
    called, previous = set(), sys.gettrace()
    sys.settrace(lambda frame, _event, _argument: called.add(frame.f_code))
    try:
        report = run_seed(seed, options)
    finally:
        sys.settrace(previous)
    assert report.violation is None, f"seed {seed}: {report.violation}"
    return report, {(Path(code.co_filename), code.co_qualname) for code in called}


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("paths", nargs="*", default=["bookie", "client"], help="packages or files")
    parser.add_argument("--seeds", type=int, default=30)
    parser.add_argument("--hardening", action="store_true")
    parser.add_argument("--functions", action="store_true", help="also print the seed count of each function")
    arguments = parser.parse_args()
    functions, modules, events = Counter(), Counter(), Counter()
    for seed in range(arguments.seeds):
        report, called = traced_run(seed, Options(hardening=arguments.hardening))
        functions.update(called)
        modules.update({path for path, _ in called})
        events.update(set(report.seen))
    print("seeds  read path")
    for event in READ_PATHS:
        print(f"{events[event]:5}  {event}")
    print("\nseeds  called  module: functions never called")
    for root in (PACKAGE / path for path in arguments.paths):
        for path in [root] if root.is_file() else sorted(root.rglob("*.py")):
            if names := sorted(functions_in(path)):
                missed = [name for name in names if not functions[path, name]]
                share = f"{len(names) - len(missed)}/{len(names)}"
                print(f"{modules[path]:5} {share:>7}  {path.relative_to(PACKAGE)}: {' '.join(missed) or '-'}")
                for name in names if arguments.functions else ():
                    print(f"{functions[path, name]:5}{'':14}{name}")


if __name__ == "__main__":
    main()
