"""Makes scans of the ledger store take several pages although a run has few ledgers, and fails some of them halfway."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing

from bookkeeper.metadata.scan import PAGE_RECORDS, StoredLedger

from .world import World

SEVERAL_PAGES = "store: a scan had several pages"
INTERRUPTED = "store: a scan failed after some of its pages"

Pages = AsyncGenerator[list[StoredLedger], None]


class ScanFaults:
    """Wraps `LedgerStore.scan`. It changes nothing until its attributes are set."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.rng_for("scans")
        self.page_records = PAGE_RECORDS
        self.failure_chance = 0.0
        """Probability that a scan fails at one of its pages, as it does when the driver's retries are used up."""

    def wrap(self, scan: Callable[..., Pages], failure: Callable[[], Exception]) -> Callable[..., Pages]:
        """Return a replacement for `scan`, which raises the result of `failure` when it fails."""

        async def faulty(op_timeout: float | None = None, *, limit: int = PAGE_RECORDS) -> Pages:
            fails_after = self._rng.randint(1, 4) if self._rng.random() < self.failure_chance else None
            count = 0
            async with aclosing(scan(op_timeout, limit=min(limit, self.page_records))) as pages:
                async for page in pages:
                    if count == fails_after and self.failure_chance:
                        self._world.sometimes(INTERRUPTED)
                        raise failure()
                    if (count := count + 1) == 2:
                        self._world.sometimes(SEVERAL_PAGES)
                    yield page

        return faulty
