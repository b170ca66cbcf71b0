from bench.mixed import stalls


def test_overlapping_slow_operations_are_one_stall():
    ends_and_durations = [(1, 0.5), (13, 3), (13, 2), (14, 1.5), (15, 1), (22, 2)]
    assert [*stalls(ends_and_durations)] == [(10, 3), (20, 2)]
    assert not [*stalls([(1, 1)])]
