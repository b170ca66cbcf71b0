"""Work that outlives a cancelled caller."""

import asyncio

import pytest

from bookkeeper.runtime.shielding import shielded


async def test_an_error_after_a_cancellation_reaches_the_other_caller_and_is_not_logged(caplog):
    work = asyncio.get_running_loop().create_future()
    leaving, staying = asyncio.create_task(shielded(work)), asyncio.create_task(shielded(work))
    await asyncio.sleep(0)
    leaving.cancel()
    await asyncio.wait([leaving])
    assert leaving.cancelled()
    work.set_exception(OSError("disk full"))
    with pytest.raises(OSError, match="disk full"):
        await staying
    assert not caplog.records
