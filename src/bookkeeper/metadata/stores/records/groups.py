"""Runs the changes of concurrent callers in one transaction, with one retry loop (spec metadata §12.1).

Each change concerns one record, and writes nothing if it raises. So a change that is refused fails alone, and the
others commit. A lost response is lost for all of them, and each then checks whether its record is its own. A change
whose caller has given up is left out of every later attempt.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, Generic, NamedTuple, TypeVar

from ....errors import MetadataError, ServiceUnavailable
from ....runtime.concurrency import concurrently
from ...api import Version, Versioned
from ..batching import Batch, CancellingBatcher, fail
from .store import Table, Transaction
from .store_client import StoreClient

T = TypeVar("T")

MAX_CHANGES = 120
"""The most changes in a group. Each is one of the 128 conditions that etcd allows."""

MAX_BYTES = 256 << 10


class Change(NamedTuple, Generic[T]):
    """A conditional write of one record."""

    key: str
    value: T
    apply: Callable[[Transaction, bool], Version]
    """Writes the record and returns its version. The flag says whether an earlier attempt may have been applied."""


def driver_closed() -> ServiceUnavailable:
    return ServiceUnavailable("the metadata driver is closed", maybe_applied=True)


class ChangeGroups(Generic[T]):
    """Groups the changes of one kind in one table. `name` names their transactions."""

    def __init__(self, link: StoreClient, name: str, table: Table) -> None:
        self._link = link
        self._name = name
        self._table = table
        self._groups: CancellingBatcher[Change[T]] = CancellingBatcher(
            link.tasks, self._run, driver_closed, MAX_BYTES, max_calls=MAX_CHANGES, abandoned=link.store.abandon_write
        )

    def submit(self, change: Change[T], size: int) -> asyncio.Future[Versioned[T]]:
        """Add a change of `size` bytes to the next group."""
        return self._groups.submit(change, size)

    async def _run(self, group: Batch[Change[T]]) -> None:
        """Commit a group. One transaction cannot give a record two versions, so its further changes get their own."""
        firsts = {change.key: future for future, change in reversed(group.items())}
        others = [{future: change} for future, change in group.items() if firsts[change.key] is not future]
        distinct = {future: change for future, change in group.items() if firsts[change.key] is future}
        await (concurrently(map(self._commit, [distinct, *others])) if others else self._commit(distinct))

    async def _commit(self, group: Batch[Change[T]]) -> None:
        try:
            outcomes = await self._link.change_resolving(self._name, partial(self._apply, group))
        except MetadataError as error:
            fail(group, error)
            return
        for future, outcome in outcomes.items():
            if future.done():
                continue
            if isinstance(outcome, MetadataError):
                future.set_exception(outcome)
            else:
                future.set_result(Versioned(group[future].value, outcome))

    def _apply(
        self, group: Batch[Change[T]], unknown: bool, tx: Transaction
    ) -> dict[asyncio.Future[Any], Version | MetadataError]:
        """Apply the changes that are still wanted. It may run on another thread, and so only reads the futures."""
        tx.prefetch(self._table, [change.key for change in group.values()])
        outcomes: dict[asyncio.Future[Any], Version | MetadataError] = {}
        for future, change in group.items():
            if future.done():
                continue
            try:
                outcomes[future] = change.apply(tx, unknown)
            except MetadataError as error:
                if isinstance(error, ServiceUnavailable):
                    error.maybe_applied |= unknown
                outcomes[future] = error
        return outcomes
