"""Which loads make a bookie pause a socket to gather adds."""

import pytest

from bookkeeper.bookie.server.gathering import MAX_SECONDS, PERIOD_SECONDS, Gathering


def pauses(gathering, *, rate=40_000, backlog=1000, adds=20, size=100, others=0, start=100):
    """The distinct pauses in the last of three seconds of a steady load."""
    times = [start + sent / rate for sent in range(0, 3 * rate, adds)]
    found = [gathering.pause_after(adds * size, adds + others, adds, backlog, now) for now in times]
    return set(found[-len(found) // 3 :])


def test_small_reads_of_a_busy_connection_are_gathered():
    assert pauses(Gathering()) == {MAX_SECONDS}


@pytest.mark.parametrize(
    "load",
    [
        {"adds": 1, "backlog": 1, "rate": 5000},
        {"rate": 2000},
        {"backlog": 100},
        {"backlog": 500, "rate": 200_000},  # its window would run out during the pause
        {"adds": 1000},
        {"size": 16_384},
        {"others": 1},
    ],
)
def test_other_loads_are_not_delayed_even_after_a_busy_time(load):
    gathering = Gathering()
    pauses(gathering)
    assert pauses(gathering, start=103, **load) == {0}


def test_the_first_add_after_a_quiet_time_is_not_followed_by_a_pause():
    gathering = Gathering()
    pauses(gathering)
    assert gathering.pause_after(100, 1, 1, 1, 103 + 10 * PERIOD_SECONDS) == 0
