"""A mark is removed only when every member of the ledger has all its entries, whichever bookies the mark names."""

import asyncio

import pytest

from bookkeeper.autorecovery.bookie_cache import BookieCache
from bookkeeper.bookie.repair import unnoticed
from bookkeeper.bookie.storage import reader

from .healing import bad_copies, close, healers
from .scenario import play
from .test_repair_policy import DEFAULTS, Operator, ledger_with_gap


@pytest.mark.parametrize("repairer", ["worker", "worker of Java bookies", "command", "bookie"])
@pytest.mark.parametrize("closed", [True, False])
def test_a_gap_is_filled_although_the_mark_has_the_bookies_former_id(repairer, closed, monkeypatch):
    async def always(*_):
        return True

    async def scenario(s):
        op = await Operator.of(s)
        await op.do(op.marks.disable())
        writer, bookie = await ledger_with_gap(s, op)
        if closed:
            await close(s, writer)
        await asyncio.sleep(10)
        await op.do((await op.do(op.marks.acquire(writer.id, with_mark=True))).mark_replicated())
        await op.do(op.marks.mark(writer.id, ["former:3181"]))
        await op.do(op.marks.enable())
        if repairer == "command":
            await op.do(op.repair.settle(writer.id))
        elif repairer == "bookie":
            await asyncio.sleep(65)
        else:
            if "Java" in repairer:
                monkeypatch.setattr(BookieCache, "is_java", always)
            await healers(s, "h", **DEFAULTS)
            await op.until_unmarked()
        assert not (await op.do(op.bk.list_entries_of(writer.id, bookie))).missing(range(20))
        if closed:
            assert not await op.marked()
            assert not await bad_copies(s, op.bk, writer.id)

    play(scenario)


@pytest.mark.parametrize("autorecovery", [True, False])
def test_a_gap_within_a_fragment_is_found_without_a_mark(autorecovery, monkeypatch):
    async def scenario(s):
        op = await Operator.of(s)
        await op.do(op.marks.disable())
        writer, bookie = await ledger_with_gap(s, op)
        await close(s, writer)
        await asyncio.sleep(10)
        await op.do((await op.do(op.marks.acquire(writer.id, with_mark=True))).mark_replicated())
        missing = (await op.do(op.bk.list_entries_of(writer.id, bookie))).missing(range(20))
        assert 0 < missing[0] <= missing[-1] < 19
        await op.do(op.marks.enable())
        if autorecovery:
            await healers(s, "h", **DEFAULTS)
        await asyncio.sleep(300)
        assert (await bad_copies(s, op.bk, writer.id), await op.marked()) == ([], [])

    monkeypatch.setattr(unnoticed, "INTERVAL_SECONDS", 100.0)
    monkeypatch.setattr(reader, "SEARCH_STEP", 3)
    play(scenario)
