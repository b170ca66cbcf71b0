"""A failure among concurrent calls is an ordinary error for their caller."""

import asyncio

import pytest

from bookkeeper.runtime.concurrency import concurrently
from bookkeeper.runtime.tasks import guarded


async def fail():
    await asyncio.sleep(0)
    raise KeyError


async def test_a_failed_call_does_not_end_a_guarded_loop():
    with guarded("a step"), pytest.raises(KeyError):
        await concurrently([fail(), asyncio.Event().wait()])
    assert asyncio.current_task().cancelling() == 0
