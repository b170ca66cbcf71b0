"""Defragments this machine's member, and clears etcd's space alarm once every voter has room (spec cluster §5)."""

from __future__ import annotations

import asyncio
import errno
import logging
from contextlib import aclosing, suppress
from typing import NoReturn

from ...errors import MetadataError
from ...metadata.stores.etcd import messages
from ...runtime import Runtime
from ..defaults import MIB
from .keeper import IDLE_SECONDS, Keeper
from .membership import may_pause
from .registry import Registry, View

log = logging.getLogger(__name__)

NO_SPACE, DEACTIVATE = 1, 2
DEFRAGMENT_SECONDS = 1800.0

ROOMY = 0.9
"""The share of the quota below which the cause of an alarm is gone."""


def is_fragmented(size: int, in_use: int, quota: int) -> bool:
    """Return whether defragmenting is worth its pause. etcd reuses free pages, but its quota counts them."""
    free = size - in_use
    return (free >= quota / 16 and (free >= in_use or size >= quota * 0.6)) or size >= quota * ROOMY > in_use * 1.02


class SpaceKeeper:
    """Works from the keeper's latest status, so it sends nothing while there is room."""

    def __init__(self, runtime: Runtime, keeper: Keeper, registry: Registry) -> None:
        """Take over a `registry` of its own, because a timeout of the keeper would end a long call on a shared one."""
        self._runtime = runtime
        self._keeper = keeper
        self._registry = registry
        self._quota = keeper.member.quota
        self._defragmented = False
        self._compacted = 0

    async def run(self) -> NoReturn:
        keeper = self._keeper
        while True:
            await asyncio.sleep(IDLE_SECONDS)
            view, status = keeper.view, keeper.status
            if view is None or status is None or all(each.host != keeper.host for each in view.voters):
                continue
            async with keeper.attempt("cannot free space in etcd"), aclosing(self._registry):
                if any("NOSPACE" in each for each in status.errors):
                    await self._relieve(view, status.header.revision)
                elif is_fragmented(status.size, status.in_use, self._quota):
                    async with keeper.turn() as fresh:
                        if fresh and may_pause(keeper.host, fresh.members, await self._registry.current(fresh)):
                            await self._defragment(fresh)

    async def _relieve(self, view: View, revision: int) -> None:
        """Drop all history, and defragment. A full etcd grants no turn, and has no writes that a pause could delay."""
        own = self._registry.at(self._keeper.host)
        if revision > self._compacted:
            with suppress(MetadataError):  # another node was first
                await own.call(messages.COMPACT, {"revision": revision, "physical": True}, timeout=DEFRAGMENT_SECONDS)
            self._compacted = revision
            self._defragmented = False
        statuses = await self._registry.current(view)
        full = [
            each.id for each in view.voters if each.id in statuses and statuses[each.id].size >= self._quota * ROOMY
        ]
        if not full and self._keeper.member.id in statuses:
            for alarm in (await own.call(messages.ALARM, {})).alarms:
                if alarm.kind == NO_SPACE:
                    await own.call(messages.ALARM, {"action": DEACTIVATE, "member": alarm.member, "kind": NO_SPACE})
                    log.info("cleared etcd's space alarm")
        elif self._keeper.member.id in full and not self._defragmented:
            await self._defragment(view, is_urgent=True)
            self._defragmented = True
        elif self._keeper.member.id in full:
            raise MetadataError("current data fills its quota: restart each node with a larger --etcd-quota")

    async def _defragment(self, view: View, *, is_urgent: bool = False) -> None:
        own, member = self._registry.at(self._keeper.host), self._keeper.member
        status = await own.call(messages.STATUS, {})
        if not (is_urgent or is_fragmented(status.size, status.in_use, self._quota)):
            return
        if self._runtime.files.disk_usage(str(member.storage.path)).usable < 2 * status.in_use:
            raise OSError(errno.ENOSPC, "No space for a copy of the database", str(member.storage.path))
        if status.leader == member.id and not is_urgent:
            current = await self._registry.current(view)
            if heirs := [each.id for each in view.voters if each.id in current and each.id != member.id]:
                await own.call(messages.MOVE_LEADER, {"id": heirs[0]})  # a busy leader would let sessions expire
        await own.call(messages.DEFRAGMENT, {}, timeout=DEFRAGMENT_SECONDS)
        size = (await own.call(messages.STATUS, {})).size
        log.info("defragmented etcd from %.0f to %.0f MiB", status.size / MIB, size / MIB)
