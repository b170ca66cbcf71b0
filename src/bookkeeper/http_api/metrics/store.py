"""Tracks whether this process can reach the metadata store."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Protocol

from ...errors import BookKeeperError
from ...runtime import Runtime, guarded

log = logging.getLogger(__name__)

INTERVAL_SECONDS = 3.0
TIMEOUT_SECONDS = 5.0


class Store(Protocol):
    """Anything that can check whether the metadata store responds: a driver, or `Admin.cluster`."""

    async def is_available(self) -> bool: ...


class StoreMonitor:
    """Checks a driver periodically. Session events are not enough: only a reachable server can report an expiry."""

    def __init__(self, runtime: Runtime, driver: Callable[[], Store | None]) -> None:
        """`driver` returns None while the process has no open driver."""
        self._runtime = runtime
        self._driver = driver
        self._failed_at: float | None = None
        self.outages = 0

    @property
    def connected(self) -> bool:
        return self._failed_at is None and self._driver() is not None

    @property
    def outage_seconds(self) -> float:
        """The duration of the current outage, or 0."""
        return 0.0 if self._failed_at is None else self._runtime.now() - self._failed_at

    async def run(self) -> None:
        while True:
            await asyncio.sleep(INTERVAL_SECONDS)
            with guarded("metadata store check"):
                if (driver := self._driver()) is not None:
                    await self._check(driver)

    async def _check(self, driver: Store) -> None:
        started = self._runtime.now()
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                available = await driver.is_available()
        except (TimeoutError, BookKeeperError):
            available = False
        if available and self._failed_at is not None:
            log.info("the metadata store is reachable again after %.0f s", self.outage_seconds)
            self._failed_at = None
        elif not available and self._failed_at is None:
            log.warning("the metadata store is unreachable")
            self._failed_at = started
            self.outages += 1
