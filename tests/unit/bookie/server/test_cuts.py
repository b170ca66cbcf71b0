"""A bookie's holds and reports (spec sites §2)."""

import struct
from types import SimpleNamespace

import pytest

from bookkeeper.bookie.server.cuts import Cuts
from bookkeeper.protocol.batches import AddBatch
from bookkeeper.protocol.cut_ends import MAX_LEDGERS, decode_ends
from bookkeeper.protocol.messages import V3
from bookkeeper.runtime.real import RealRuntime
from tests.support.waiting import until


class Bookie:
    def __init__(self):
        self.cuts = Cuts(RealRuntime())
        self.acknowledged = []
        self._serial = self.cuts.release(0).serial

    def accept(self, *adds):
        """Return the function to call once these adds are durable."""
        batch = AddBatch(V3)
        for ledger_id, entry_id in adds:
            assert batch.append(ledger_id, entry_id, b"key", struct.pack(">qqqq", ledger_id, entry_id, -1, 0), 0)
        return self.cuts.note(batch, lambda: self.acknowledged.extend(adds))

    def release(self, number):
        response = self.cuts.release(number)
        has_gap, self._serial = response.serial != self._serial + 1, response.serial
        return SimpleNamespace(ends=decode_ends(response.ends), was_held=bool(response.was_held), has_gap=has_gap)


async def test_a_hold_reports_the_earlier_adds_and_withholds_only_the_later_ones():
    bookie = Bookie()
    earlier = bookie.accept((1, 4), (1, 3), (2, 0))
    bookie.cuts.hold(7, 0.5)
    later, still_syncing = bookie.accept((1, 5)), bookie.accept((3, 0))
    earlier()
    later()
    assert bookie.acknowledged == [(1, 4), (1, 3), (2, 0)]
    assert vars(bookie.release(7)) == {"ends": {1: 4, 2: 0}, "was_held": True, "has_gap": False}
    assert bookie.acknowledged[3:] == [(1, 5)]
    still_syncing()
    assert bookie.acknowledged[4:] == [(3, 0)]
    assert bookie.release(0).ends == {1: 5, 3: 0}


@pytest.mark.parametrize("ending", ["its time", "another hold"])
async def test_a_hold_that_ends_without_its_release_counts_for_nothing_and_loses_no_end(ending):
    bookie = Bookie()
    bookie.accept((1, 0))()
    bookie.cuts.hold(7, 0.001 if ending == "its time" else 0.5)
    bookie.accept((2, 0))()
    if ending == "another hold":
        bookie.cuts.hold(8, 0.5)
    await until(lambda: (2, 0) in bookie.acknowledged, "the hold ends")
    assert vars(bookie.release(7)) == {"ends": {1: 0, 2: 0}, "was_held": False, "has_gap": False}


async def test_ends_that_nobody_collects_are_dropped_and_the_next_report_shows_a_gap():
    bookie = Bookie()
    bookie.accept(*((ledger_id, 0) for ledger_id in range(MAX_LEDGERS + 1)))
    bookie.cuts.hold(7, 0.5)
    assert vars(bookie.release(7)) == {"ends": {}, "was_held": False, "has_gap": True}
