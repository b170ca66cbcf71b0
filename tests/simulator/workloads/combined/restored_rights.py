"""Changes subscribers, ACLs and users around a backup, and checks what its restore must keep.

A subscriber must be back, and not ahead of its position. A revocation that has succeeded must hold. The program has a
namespace of its own, so that its subscribers hold no other stream's retention back, and no broker sees its ACLs.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count

from bookkeeper.administration.backup.access import AccessKeeper, read_access_copy
from bookkeeper.errors import BookKeeperError
from bookkeeper.metadata.stores.memory import MemoryDriver
from bookkeeper.namespace.namespace import Namespace
from bookkeeper.restoring.access_copy import AccessCopy
from bookkeeper.streams.catalog import layout
from bookkeeper.streams.dlsn import DLSN
from bookkeeper.streams.formats.binding import Binding, encode_binding
from bookkeeper.topics.acls import Acl, Operation, Permission, ResourceType
from bookkeeper.topics.credentials import ByUser, Credential, Credentials

from ...checkers.history import Violation
from ...world.cluster import URI
from ..simulation import Simulation
from ..streams.base import namespace_of

MACHINE = "guard"
NAMESPACE = "/guarded"
DIRECTORY = "/backups"
STREAMS = ("created", "planned")
"""The second one never exists. An application may register a subscriber at its start before it creates it."""

MECHANISM = "SCRAM-SHA-256"
SUBJECTS = 3

Subscriber = tuple[str, str]
"""The names of a stream and of its subscriber."""


class RestoredRights:
    """The program and its checker. A subject whose change has an unknown outcome leaves the expectations."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self._rng = sim.world.rng_for("restored rights")
        self._runtime = sim.cluster.client_runtime(MACHINE)
        self._has_copies = self._rng.random() < 0.6
        self._loses_receipts = self._has_copies and self._rng.random() < 0.6
        self._numbers = count(1)
        self._subscribers: dict[Subscriber, DLSN | None] = {}
        """The position of each subscriber, or None if it was deleted."""
        self._revoked_acls: set[Acl] = set()
        """The allowing ACLs that were removed, and the denying ones that were added."""
        self._revoked_credentials: set[Credential] = set()
        self._changing: asyncio.Task[None] | None = None
        self._keeping: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Create the namespace, and begin to change it."""
        await self._sim.on(MACHINE, _despite_faults(self._create))
        if self._has_copies:
            keeper = AccessKeeper(self._runtime, DIRECTORY, self._new_driver)
            self._keeping = self._sim.begin(MACHINE, keeper.run())
        self._changing = self._sim.begin(MACHINE, _despite_faults(self._change))

    async def stop_changing(self) -> None:
        await _end(self._changing)

    async def close(self) -> None:
        await _end(self._changing)
        await _end(self._keeping)

    def access_copy(self, instance_id: str) -> AccessCopy:
        return read_access_copy(self._runtime.files, [DIRECTORY], instance_id)

    def _new_driver(self) -> MemoryDriver:
        return MemoryDriver(self._sim.cluster.store, self._runtime, name=MACHINE)

    async def _create(self) -> None:
        async with self._sim.cluster.client(self._runtime) as client:
            driver = client.context.driver
            await driver.tree.make(layout.CLUSTER.below(NAMESPACE))
            await driver.tree.write(layout.CLUSTER.below(NAMESPACE), (await driver.instance_id() or "").encode())
            await driver.tree.write(NAMESPACE, encode_binding(Binding.to(URI)))
            await namespace_of(self._sim, client, path=NAMESPACE).create(STREAMS[0], exist_ok=True)

    async def _change(self) -> None:
        async with self._sim.cluster.client(self._runtime) as client:
            streams = namespace_of(self._sim, client, path=NAMESPACE)
            rights = namespace_of(self._sim, client, path=NAMESPACE)
            if self._loses_receipts:  # as if a profile with the role `write` deleted them
                rights.context.decisions._paused_until = math.inf
            steps = (self._change_subscriber, streams), (self._change_acl, rights), (self._change_user, rights)
            while True:
                step, namespace = self._rng.choice(steps)
                with suppress(BookKeeperError):
                    await step(namespace)
                await asyncio.sleep(self._rng.uniform(0.0, 0.3))

    async def _change_subscriber(self, namespace: Namespace) -> None:
        if len(self._subscribers) < SUBJECTS:
            subject = self._rng.choice(STREAMS), f"s{next(self._numbers)}"
        else:
            subject = self._rng.choice(sorted(self._subscribers))
        stream, name = subject
        segment = self._rng.randint(1, 9) if stream == STREAMS[0] else 1
        position = DLSN(segment, 0, 0) if self._rng.random() < 0.8 else None
        self._subscribers.pop(subject, None)
        missed = namespace.context.decisions.missed
        if position is None:
            await namespace.subscriptions(stream).delete(name)
        else:
            await namespace.subscriptions(stream).commit(name, position)
        if namespace.context.decisions.missed == missed:  # else its client was warned, and has asked for a backup
            self._subscribers[subject] = position

    async def _change_acl(self, namespace: Namespace) -> None:
        permission = self._rng.choice((Permission.ALLOW, Permission.DENY))
        user = f"User:u{self._rng.randrange(SUBJECTS)}"
        acl = Acl(user, Operation.READ, ResourceType.TOPIC, "t", permission_type=permission)
        adds = self._rng.random() < 0.5
        self._revoked_acls.discard(acl)
        await (namespace.acls.add([acl]) if adds else namespace.acls.remove([acl]))
        if adds == (permission is Permission.DENY):
            self._revoked_acls.add(acl)

    async def _change_user(self, namespace: Namespace) -> None:
        key = f"u{self._rng.randrange(SUBJECTS)}", MECHANISM
        new = Credential(4096, b"%d" % next(self._numbers), b"stored", b"server")
        deletes = self._rng.random() < 0.4
        users = Credentials(namespace)
        old = (await users.read()).get(key)

        async def change(stored: ByUser) -> ByUser:
            others = {name: each for name, each in stored.items() if name != key}
            return others if deletes else {**others, key: new}

        await users.update(change)
        if old is not None:
            self._revoked_credentials.add(old)

    async def check(self) -> None:
        """Compare the rolled-forward store with the expectations. Raises `Violation`."""
        await self._sim.on(MACHINE, _despite_faults(self._check))

    async def _check(self) -> None:
        async with self._sim.cluster.client(self._runtime) as client:
            namespace = namespace_of(self._sim, client, path=NAMESPACE)
            for (stream, name), position in self._subscribers.items():
                found = await namespace.subscriptions(stream)._stored.position(name)
                is_kept = found is None if position is None else found is not None and found <= position
                if not is_kept:
                    raise Violation(f"the restore has put subscriber {name} of {stream} at {found}, not {position}")
                self._sim.world.sometimes("restore: a subscriber is kept")
            acls = await namespace.acls.list()
            for acl in self._revoked_acls:
                if (acl in acls) == (acl.permission_type is Permission.ALLOW):
                    raise Violation(f"the restore has undone a revocation: {acl}")
            for key, credential in (await Credentials(namespace).read()).items():
                if credential in self._revoked_credentials:
                    raise Violation(f"the restore has revived a password of {key[0]}")
            if self._loses_receipts and (self._revoked_acls or self._revoked_credentials):
                self._sim.world.sometimes("restore: a revocation without a receipt holds")


async def _despite_faults(step: Callable[[], Awaitable[None]]) -> None:
    """Repeat a step until it succeeds. The restore's time limit bounds that."""
    while True:
        with suppress(BookKeeperError):
            return await step()
        await asyncio.sleep(0.5)


async def _end(task: asyncio.Task[None] | None) -> None:
    if task is not None:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
