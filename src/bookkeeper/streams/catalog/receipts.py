"""Writes *receipts*: small ledgers that label a publish, offload or decision, for restores (spec streams §5.7).

    <namespace>/.receipts/<period>/<ledger id>    the creator's random id, stored before the ledger is created;
                                                  for a sink, further lines with its marker's path and run

The label is stored before the metadata transaction, and a second entry after it. So an acknowledged change has both,
and a change that may have happened has at least the first. Receipts expire after a day, like replaced ledgers,
unless the newest rotating backup is older. Those of a sink's latest publish stay, so that a restore finds its marker.
Period 0 lists the ledgers of deleted streams. They go with the next expiry, or after a restore once garbage collection
resumes.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial

from ...client.client import BookKeeper
from ...client.writer import LedgerWriter
from ...errors import (
    AccessError,
    BKError,
    BookKeeperError,
    ClientClosedError,
    LedgerExistError,
    NoSuchRecord,
    RecordExists,
    RecordRefused,
    ServiceUnavailable,
)
from ...metadata.cluster_state.backup_status import read_backup_summary
from ...metadata.tree import Create, Delete, RecordTree
from ...runtime.concurrency import gather_bounded
from ...runtime.tasks import overlapped
from ..formats.label import COMMITTED, Label, LedgerLabel
from ..ledgers import StreamLedgers, marked_with

log = logging.getLogger(__name__)

RECEIPTS = ".receipts"
RECEIPT_KEY = "bookkeeper.stream.receipt"
"""The key in a ledger's custom metadata that tells a receipt from a segment."""

PERIOD_MS = 600_000
KEPT_PERIODS = 144
MAX_KEPT_PERIODS = 7 * KEPT_PERIODS
"""The limit while backups fail, which must not fill the store."""
DELETED_AT_ONCE = 32
EXPIRY_SECONDS = 2.0
"""How long the first receipt of a period may spend on deleting expired ones."""


def certain_ms() -> int:
    """Return the age of a backup up to which no later receipt has expired, with an hour's allowance for clocks."""
    return (KEPT_PERIODS - 6) * PERIOD_MS


class Receipt:
    """A receipt that is being written. Its `name` is its path below the directory of receipts."""

    def __init__(self, ledgers: StreamLedgers, ledger: LedgerWriter, name: str) -> None:
        self.name = name
        self._ledgers = ledgers
        self._ledger = ledger

    async def add(self, label: Label) -> None:
        own = LedgerLabel.of(self._ledger.metadata)
        await self._ledger.append(replace(label, ledgers=[own, *label.ledgers]).as_entry())

    async def confirm(self) -> None:
        await self._ledger.append(COMMITTED)

    async def close(self) -> None:
        await self._ledgers.close(self._ledger)


class Receipts:
    """The receipts of one namespace."""

    def __init__(self, client: BookKeeper, tree: RecordTree, namespace: str, ledgers: StreamLedgers) -> None:
        self._client = client
        self._tree = tree
        self._directory = f"{namespace}/{RECEIPTS}"
        self._ledgers = ledgers.prioritised(True)  # an offload must be able to free full disks

    @asynccontextmanager
    async def around(self, label: Label, pin: Sequence[str] = ()) -> AsyncIterator[None]:
        """Store a receipt for the transaction that the block commits. Raises `ServiceUnavailable` if bookies fail.

        - `pin`: a record's path and a text. The receipt does not expire while the record contains that text.
        """
        try:
            receipt = await self.begin(label, pin)
            try:
                yield
                await receipt.confirm()
            finally:
                await receipt.close()
        except (ClientClosedError, AccessError):
            raise
        except BKError as error:
            raise ServiceUnavailable(f"cannot store the receipt of a commit: {error}; repeat the call") from error

    async def store(self, label: Label, pin: Sequence[str] = ()) -> None:
        """Store a receipt for a transaction that has succeeded."""
        async with self.around(label, pin):
            pass

    async def begin(self, label: Label, pin: Sequence[str] = ()) -> Receipt:
        """Store the first entry of a receipt, which the caller must close. Raises `BKError` and `MetadataError`."""
        receipt = await self.open(label.ledgers, pin)
        try:
            await receipt.add(label)
        except BaseException:
            await receipt.close()
            raise
        return receipt

    async def discard(self, name: str) -> None:
        """Delete a receipt without a pin before it expires."""
        period, _, ledger_id = f"{self._directory}/{name}".rpartition("/")
        await self._delete(period, period, int(ledger_id))

    def expired_path(self, ledger_id: int) -> str:
        """Return the path of the record that has a ledger deleted by the next expiry. Its data is the creator's id."""
        return f"{self._directory}/0/{ledger_id}"

    async def enlist(self, ledger_id: int, mark: bytes, *, expired: bool) -> None:
        """Have a ledger with this creator's id deleted like a new receipt, or like an expired one."""
        await self._tree.make(period := f"{self._directory}/{0 if expired else await self._period()}")
        with suppress(RecordExists):
            await self._tree.create(f"{period}/{ledger_id}", mark)

    async def _period(self) -> int:
        now = await self._ledgers.clock.bounds()
        return min(max(self._ledgers.wall_ms(), now.earliest), now.latest) // PERIOD_MS

    async def _quorums(self, published: Sequence[LedgerLabel]) -> tuple[int, int]:
        """Return the write and ack quorum of the safest published ledger, or else the policy's, within the cluster."""
        if published:
            safest = max(published, key=lambda each: (each.ack_quorum, each.write_quorum))
            return safest.write_quorum, safest.ack_quorum
        context, wanted = self._client.context, self._ledgers.replication
        if (bookies := len(context.placement.writable)) < wanted.write_quorum:
            bookies = len({*(await context.driver.discovery.list_all()).value, *context.placement.writable}) or 1
        return min(wanted.write_quorum, bookies), min(wanted.ack_quorum, bookies)

    async def open(
        self, published: Sequence[LedgerLabel] = (), pin: Sequence[str] = (), reserved: int | None = None
    ) -> Receipt:
        """Create an empty receipt, which the caller must close. Raises `BKError` and `MetadataError`.

        - `reserved`: an unused ledger id, which saves the request for one.
        """
        period, text = await self._period(), "\n".join([self._ledgers.mark, *pin])
        while True:  # ends at the first id that no client has chosen for itself
            ledger_id, reserved = await self._ledgers.reserve_id() if reserved is None else reserved, None
            with suppress(RecordExists, LedgerExistError):
                registering = self._register(f"{self._directory}/{period}", ledger_id, text)
                ledgers = self._ledgers.for_receipts(
                    RECEIPT_KEY, *await overlapped(registering, self._quorums(published))
                )
                return Receipt(self._ledgers, await ledgers.create_marked(ledger_id), f"{period}/{ledger_id}")

    async def _register(self, period: str, ledger_id: int, text: str) -> None:
        create = partial(self._tree.create, f"{period}/{ledger_id}", text.encode())
        try:
            await create()
        except NoSuchRecord:
            await self._tree.make(period)
            with suppress(TimeoutError):
                async with asyncio.timeout(EXPIRY_SECONDS):
                    await self.expire(2)  # so that they do not accumulate where no maintenance runs
            await create()

    async def expire(self, max_periods: int | None = None) -> None:
        """Delete the receipts that a restore no longer needs. Only logs a failure."""
        try:
            if not (periods := await self._numbers(self._directory)):
                return
            now_ms, driver = (await self._ledgers.clock.bounds()).earliest, self._client.context.driver
            oldest = now_ms // PERIOD_MS - KEPT_PERIODS
            if periods[0] >= oldest or await driver.gc_suspended():
                return
            if (age := (await read_backup_summary(driver.unwrapped, now_ms)).age_seconds) is not None:
                oldest = min(oldest, now_ms // PERIOD_MS - min(int(age * 1000) // PERIOD_MS + 3, MAX_KEPT_PERIODS))
            delete = partial(self._delete, f"{self._directory}/{now_ms // PERIOD_MS}")
            for path in [f"{self._directory}/{each}" for each in periods if each < oldest][:max_periods]:
                await gather_bounded(partial(delete, path), await self._numbers(path), DELETED_AT_ONCE)
                with suppress(RecordRefused):
                    await self._tree.delete(path)
        except BookKeeperError as error:
            log.warning("could not delete the expired receipts in %s, will retry: %s", self._directory, error)

    async def _numbers(self, path: str) -> list[int]:
        listing = await self._tree.children(path)
        return sorted(int(name) for name in (listing.names if listing else ()) if name.isdecimal())

    async def _delete(self, current: str, period: str, ledger_id: int) -> None:
        """Delete a receipt, or move a pinned one to the current period."""
        if (node := await self._tree.get(path := f"{period}/{ledger_id}")) is None:
            return
        mark, *pin = node.data.split(b"\n")
        if pin and (record := await self._tree.get(pin[0].decode(), fresh=True)) and pin[-1] in record.data:
            await self._tree.make(current)
            with suppress(RecordRefused):
                await self._tree.commit([Delete(path), Create(f"{current}/{ledger_id}", node.data)])
        else:
            await self._ledgers.delete(ledger_id, marked_with(mark))
            with suppress(NoSuchRecord):
                await self._tree.delete(path)
