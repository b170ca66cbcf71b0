"""Writes and expires *receipts*: small ledgers from which a restore repeats a change of metadata (spec streams §5.7).

    <namespace>/.receipts/<period>/<ledger id>    the creator's random id, stored before the ledger is created

A receipt's first entry is a *label*, which describes a publish, an offload or another change. It is stored before the
metadata transaction, and a second entry after it. So an acknowledged change has both entries, and a change that may
have happened has at least the first.

A *period* is a span of ten minutes, whose receipts expire together: after a day, unless the newest rotating backup is
older. A receipt can be *pinned* by two further lines in its record, a path and a text. It then stays as long as the
record at that path contains the text. That keeps the receipt of a sink's latest publish. Period 0 has no receipts, but
the ledgers of deleted streams (`released_ledgers`).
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
    RecordExists,
    ServiceUnavailable,
)
from ...metadata.cluster_state.backup_status import read_backup_summary
from ...metadata.transactions import TreeTransaction, transact
from ...metadata.tree import RecordTree
from ...runtime.concurrency import gather_bounded
from ...runtime.tasks import overlapped
from ..formats.label import COMMITTED, Label, LedgerLabel
from ..ledgers import StreamLedgers, marked_with
from . import layout
from .records import child_names, create_if_missing, create_new, delete_if_empty, delete_if_present
from .released_ledgers import RELEASED_PERIOD

log = logging.getLogger(__name__)

RECEIPT_KEY = "bookkeeper.stream.receipt"
"""The key in a ledger's custom metadata that tells a receipt from a segment."""

PERIOD_MS = 600_000
KEPT_PERIODS = 144
"""One day."""
MAX_KEPT_PERIODS = 7 * KEPT_PERIODS
"""The limit while backups fail, which must not fill the store."""
BACKUP_MARGIN_PERIODS = 3
"""Kept before the newest backup, because taking it needs time and clocks differ."""
CLOCK_MARGIN_PERIODS = 6

DELETED_AT_ONCE = 32
EXPIRY_SECONDS = 2.0
"""How long the first receipt of a period may spend on deleting expired ones."""


def certain_ms() -> int:
    """Return the age of a backup up to which no later receipt has expired, with an hour's allowance for clocks."""
    return (KEPT_PERIODS - CLOCK_MARGIN_PERIODS) * PERIOD_MS


class Receipt:
    """A receipt that is being written. Its `name` is its path below the directory of receipts."""

    def __init__(self, ledgers: StreamLedgers, ledger: LedgerWriter, name: str) -> None:
        self.name = name
        self._ledgers = ledgers
        self._ledger = ledger

    async def add(self, label: Label) -> None:
        """Append a label, with the receipt's own ledger metadata in front of the ledgers that it describes."""
        own_ledger = LedgerLabel.of(self._ledger.metadata)
        complete_label = replace(label, ledgers=[own_ledger, *label.ledgers])
        await self._ledger.append(complete_label.as_entry())

    async def confirm(self) -> None:
        """Append the entry which says that the change was committed."""
        await self._ledger.append(COMMITTED)

    async def close(self) -> None:
        await self._ledgers.close(self._ledger)


class Receipts:
    """The receipts of one namespace."""

    def __init__(self, client: BookKeeper, tree: RecordTree, namespace: str, ledgers: StreamLedgers) -> None:
        self._client = client
        self._tree = tree
        self._directory = layout.RECEIPTS.below(namespace)
        self._ledgers = ledgers.prioritised(True)  # an offload must be able to free full disks

    def _period_path(self, period: int) -> str:
        return f"{self._directory}/{period}"

    def _record_path(self, period: int, ledger_id: int) -> str:
        return f"{self._period_path(period)}/{ledger_id}"

    # --- writing ---

    @asynccontextmanager
    async def around(self, label: Label, pin: Sequence[str] = ()) -> AsyncIterator[None]:
        """Store a receipt for the transaction that the block commits.

        The receipt's first entry, the label, is stored before the block runs. Its second entry says that the change was
        committed, and is stored only if the block succeeds. The ledgers that the label lists decide its quorums.

        `pin` is empty, or has two items: a record's path and a text. The receipt then does not expire while that record
        contains the text.

        A `BKError`, even from the block, is raised as `ServiceUnavailable` if repeating the call may help.
        """
        try:
            receipt = await self.open(published=label.ledgers, pin=pin)
            try:
                await receipt.add(label)
                yield
                await receipt.confirm()
            finally:
                await receipt.close()
        except (ClientClosedError, AccessError):  # repeating the call would not help
            raise
        except BKError as error:
            raise ServiceUnavailable(f"cannot store the receipt of a commit: {error}; repeat the call") from error

    async def store(self, label: Label, pin: Sequence[str] = ()) -> None:
        """Store a receipt for a transaction that has succeeded."""
        async with self.around(label, pin):
            pass

    async def open(
        self, published: Sequence[LedgerLabel] = (), pin: Sequence[str] = (), reserved: int | None = None
    ) -> Receipt:
        """Create an empty receipt, which the caller must close. Raises `BKError` and `MetadataError`.

        - `published`: the ledgers that the receipt describes. It gets as many replicas as the safest of them.
        - `pin`: as for `around`.
        - `reserved`: an unused ledger id, which saves the request for one.
        """
        period = await self._current_period()
        creator_id = self._ledgers.mark
        record_data = "\n".join([creator_id, *pin]).encode()  # `_delete_unless_pinned` reads these lines
        receipt = None
        if reserved is not None:
            receipt = await self._open_with_id(period, reserved, record_data, published)
        while receipt is None:  # an application may have chosen the id for a ledger of its own, so try the next
            receipt = await self._open_with_id(period, await self._ledgers.reserve_id(), record_data, published)
        return receipt

    async def _open_with_id(
        self, period: int, ledger_id: int, record_data: bytes, published: Sequence[LedgerLabel]
    ) -> Receipt | None:
        """Create a receipt's record, and then its ledger. Return None if the ledger's id is taken.

        The record comes first, so that a crash cannot leak the ledger. The arguments are as in `open`.
        """
        registering = self._register(period, ledger_id, record_data)
        choosing_quorums = self._quorums(published)
        try:
            # `overlapped` runs both at once, and returns the second's result.
            write_quorum, ack_quorum = await overlapped(registering, choosing_quorums)
        except RecordExists:  # another receipt has this id
            return None

        ledger_factory = self._ledgers.for_receipts(RECEIPT_KEY, write_quorum, ack_quorum)
        try:
            # The ledger gets these quorums, and its custom metadata gets `RECEIPT_KEY` and the creator's id.
            ledger = await ledger_factory.create_marked(ledger_id)
        except LedgerExistError:
            # Another client's ledger has this id. The new record can stay until it expires. Expiry will keep that
            # ledger, because its creator's id differs from the one in the record.
            return None
        return Receipt(self._ledgers, ledger, f"{period}/{ledger_id}")

    async def _register(self, period: int, ledger_id: int, data: bytes) -> None:
        """Create a receipt's record. The first of a period also expires old receipts, in case no maintenance runs."""
        # `create_new` returns whether it had to create the record's parent too, which is the period's directory.
        is_first_of_period = await create_new(self._tree, self._record_path(period, ledger_id), data)
        if is_first_of_period:
            # The caller's change waits for the expiry, so its work is limited. Expiring two old periods for each new
            # period still shrinks a backlog.
            with suppress(TimeoutError):
                async with asyncio.timeout(EXPIRY_SECONDS):
                    await self.expire(max_periods=2)

    async def _current_period(self) -> int:
        """Return the number of the period that includes the present time.

        A wrong local clock would make a receipt expire early or late. So its time is clamped between the earliest and
        the latest time that it can be according to the bookies' clocks.
        """
        bounds = await self._ledgers.clock.bounds()
        now_ms = max(self._ledgers.wall_ms(), bounds.earliest)
        now_ms = min(now_ms, bounds.latest)
        return now_ms // PERIOD_MS

    async def _quorums(self, published: Sequence[LedgerLabel]) -> tuple[int, int]:
        """Return a new receipt's write quorum and ack quorum.

        A receipt must be as durable as the ledgers that it describes, so it gets the quorums of the safest of those.
        If `published` is empty, it gets the configured quorums, lowered to the cluster's size if that is smaller.
        """
        if published:
            safest = max(published, key=lambda ledger: (ledger.ack_quorum, ledger.write_quorum))
            return safest.write_quorum, safest.ack_quorum
        context = self._client.context
        wanted = self._ledgers.replication
        bookies = set(context.placement.writable)
        if len(bookies) < wanted.write_quorum:
            # The cluster's size also counts bookies that are down or read-only, but listing those takes a request.
            known_bookies = await context.driver.discovery.list_all()
            bookies.update(known_bookies.value)
        cluster_size = max(len(bookies), 1)
        return min(wanted.write_quorum, cluster_size), min(wanted.ack_quorum, cluster_size)

    async def enlist(self, ledger_id: int, creator_id: bytes, *, expired: bool) -> None:
        """Create a receipt's record for an existing ledger, so that `expire` deletes it later. A restore calls this.

        - `expired=False` is for a receipt that the restore has found. It joins the current period, and so is kept for
          another day.
        - `expired=True` is for a ledger that the restore would delete, but must keep while garbage collection is
          suspended. It joins period 0, so the first expiry after garbage collection resumes deletes it.
        """
        period = RELEASED_PERIOD if expired else await self._current_period()
        await create_if_missing(self._tree, self._record_path(period, ledger_id), creator_id)

    # --- deleting ---

    async def discard(self, name: str) -> None:
        """Delete a receipt before it expires, unless it is pinned. `name` is its `Receipt.name`."""
        period, _, ledger_id = name.partition("/")
        # A pinned receipt moves to `current_period`. Passing the receipt's own period leaves it where it is.
        await self._delete_unless_pinned(int(period), int(ledger_id), current_period=int(period))

    async def expire(self, max_periods: int | None = None) -> None:
        """Delete the receipts that a restore no longer needs. Only logs a failure.

        The ledgers of deleted streams are listed as period 0, which is always old enough, so they are deleted too.
        `max_periods` limits the work to that many of the oldest periods. None means all that have expired.
        """
        try:
            periods = await self._numbers(self._directory)
            if not periods:
                return
            clock_bounds = await self._ledgers.clock.bounds()
            now_ms = clock_bounds.earliest  # so that a fast clock expires nothing early
            expired_periods = await self._expired_among(periods, now_ms)
            for period in expired_periods[:max_periods]:
                await self._expire_period(period, current_period=now_ms // PERIOD_MS)
        except BookKeeperError as error:
            log.warning("could not delete the expired receipts in %s, will retry: %s", self._directory, error)

    async def delete_released(self) -> None:
        """Delete the ledgers that interrupted deletions of streams have left. Only logs a failure."""
        with suppress(BookKeeperError):
            if await child_names(self._tree, self._period_path(RELEASED_PERIOD)):
                await self.expire(max_periods=1)  # the oldest period is that of the released ledgers

    async def _expired_among(self, periods: Sequence[int], now_ms: int) -> list[int]:
        """Select the periods that are older than a day, and whose receipts no restore needs any more.

        Restoring the newest rotating backup would need the receipts since then, so those stay for up to a week.
        """
        current_period = now_ms // PERIOD_MS
        older_than_a_day = [period for period in periods if period < current_period - KEPT_PERIODS]
        if not older_than_a_day:
            return []
        # A restore suspends garbage collection until the operator resumes it, and may need any receipt until then.
        if await self._client.context.driver.gc_suspended():
            return []
        oldest_needed = current_period - await self._periods_kept_for_backup(now_ms)
        return [period for period in older_than_a_day if period < oldest_needed]

    async def _periods_kept_for_backup(self, now_ms: int) -> int:
        """Return the number of past periods whose receipts a restore of the newest rotating backup would need.

        The result is limited to one week.
        """
        backups = await read_backup_summary(self._client.context.driver.unwrapped, now_ms)
        if backups.age_seconds is None:  # there is no rotating backup
            return 0
        periods_since_backup = int(backups.age_seconds * 1000) // PERIOD_MS
        return min(periods_since_backup + BACKUP_MARGIN_PERIODS, MAX_KEPT_PERIODS)

    async def _expire_period(self, period: int, current_period: int) -> None:
        """Delete a period's receipts and its directory. Pinned receipts move to `current_period`."""
        ledger_ids = await self._numbers(self._period_path(period))
        delete = partial(self._delete_unless_pinned, period, current_period=current_period)
        await gather_bounded(delete, ledger_ids, DELETED_AT_ONCE)
        await delete_if_empty(self._tree, self._period_path(period))

    async def _numbers(self, directory: str) -> list[int]:
        """List the children whose names are numbers, in ascending order. They are periods or ledger ids."""
        names = await child_names(self._tree, directory)
        return sorted(int(name) for name in names if name.isdecimal())

    async def _delete_unless_pinned(self, period: int, ledger_id: int, *, current_period: int) -> None:
        """Delete a receipt's ledger and then its record, unless the receipt is pinned.

        A pinned receipt's record moves to `current_period` instead. Its old period can then be deleted, and its pin is
        checked again when the new one expires.
        """
        path = self._record_path(period, ledger_id)
        node = await self._tree.get(path)
        if node is None:
            return
        creator_id, *pin = node.data.split(b"\n")
        if await self._is_pinned(pin):
            new_path = self._record_path(current_period, ledger_id)
            await transact(self._tree, partial(_move_record, path, new_path))
        else:
            # A ledger with another creator's id is kept: it only has the same ledger id.
            await self._ledgers.delete(ledger_id, marked_with(creator_id))
            await delete_if_present(self._tree, path)

    async def _is_pinned(self, pin: Sequence[bytes]) -> bool:
        """Return whether a receipt must stay, because the record that its pin names still contains the pin's text.

        `pin` has two items, that record's path and the text, or none if the receipt has no pin. For a publish they are
        the sink's record and the publish's unique name, which stays in that record until the sink's next publish.
        """
        if not pin:
            return False
        path = pin[0].decode()
        text = pin[-1]
        record = await self._tree.get(path, fresh=True)
        return record is not None and text in record.data


async def _move_record(old_path: str, new_path: str, tx: TreeTransaction) -> None:
    """Move a record, unless it is gone.

    The paths are equal when `Receipts.discard` meets a pinned receipt. The record then stays, because a transaction
    keeps only its last change of each path, which is the `put`.
    """
    node = await tx.get(old_path)
    if node is not None:
        tx.delete(old_path)
        tx.put(new_path, node.data)
