"""Allocates ledger ids from ZooKeeper's sequence numbers (spec metadata §5.2).

The id is the number of a sequential ephemeral node, which is deleted at once. Numbers end at 2^31 - 2. Managers with
long ids then continue under `idgen-long/HOB-<n>` ("high order bits"), where the id is n * 2^32 plus the sequence
number. Once `idgen-long` exists, no client goes back. Concurrent allocations share one request.

A node whose creation had an unknown outcome is deleted with the session, and its number is never used.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence

from ....errors import LedgerIdOverflow, MetadataError, ServiceUnavailable
from ....runtime.tasks import TaskScope
from ...tree import Create, Delete, Operation, parent_of
from ..batching import Batch, CancellingBatcher, waiting
from ..id_blocks import BLOCK_BITS, unused_block
from .layout import ZooKeeperLayout
from .session.client import NoNode, Refused, ZooKeeper, driver_closed

log = logging.getLogger(__name__)

ID_LIMIT = 2**31 - 1
"""The exclusive upper bound of one counter's sequence numbers."""

KEPT_HOBS = 3
"""The number of newest `HOB-` nodes that are kept, for clients that still allocate from them."""

SHORT_MARGIN = 10_000
SHORT_REACH = 1_000_000
SKIP_AT_ONCE = 500
"""Managers without long ids can only skip ids by using them up: `SHORT_MARGIN` beyond the highest one known, counting
ledgers up to `SHORT_REACH` ahead of the counter, `SKIP_AT_ONCE` in a transaction."""

_HOB = re.compile(r"HOB-(\d{1,10})", re.ASCII)
_NUMBER = re.compile(r"-?\d+", re.ASCII)


def sequence_number(path: str, prefix: str) -> int:
    """Parse the sequence number that ZooKeeper appended to `prefix`. It is negative after an overflow."""
    text = path.rpartition(prefix)[2]
    if not _NUMBER.fullmatch(text):
        raise MetadataError(f"{path!r} does not end in a number")
    return int(text)


class ZooKeeperLedgerIds:
    """Allocates ledger ids from sequential znodes (implements `LedgerIdAllocator`)."""

    def __init__(self, zk: ZooKeeper, layout: ZooKeeperLayout, tasks: TaskScope) -> None:
        self._zk = zk
        self._root = zk.root
        self._long_root = zk.root + "/idgen-long"
        self._layout = layout
        self._tasks = tasks
        self._long: bool | None = None  # None: not known yet
        self._hobs: list[int] | None = None  # ascending; None: to be read
        self._changes = 0
        self._groups: CancellingBatcher[None] = CancellingBatcher(tasks, self._serve, driver_closed)

    def _forget(self) -> None:
        """Drop the cached location of the id counter, which another process or a restore may have changed."""
        self._long = self._hobs = None
        self._changes += 1

    async def peek(self) -> int:
        """Return the next ledger id without allocating it."""
        manager = await self._layout.open()
        await self._zk.sync(self._root)
        hobs = await self._list_hobs() if manager.long_ids else []
        counter = self._hob_path(hobs[-1]) if hobs else parent_of(f"{self._root}/{manager.id_prefix}")
        stat = await self._zk.exists(counter)
        # cversion counts creations and deletions, in 32 bits; sequence numbers count creations only.
        created = 0 if stat is None else ((stat.cversion + stat.numChildren) & 0xFFFFFFFF) // 2
        return (hobs[-1] if hobs else 0) << BLOCK_BITS | created

    async def skip(self, issued: int, held: Sequence[int], now_ms: int) -> None:
        """Advance the ledger id counter far beyond `issued` and the ids that bookies hold, after a restore."""
        manager = await self._layout.open()
        current = await self.peek()
        issued = max(issued, current)
        if manager.long_ids:
            await self._add_hob(unused_block(issued, held, now_ms))
            self._forget()
            return
        target = SHORT_MARGIN + max([issued, *(each for each in held if each < issued + SHORT_REACH)])
        if target >= ID_LIMIT:
            raise LedgerIdOverflow(f"ledger id {target} does not fit the {manager.type} layout; use zk+hierarchical")
        prefix = f"{self._root}/{manager.id_prefix}"
        await self._draw_from(prefix, 1)
        use_one: list[Operation] = [Create(f"{prefix}skip"), Delete(f"{prefix}skip")]
        for _ in range(current, target, SKIP_AT_ONCE):
            await self._zk.transact(use_one * SKIP_AT_ONCE)

    async def allocate(self) -> int:
        ledger_id: int = await self._groups.submit(None)
        return ledger_id

    async def _serve(self, group: Batch[None]) -> None:
        while calls := waiting(group):
            for future, ledger_id in zip(calls, await self._allocate(len(calls)), strict=False):
                if not future.done():
                    future.set_result(ledger_id)

    async def _allocate(self, count: int) -> list[int]:
        """Allocate at least one ledger id, and at most `count`."""
        manager = await self._layout.open()
        prefix = f"{self._root}/{manager.id_prefix}"
        if not manager.long_ids:
            return await self._draw_from(prefix, count)
        while self._long is None:
            changes = self._changes
            found = await self._zk.exists(self._long_root, self._forget) is not None
            self._long = found if changes == self._changes else None
        if not self._long:
            try:
                return await self._draw_from(prefix, count)
            except LedgerIdOverflow:
                await self._zk.ensure(self._long_root)
                self._long = True
        return await self._allocate_long(count)

    async def _allocate_long(self, count: int) -> list[int]:
        while True:
            if not self._hobs:
                changes = self._changes
                listed = await self._list_hobs()
                if changes != self._changes:
                    continue
                self._hobs = listed
            if not self._hobs:
                await self._add_hob(1)
                continue
            hobs = self._hobs
            high = hobs[-1]
            try:
                lows = await self._draw(f"{self._hob_path(high)}/ID-", count)
            except LedgerIdOverflow:
                await self._add_hob(high + 1)
                continue
            except NoNode:
                # A client that knows newer ones dropped it as old. A new one would count from 0 again.
                self._hobs = None
                continue
            if len(hobs) > KEPT_HOBS:
                self._hobs = None
                self._tasks.spawn(self._drop_hobs(hobs[:-KEPT_HOBS]), name="drop-old-hobs")
            return [high << 32 | low for low in lows]

    def _hob_path(self, high: int) -> str:
        return f"{self._long_root}/HOB-{high:010d}"

    async def _list_hobs(self) -> list[int]:
        try:
            names, _ = await self._zk.children(self._long_root, self._forget)
        except NoNode:
            return []
        return sorted(int(match[1]) for name in names if (match := _HOB.fullmatch(name)))

    async def _add_hob(self, high: int) -> None:
        await self._zk.ensure(self._hob_path(high))
        self._hobs = None

    async def _drop_hobs(self, old: list[int]) -> None:
        for high in old:
            try:
                await self._zk.delete(self._hob_path(high), 0)
            except (Refused, ServiceUnavailable) as error:
                log.debug("cannot remove an old id counter: %s", error)

    async def _draw_from(self, prefix: str, count: int) -> list[int]:
        """Allocate sequence numbers below `prefix`, and create its parent znode if that is missing."""
        while True:
            try:
                return await self._draw(prefix, count)
            except NoNode:
                await self._zk.ensure(prefix.rpartition("/")[0])

    async def _draw(self, prefix: str, count: int) -> list[int]:
        """Allocate up to `count` sequence numbers below `prefix`. Raises `LedgerIdOverflow` if none is left, or
        `NoNode` without a parent."""
        paths = await self._zk.create_sequence(prefix, count)
        self._tasks.spawn(self._drop_used(paths), name="drop-id-nodes")
        numbers = [sequence_number(path, prefix) for path in paths]
        usable = [number for number in numbers if 0 <= number < ID_LIMIT]
        if not usable:
            raise LedgerIdOverflow(f"the counter {prefix} has run out at {numbers[0]}")
        return usable

    async def _drop_used(self, paths: list[str]) -> None:
        try:
            await self._zk.transact([Delete(path) for path in paths], session=self._zk.session, own=paths[0])
        except MetadataError:
            for path in paths:
                await self._drop(path)

    async def _drop(self, path: str) -> None:
        try:
            await self._zk.delete(path, session=self._zk.session)
        except NoNode:
            pass
        except MetadataError as error:
            log.debug("an id node stays until the session ends: %s", error)
