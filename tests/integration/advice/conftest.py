from contextlib import AsyncExitStack

import pytest

from bookkeeper.bookie import bookie
from bookkeeper.bookie.repair import refill

from .operator import Operator


@pytest.fixture
async def op(tmp_path, monkeypatch, request):
    monkeypatch.setattr(bookie, "HEALTH_SECONDS", 0.1)
    monkeypatch.setattr(refill, "ROUND_SECONDS", 0.2)
    monkeypatch.setattr(refill, "MAX_ROUND_SECONDS", 1.0)
    async with AsyncExitStack() as stack:
        operator = Operator(tmp_path, stack)
        await operator.run("metadata init")
        yield operator
    assert operator.followed >= getattr(request.function, "findings", set())
