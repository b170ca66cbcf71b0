"""Converts the whole lists of an old backup to parts while they change, with an operator whose command is interrupted.

One writer replaces all ACLs again and again, across several buckets. A reader must always find exactly one
generation of them, no older than the last acknowledged one, and every lasting topic.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection
from contextlib import suppress

from bookkeeper.errors import MetadataError
from bookkeeper.namespace.namespace import Namespace
from bookkeeper.topics.acls import Acl, AclList, Operation, ResourceType, StoredAcls
from bookkeeper.topics.topic_list import TopicList
from bookkeeper.topics.upgrade import lists_of, upgrade_namespace
from tests.support.formats import store_lists_whole

from ...checkers.history import Violation
from ..simulation import Simulation

USERS = 4

AUTHORIZER = {"authorizer.class.name": "StandardAuthorizer", "super.users": "User:ANONYMOUS"}
"""With these settings, brokers serve the simulation's clients whatever the ACLs are."""


def _generation(number: int) -> StoredAcls:
    users = range(USERS if number else 0)
    return StoredAcls(frozenset(Acl(f"User:{n}", Operation.READ, ResourceType.TOPIC, str(number)) for n in users))


class FormatSwitch:
    """The programs of one seed, whose lists are in parts from the start, or whole as after a restore."""

    def __init__(self, sim: Simulation, counts: Counter[str], running: Callable[[], bool]) -> None:
        self._rng = sim.world.rng_for("formats")
        self._starts_whole = self._rng.random() < 0.7
        self._counts = counts
        self._running = running
        self._acknowledged = 0

    async def prepare(self, namespace: Namespace) -> None:
        """Store the first ACLs. Call this before any broker starts."""
        await AclList(namespace).update(lambda _: asyncio.sleep(0, _generation(1)))
        self._acknowledged = 1
        if self._starts_whole:
            await store_lists_whole(namespace)

    async def operate(self, namespace: Namespace) -> None:
        """Run the upgrade with a growing time limit until it completes."""
        await asyncio.sleep(self._rng.uniform(0, 5))
        limit = self._rng.uniform(0.001, 0.02)
        while self._starts_whole:
            with suppress(MetadataError, TimeoutError):
                async with asyncio.timeout(limit := 1.5 * limit):
                    await upgrade_namespace(namespace)
                return
            with suppress(MetadataError):
                forms = {(await each.load())[1].split for each in lists_of(namespace)}
                self._counts["upgrades left half done"] += len(forms) > 1
            await asyncio.sleep(self._rng.uniform(0, 0.5))

    async def write(self, namespace: Namespace, topics: Collection[str]) -> None:
        """Replace the ACLs, while a reader with a cache and one without it check the lists."""
        acls, cached = AclList(namespace), AclList(namespace)

        async def advance(_: StoredAcls) -> StoredAcls:
            return _generation(self._acknowledged + 1)

        async def replace() -> None:
            for _ in range(2):
                with suppress(MetadataError):
                    await acls.update(advance)
                    self._acknowledged += 1

        async def read() -> None:
            with suppress(MetadataError):
                for reader in (cached, AclList(namespace)) * 2:
                    await self._check_acls(reader)
                if missing := {*topics} - (await TopicList(namespace).read()).keys():
                    raise Violation(f"the topic list lacks {sorted(missing)}")

        while self._running():
            await asyncio.gather(replace(), read())
            await asyncio.sleep(self._rng.uniform(0, 1.5))

    async def _check_acls(self, reader: AclList) -> None:
        least, found = self._acknowledged, await reader.read()
        if found not in map(_generation, range(least, self._acknowledged + 2)):
            raise Violation(f"after generation {least} was acknowledged, the ACLs are {sorted(found.acls)}")

    async def check(self, namespace: Namespace) -> None:
        await self._check_acls(AclList(namespace))
        for each in lists_of(namespace):
            _, stored = await each.load()
            if stored.size and not stored.split:
                raise Violation(f"{each.path} was not converted to parts")
