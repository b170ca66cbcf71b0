"""Random seeds reach each kind of read, the bookie's add path and its scheduling between competing clients.

The tests observe results, messages and traces, or look functions up by file, so they name no private code.
"""

import pytest

from tests.simulator.runner import run_seed
from tests.simulator.workloads.options import Options

from .path_coverage import PACKAGE, READ_PATHS, functions_in, traced_run

SEEDS = 100
"""Each search stops as soon as it has reached everything."""

BOOKIE_ADD_PATH = {"adds.py": 2, "journal/journal.py": 6, "journal/writer.py": 0, "write_cache.py": 1}
"""For each file of the bookie's add path, how many of its functions default seeds may leave unreached. Those of
`adds.py` need a malformed add (`handle_call`) or `journalWriteData=false` (`_ignore`), and so other options."""


def is_contended(seed, **options):
    """Whether the bookies held back a heavy client: only then does `peerLoopSharePercent` affect the trace."""
    reports = [run_seed(seed, Options(settings=each, **options)) for each in ({}, {"peerLoopSharePercent": 100})]
    assert [report.violation for report in reports] == [None, None], f"seed {seed}"
    return reports[0].trace_hash != reports[1].trace_hash


def test_seeds_reach_every_kind_of_read():
    missing = set(READ_PATHS)
    for seed in range(SEEDS):
        if missing:
            missing -= set(run_seed(seed).seen)
    assert not missing


def test_seeds_reach_contended_scheduling():
    assert any(is_contended(seed, seconds=3.0, fault_count=0, quorums=(2, 2, 2)) for seed in range(SEEDS))


@pytest.mark.long
def test_many_seeds_reach_single_reads_and_contended_scheduling():
    assert sum("read: single" in run_seed(seed).seen for seed in range(40)) > 20
    assert sum(map(is_contended, range(40))) > 13  # about half do, and any change of a schedule redraws which


@pytest.mark.long
def test_seeds_reach_the_add_path_of_the_bookie():
    missing = {}
    for name, allowed in BOOKIE_ADD_PATH.items():
        (path,) = (PACKAGE / "bookie").rglob(name)
        missing[path] = functions_in(path), allowed
    for seed in range(SEEDS):
        _, called = traced_run(seed)
        for path, (names, allowed) in list(missing.items()):
            names -= {name for file, name in called if file == path}
            if len(names) <= allowed:
                del missing[path]
        if not missing:
            break
    assert not missing
