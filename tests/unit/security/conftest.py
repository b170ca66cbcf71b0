import logging
from contextlib import AsyncExitStack

import pytest

from tests.support.bookie import running_bookie
from tests.support.certificates import Pki
from tests.support.kdc import kdc  # noqa: F401


@pytest.fixture
def pki(tmp_path):
    return Pki(tmp_path / "pki")


@pytest.fixture
async def start(tmp_path, caplog):
    """Starts a bookie. Afterwards, no log line may hold a password or report an unexpected error."""
    caplog.set_level(logging.DEBUG, "bookkeeper")
    defaults = {"listeningInterface": "lo", "handshakeTimeoutMs": 120_000}
    async with AsyncExitStack() as stack:
        yield lambda settings: stack.enter_async_context(running_bookie(tmp_path, **defaults | settings))
    records = caplog.get_records("call")
    assert not [each.getMessage() for each in records if each.levelno >= logging.ERROR or "s3cret" in each.getMessage()]
