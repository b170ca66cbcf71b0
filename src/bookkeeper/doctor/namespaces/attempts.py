"""Runs checks independently, and reports each that did not run."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable

from ...errors import BookKeeperError, text_of
from ...metadata.stores.records.store import RoleRefused
from ..findings import NEEDS_ROLE, UNCHECKED, Finding, Severity

TIMEOUT_SECONDS = 60.0


def unchecked(subject: str, error: BaseException) -> Finding:
    """Report that `subject` is unknown. What a profile's role may not see is no failure."""
    if isinstance(error, RoleRefused):
        return Finding("not-permitted", Severity.NOTE, f"could not check {subject}: {error}", NEEDS_ROLE)
    reason = text_of(error) if str(error) else "the check timed out"
    advice = "resolve the other findings and this error, and then check again"
    return Finding(UNCHECKED, Severity.WARNING, f"could not check {subject}: {reason}", advice)


async def attempt(
    subject: str, check: Awaitable[Iterable[Finding]], timeout: float | None = TIMEOUT_SECONDS
) -> list[Finding]:
    """Return the findings of a check, or one that says why it did not finish."""
    try:
        async with asyncio.timeout(timeout):
            return [*await check]
    except (BookKeeperError, TimeoutError) as error:
        return [unchecked(subject, error)]
