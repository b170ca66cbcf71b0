"""The load generator and its warm-up."""

import asyncio
import os
import sys
from itertools import count, repeat

import pytest

from bench.append_driver import produce
from bench.compare.clients import Clients
from bench.compare.rows import MAIN_ROWS, choose, rows
from bench.load import Driver, warm_up


def test_warm_up_continues_while_the_rate_rises():
    rates = [10, 20, 40, 80, 100, 100, 101, 99, 100]
    source = iter(rates)
    assert warm_up(lambda _: next(source), 6) == {"steady": True, "rates": rates}


@pytest.mark.parametrize("source", [count(1), repeat(0)])
def test_warm_up_reports_a_rate_that_never_settles(source):
    assert not warm_up(lambda _: next(source), 6)["steady"]


@pytest.mark.parametrize("window", [1, 16])
async def test_producer_fills_the_window_and_waits_for_every_append(window):
    futures, in_flight = [], []

    class Writer:
        def append_nowait(self, payload):
            futures.append(asyncio.ensure_future(asyncio.sleep(0)))
            in_flight.append(sum(not future.done() for future in futures))
            return futures[-1]

    figures = await produce(repeat((Writer(), b"x"), 51), window, 0, float("inf"))
    assert (figures["total"], max(in_flight)) == (51, window)
    assert all(future.done() for future in futures)


def test_failed_driver_reports_its_error():
    driver = Driver([sys.executable, "-c", "raise SystemExit('no bookies')"], os.environ)
    with pytest.raises(RuntimeError, match="no bookies"):
        driver.run(1)
    driver.close()


def test_main_rows_exist():
    assert {row.name for row in choose(rows(Clients.__new__(Clients)), names=MAIN_ROWS)} == set(MAIN_ROWS)
