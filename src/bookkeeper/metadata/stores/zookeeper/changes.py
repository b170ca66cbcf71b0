"""Creates or overwrites the znodes of concurrent callers with one request and one retry loop (spec metadata §4.5).

A group is sent as one `multi`, so it is applied wholly or not at all, and a lost response is lost for every member.

A refused `multi` has changed nothing. Its error proves nothing about any member, because an earlier one that was rolled
back may have caused it. The group is therefore split into groups of one, each of which gets its own result. They
inherit whether an attempt had an unknown outcome. A missing directory does not split the group: it is created, and the
group is sent again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from ....errors import MetadataError, ServiceUnavailable
from ....runtime.concurrency import concurrently
from ....runtime.tasks import TaskScope
from ...api import Versioned
from ...ledger_metadata import LedgerMetadata
from ..batching import Batch, CancellingBatcher, fail, waiting
from .layout import ZooKeeperLayout
from .session.client import Denied, NoNode, Refused, ZooKeeper, driver_closed

MAX_PATH_BYTES = 32
"""An upper bound on the length of a ledger's path below the root."""


class Change(NamedTuple):
    """The new contents of a ledger's znode."""

    ledger_id: int
    metadata: LedgerMetadata
    data: bytes
    expected: int | None
    """The version to overwrite; None to create the znode."""


Resolve = Callable[[Change, str, Refused], Awaitable[Versioned[LedgerMetadata]]]
"""Takes a refused change, its path and the refusal. Returns the result of an earlier attempt, or raises."""


class LedgerChanges:
    """Groups either the creates or the overwrites of one driver. Only the latter need a fresh identity check."""

    def __init__(self, zk: ZooKeeper, layout: ZooKeeperLayout, tasks: TaskScope, resolve: Resolve) -> None:
        self._zk = zk
        self._layout = layout
        self._resolve = resolve
        self._overhead = len(zk.root.encode()) + MAX_PATH_BYTES + zk.operation_overhead
        self._groups: CancellingBatcher[Change] = CancellingBatcher(tasks, self._run, driver_closed, zk.batch_bytes)

    def submit(self, change: Change) -> asyncio.Future[Versioned[LedgerMetadata]]:
        """Add a change to the next group. Once its future is done, it is not sent any more."""
        return self._groups.submit(change, len(change.data) + self._overhead)

    async def _run(self, group: Batch[Change]) -> None:
        scheme, zk = (await self._layout.open()).scheme, self._zk
        requests: Batch[Any] = {}
        for future, change in waiting(group).items():
            try:
                path = f"{zk.root}/{scheme.path(change.ledger_id)}"
                requests[future] = zk.put_request(path, change.data, change.expected)
            except MetadataError as error:
                future.set_exception(error)
        await self._commit(group, requests, False)

    async def _commit(self, group: Batch[Change], requests: Batch[Any], unknown: bool) -> None:
        """Resolve the futures in `requests`. `unknown`: an earlier attempt may have been applied."""
        try:
            await self._send(group, requests, unknown)
        except MetadataError as error:
            fail(requests, error)

    async def _send(self, group: Batch[Change], requests: Batch[Any], unknown: bool) -> None:
        while waiting(requests):
            creates = group[next(iter(requests))].expected is None
            try:
                results = await self._zk.change_together(requests, destroys=not creates, unknown=unknown)
            except (Refused, Denied) as refusal:
                unknown = refusal.after_unknown
                if creates and isinstance(refusal, NoNode) and await self._create_directory(requests, refusal, unknown):
                    continue
                await self._refused(group, requests, refusal)
            else:
                for future, result in zip(requests, results, strict=True):
                    if not future.done():
                        future.set_result(Versioned(group[future].metadata, 0 if creates else result.version))
            return

    async def _create_directory(self, requests: Batch[Any], refusal: NoNode, unknown: bool) -> bool:
        """Create the directory that a member lacks. Returns False if that failed and other members may not need it."""
        try:
            await self._zk.create_parent([*requests.values()][refusal.step].path)
        except MetadataError as error:
            if len(requests) > 1:
                return False
            if isinstance(error, ServiceUnavailable):
                error.maybe_applied |= unknown
            raise
        return True

    async def _refused(self, group: Batch[Change], requests: Batch[Any], refusal: Refused | Denied) -> None:
        if len(requests) > 1:
            members = waiting(requests).items()
            await concurrently(self._commit(group, {future: each}, refusal.after_unknown) for future, each in members)
            return
        if isinstance(refusal, Denied):
            raise refusal
        for future, request in waiting(requests).items():
            result = await self._resolve(group[future], request.path, refusal)
            if not future.done():
                future.set_result(result)
