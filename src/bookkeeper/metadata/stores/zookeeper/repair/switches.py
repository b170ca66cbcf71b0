"""Stores the cluster-wide settings of autorecovery below `underreplication` (spec metadata §9.4).

disable                     re-replication is off while this exists
lostBookieRecoveryDelay     decimal seconds
repairOrder                 the auditor's list of urgent ledgers
<check>ctime                when the auditor last ran each periodic check
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing

from .....errors import AlreadyDisabled, AlreadyEnabled, NotInitialized
from ....api import CheckKind
from ....formats.underreplication import encode_check_time, encode_delay, parse_check_time, parse_delay
from ..session.client import NodeExists, NoNode, ZooKeeper
from ..session.watching import Pacer, Subscription


class RepairSwitches:
    """The cluster-wide part of `UnderreplicationStore`: the disable flag, recovery delay, repair order and check
    times."""

    def __init__(self, zk: ZooKeeper, pacer: Pacer) -> None:
        self._zk = zk
        self._pacer = pacer
        base = zk.root + "/underreplication"
        self._base = base
        self._disable = base + "/disable"
        self._delay = base + "/lostBookieRecoveryDelay"
        self._seen_enabled: Subscription | None = None  # cached by a watch, because workers ask for every ledger

    async def enable(self) -> None:
        try:
            await self._zk.delete(self._disable)
        except NoNode as error:
            if not error.after_unknown:
                raise AlreadyEnabled("re-replication is enabled already") from None

    async def disable(self) -> None:
        try:
            await self._zk.create_with_parents(self._disable)
        except NodeExists as error:
            if not error.after_unknown:
                raise AlreadyDisabled("re-replication is disabled already") from None

    async def is_enabled(self) -> bool:
        return await self._zk.exists(self._disable) is None

    async def wait_enabled(self) -> None:
        seen = self._seen_enabled
        if seen is not None:
            if seen.current:
                return
            self._seen_enabled = None
            seen.close()
        subscription = Subscription(self._zk, self._disable)
        try:
            while await subscription.stat() is not None:
                await subscription.changed()
        except BaseException:
            subscription.close()
            raise
        if self._seen_enabled is not None:  # another caller's
            self._seen_enabled.close()
        self._seen_enabled = subscription

    async def init_lost_bookie_recovery_delay(self, seconds: int) -> bool:
        """Store the initial `lostBookieRecoveryDelay`. Returns False if it is already set."""
        await self._zk.ensure(self._base)
        try:
            await self._zk.create(self._delay, encode_delay(seconds))
        except NodeExists as error:
            return error.after_unknown
        return True

    async def set_lost_bookie_recovery_delay(self, seconds: int) -> None:
        await self._put(self._delay, encode_delay(seconds))

    async def _put(self, path: str, data: bytes) -> None:
        """Write a znode, and create it if it is missing."""
        while True:
            try:
                await self._zk.set(path, data)
                return
            except NoNode:
                pass
            await self._zk.ensure(self._base)
            try:
                await self._zk.create(path, data)
                return
            except (NodeExists, NoNode):
                continue  # another client wrote it meanwhile

    async def get_lost_bookie_recovery_delay(self) -> int:
        """Return `lostBookieRecoveryDelay` in seconds. Raises `NotInitialized` if it was never set."""
        try:
            data, _ = await self._zk.get(self._delay)
        except NoNode:
            raise NotInitialized(
                "lostBookieRecoveryDelay is not set in the metadata store: no auditor has run yet"
            ) from None
        return parse_delay(data)

    async def watch_lost_bookie_recovery_delay(self) -> AsyncGenerator[int, None]:
        """Yield `lostBookieRecoveryDelay` if it is set, and again after every write, even of an equal value."""
        subscription = Subscription(self._zk, self._delay)

        async def read() -> tuple[int, int | None]:
            found = await subscription.data()
            return (-1, None) if found is None else (found[1].mzxid, parse_delay(found[0]))

        async with aclosing(subscription.follow(read, self._pacer, "lostBookieRecoveryDelay")) as delays:
            async for seconds in delays:
                if seconds is not None:
                    yield seconds

    async def get_repair_order(self) -> bytes:
        try:
            return (await self._zk.get(f"{self._base}/repairOrder"))[0]
        except NoNode:
            return b""

    async def set_repair_order(self, data: bytes) -> None:
        await self._put(f"{self._base}/repairOrder", data)

    async def get_check_time(self, kind: CheckKind) -> int:
        try:
            data, _ = await self._zk.get(f"{self._base}/{kind.value}")
        except NoNode:
            return -1
        return parse_check_time(kind, data)

    async def set_check_time(self, kind: CheckKind, ms: int) -> None:
        await self._put(f"{self._base}/{kind.value}", encode_check_time(kind, ms))
