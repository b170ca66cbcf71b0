"""Checks during a campaign that `doctor` notices what the clients notice."""

import asyncio
import time

FAILING_SECONDS = 60
RECOVERY_SECONDS = 20
"""The cluster may have recovered just before `doctor` ran, so the clients get this long to follow."""


async def expect_diagnosis(failing_since, doctor):
    """Run until cancelled. Fail if `doctor()` returns the exit code 0 while a client has been failing for a minute."""
    while True:
        await asyncio.sleep(2)
        if time.monotonic() - (since := failing_since()) > FAILING_SECONDS:
            code, output = await doctor()
            if code == 0:
                await asyncio.sleep(RECOVERY_SECONDS)
                assert failing_since() != since, f"a client has failed for over a minute, and doctor says: {output}"
