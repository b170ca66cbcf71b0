"""The record of deleted entry logs explains exactly the ids that it was given."""

from hypothesis import given
from hypothesis import strategies as st

from bookkeeper.bookie.storage.entry_log.removed import RemovedLogs, without
from bookkeeper.runtime.real import RealRuntime

RANGES = st.lists(st.builds(range, st.integers(0, 30), st.integers(0, 30)), max_size=6)


def flat(ranges):
    return [each for ids in ranges for each in ids]


@given(RANGES, RANGES)
def test_ranges_subtract_like_sets(ids, others):
    assert flat(without(ids, others)) == sorted(set(flat(ids)) - set(flat(others)))


def test_a_log_that_came_back_must_exist_again(tmp_path):
    def load(*present):
        return RemovedLogs(RealRuntime().files, str(tmp_path), present, 5)

    assert flat(load(1, 4).unexplained) == [0, 2, 3, 5]
    load(1, 4).add([range(1), range(2, 4)])
    assert flat(load(1, 4).unexplained) == [5]
    load(1, 2, 4).add([range(5, 6)])
    assert flat(load(1, 4).unexplained) == [2]
