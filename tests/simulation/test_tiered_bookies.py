"""Bookies evict uploaded ledgers, and serve them from the bucket (spec tiering TI-2 to TI-5)."""

from .tiered import Tiered, content


def test_an_evicted_ledger_is_read_from_the_bucket():
    async def script(s):
        ledger_id = await s.evicted()
        assert await s.read_all(ledger_id) == [content(each) for each in range(100)]

    Tiered().play(script)
