"""The lock of a stream (spec streams §6).

Each contender creates a *member*, an ephemeral sequential node in the lock's directory. The lowest number owns the
lock. Every other contender watches its predecessor, so a handover wakes only one client.

A member ends with its session. The lock is then reacquired in the background without queueing, ignoring its own member
from the earlier session. If another client owns it, or `validate` finds that one did meanwhile, it is lost for good.

Meanwhile the lock is *in doubt*: `check` passes although another client may own it. A stream stays consistent because
its records change by compare-and-set and its ledgers are fenced. `guard` is the only proof of ownership.

A lock is used once: acquire, release.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from enum import Enum
from functools import partial

from ...errors import LockError, MetadataError, NoSuchRecord, NotOwnerError, StreamError
from ...metadata.transactions import Conflict, TreeTransaction, transact
from ...metadata.tree import Check, EphemeralNode, Operation, RecordTree, Written
from ...runtime import Runtime, TaskScope
from ...runtime.shielding import shielded
from ...runtime.waiting.backoff import Backoff, Pauses
from .lock_members import Identity, identity, in_order, member_data, member_prefix, process_in
from .records import child_names

log = logging.getLogger(__name__)

BACKOFF = Backoff(first=0.2, longest=5.0)
"""Between attempts to take the lock again."""

GUARD_ATTEMPTS = 10
"""How often `guard` looks for the lock while it is being reacquired: for about 30 seconds."""


class LockState(Enum):
    """The life cycle of a lock."""

    NEW = "new"
    HELD = "held"
    """Includes the time while it is reacquired after a lost session."""
    LOST = "lost"
    """Another client owns it."""
    RELEASED = "released"


_HELD = LockState.HELD
"""Subscribers check their lock for each record, and Python 3.11 looks up an enum's member slowly."""


class LogLock:
    """One client's handle on a stream's write lock or read lock."""

    def __init__(self, tree: RecordTree, runtime: Runtime, directory: str, client: str) -> None:
        """Prepare a lock whose contenders create nodes under `directory`. `client` is the owner name others see."""
        self._tree = tree
        self._directory = directory
        self._client = client
        self._runtime = runtime
        self._undoing: asyncio.Task[None] | None = None
        self._releasing: asyncio.Task[None] | None = None
        self._tasks = TaskScope(runtime, "stream-lock")
        self._member: EphemeralNode | None = None
        self._former: set[Identity] = set()
        """The identities that this lock's members had in sessions that have expired."""
        self._taken: NotOwnerError | None = None
        """The error that names the new owner, once the lock is lost."""
        self.state = LockState.NEW
        self.lost = asyncio.Event()
        """Set once the lock is permanently lost to another client."""
        self.validate: Callable[[], Awaitable[None]] | None = None
        """Runs before a reacquired lock counts as held. Its `NotOwnerError` ends the lock."""
        self.on_change: Callable[[], None] = lambda: None
        """Called when the lock is in doubt, reacquired or lost."""
        self.on_queued: Callable[[], None] = lambda: None
        """Called before `acquire` waits for another client."""

    @property
    def is_certain(self) -> bool:
        """Whether the lock is held by a session that has not timed out, by this process's clock."""
        return self.state is LockState.HELD and self._member is not None and not self._member.lost.is_set()

    @property
    def member(self) -> EphemeralNode:
        """This client's ephemeral lock node. Raises `NotOwnerError` if the lock was lost, `LockError` if not held."""
        self.check()
        assert self._member is not None
        return self._member

    def check(self) -> None:
        """Check the local state: raise `NotOwnerError` if the lock was lost, `LockError` if it is not held."""
        if self._taken is not None:
            raise NotOwnerError(f"another client has taken over: {self._taken}", self._taken.owner)
        if self.state is not _HELD:
            cause = (
                "its reader or writer is closed" if self.state is LockState.RELEASED else f"it is {self.state.value}"
            )
            raise LockError(f"the lock {self._directory} is not held: {cause}")

    async def condition(self) -> list[Operation]:
        """Return checks that make a metadata transaction fail unless the lock is held.

        Unlike `guard`, this saves the read of the store as long as the session seems alive.
        """
        if self.is_certain:
            return [Check(self.member.path)]
        return await self.guard()

    async def commit(self, operations: Sequence[Operation]) -> Written:
        """Commit operations only while the lock is held, and return the new versions of the written records.

        Waits and raises like `guard` if it is not held.
        """
        checks = await self.condition()
        try:
            return await self._tree.commit([*operations, *checks])
        except NoSuchRecord as error:
            is_member_gone = error.path == checks[0].path
            if not is_member_gone:
                raise
        # The session has ended unnoticed, so wait until the lock is reacquired.
        checks = await self.guard()
        return await self._tree.commit([*operations, *checks])

    async def guard(self) -> list[Operation]:
        """Verify that the lock is held, and return checks that make a metadata transaction fail if it is lost.

        Waits while the lock is reacquired after a lost session. Raises `NotOwnerError` or `LockError` if not held.
        """
        for attempt in range(GUARD_ATTEMPTS):
            member = self.member  # raises once the lock is lost, and changes when `_keep` has reacquired it
            has_session = not member.lost.is_set()
            # The store may have ended the session before this process notices, so the member must be read too.
            if has_session and await self._tree.get(member.path, fresh=True) is not None:
                return [Check(member.path)]
            await asyncio.sleep(BACKOFF.pause(attempt))
        self.check()  # if the lock was lost during the last pause, raise the error that names its new owner
        raise LockError(f"lock {self._directory} was not reacquired after the metadata session ended")

    async def acquire(self, timeout: float | None = 30.0) -> None:
        """Acquire the lock, waiting up to `timeout` seconds. None waits indefinitely, and 0 does not queue.

        Raises `NotOwnerError`, which names the owner, after leaving the queue; `LockError` if the session ends.
        """
        if self.state is not LockState.NEW:
            raise LockError(f"the lock {self._directory} was used already: it is {self.state.value}")
        self._member = await self._take(timeout)
        self.state = LockState.HELD
        self._tasks.spawn(self._keep(self._member), name="keep")

    async def create_and_acquire(self, timeout: float | None = 30.0) -> None:
        """Like `acquire`, but first create the lock's directory and its ancestors if they are missing."""

        async def create_and_enter(tx: TreeTransaction) -> None:
            tx.make(self._directory)
            await tx.flush()  # the directory must exist before a member is created in it
            try:
                await self.acquire(timeout)
            except NoSuchRecord as error:
                # Another client may delete a lock without members. After a `Conflict`, this function runs again.
                raise Conflict(f"{self._directory} was deleted") from error

        await transact(self._tree, create_and_enter)

    async def release(self) -> None:
        """Release the lock unless it was lost. Idempotent."""
        if self.state is LockState.HELD:
            self.state = LockState.RELEASED
        if self._releasing is None:  # in a task, so that a cancelled caller does not leave the lock held
            self._releasing = self._runtime.spawn(self._release(), name="stream-lock:release")
        await shielded(self._releasing)

    async def _release(self) -> None:
        await self._tasks.close()
        member = self._member
        self._member = None
        if member is not None:
            await self._leave(member)

    async def owner(self) -> str | None:
        """Return the client id of the lock's owner, or None. The caller need not hold the lock."""
        found = await self._owner()
        return None if found is None else found.client

    async def process_of(self, owner: str) -> int | None:
        """Return the process id of the client `owner`, or None if it has lost the lock or stored no process id."""
        members = await self._members()
        if not members:
            return None
        node = await self._tree.get(self._path_of(members[0]))
        return None if node is None else process_in(node.data, owner)

    async def contended(self) -> None:
        """Wait until another client queues for the lock, or the lock is gone."""
        async with aclosing(self._tree.watch_children(self._directory)) as listings:
            async for listing in listings:
                if listing is None or any(not self._is_own(name) for name in listing.names):
                    return

    def _path_of(self, member_name: str) -> str:
        return f"{self._directory}/{member_name}"

    def _is_own(self, member_name: str) -> bool:
        """Return whether this lock has created a member, in its current session or an earlier one."""
        is_current = self._member is not None and self._member.path == self._path_of(member_name)
        return is_current or identity(member_name) in self._former

    # --- acquiring ---

    async def _take(self, timeout: float | None) -> EphemeralNode:
        """Join the queue, and return this client's member once it owns the lock. Leave the queue after an error.

        Raises `NotOwnerError` after `timeout` seconds. None waits indefinitely, and 0 does not wait for another client.
        """
        may_wait = timeout != 0
        if not may_wait:
            # Look before joining the queue. A new member, however brief, wakes an owner that waits in `contended`.
            owner = await self._owner()
            is_held_by_another = owner is not None and owner not in self._former
            if is_held_by_another:
                raise self._taken_by(owner)

        member = await self._enter()
        deadline = asyncio.timeout(timeout if may_wait else None)
        try:
            async with deadline:
                await self._until_first(member, wait=may_wait)
            return member
        except BaseException as error:
            await self._leave(member)
            has_waited_too_long = isinstance(error, TimeoutError) and deadline.expired()  # not a request's own timeout
            if has_waited_too_long:
                raise self._taken_by(await self._owner()) from None
            raise

    async def _enter(self) -> EphemeralNode:
        """Create this client's member of the lock.

        If the call is cancelled, delete the member in the background, because the store's own clean-up takes seconds.
        """
        data = member_data(self._client, self._runtime.process_id())
        request = self._tree.create_ephemeral(self._directory, partial(member_prefix, self._client), data)
        entering = self._runtime.spawn(request, name="stream-lock:enter")

        async def undo() -> None:
            with suppress(MetadataError):
                await self._leave(await entering)

        try:
            return await shielded(entering)  # a cancellation lets the request finish, so that `undo` gets the member
        except asyncio.CancelledError:
            self._undoing = self._runtime.spawn(undo(), name="stream-lock:undo")
            raise

    async def _leave(self, member: EphemeralNode) -> None:
        try:
            await member.release()
        except MetadataError as error:
            log.warning("could not leave lock %s; it is released when the session ends: %s", self._directory, error)

    async def _until_first(self, member: EphemeralNode, *, wait: bool) -> None:
        """Return once no other client is ahead of `member` in the queue.

        If one is ahead and `wait` is False, raise `NotOwnerError`. Raises `LockError` if `member` has expired.
        A *leftover* is this lock's own member from an earlier session, which the store has not expired yet. If it heads
        the queue, it is skipped.
        """
        own_name = member.path.rpartition("/")[2]
        while True:  # each round follows the departure of a member that was ahead
            queue = await self._members()
            if own_name not in queue:
                raise LockError(f"cannot acquire lock {self._directory}: the metadata session has ended")
            ahead = queue[: queue.index(own_name)]
            if not ahead:
                return

            owner = await self._identity(ahead[0])
            is_own_leftover = owner in self._former
            if is_own_leftover:
                is_next_in_queue = len(ahead) == 1
                if is_next_in_queue:
                    return
                owner = await self._identity(ahead[1])  # the client behind the leftover counts as the owner

            has_owner_left = owner is None  # it has left since the listing, so the next round lists again
            if wait:
                self.on_queued()
                predecessor = ahead[-1]
                await self._until_gone(self._path_of(predecessor), member)
            elif not has_owner_left:
                raise self._taken_by(owner)

    async def _until_gone(self, path: str, member: EphemeralNode) -> None:
        """Wait until the member at `path` is deleted. Raises `LockError` if this client's own expires first."""
        async with asyncio.TaskGroup() as group:
            waiting = [group.create_task(self._gone(path)), group.create_task(member.lost.wait())]
            await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            for task in waiting:
                task.cancel()
        if member.lost.is_set():
            raise LockError(f"cannot acquire lock {self._directory}: the metadata session has ended")

    async def _gone(self, path: str) -> None:
        async with aclosing(self._tree.watch(path)) as nodes:
            async for node in nodes:
                if node is None:
                    return

    async def _members(self) -> list[str]:
        """Return the names of the lock's members in queue order, the owner first."""
        return in_order(await child_names(self._tree, self._directory, fresh=True))

    async def _owner(self) -> Identity | None:
        """Return the identity of the first member that still exists, or None."""
        for name in await self._members():
            found = await self._identity(name)
            if found is not None:
                return found
        return None

    async def _identity(self, member_name: str) -> Identity | None:
        """Return a member's client id and session. Return None if its name lacks them and it no longer exists."""
        from_name = identity(member_name)
        if from_name is not None:
            return from_name
        # The name has an older form, or the client id contains `_`. The member's data is then the client id.
        node = await self._tree.get(self._path_of(member_name))
        return None if node is None else Identity(node.data.decode(errors="replace"), node.session)

    def _taken_by(self, owner: Identity | None) -> NotOwnerError:
        """Return the error which says that another client holds the lock."""
        if owner is None:
            return NotOwnerError(f"{self._directory} is held by another client, which has just left", "")
        return NotOwnerError(f"{self._directory} is held by {owner.client}", owner.client)

    # --- reacquiring ---

    async def _keep(self, member: EphemeralNode) -> None:
        """Reacquire the lock after each lost session, until another client owns it."""
        pauses = Pauses(BACKOFF)
        while True:
            # After a failed attempt, `member` is still one whose session has ended. This wait then returns at once, and
            # the round is a retry.
            await member.lost.wait()
            self._former.add(Identity(self._client, member.session))
            self.on_change()
            try:
                member = await self._take(timeout=0)  # no queueing: if another client owns the lock, it is lost
                await self._validate(member, pauses)
            except (NotOwnerError, NoSuchRecord) as error:
                self._give_up(error)
                return
            except (LockError, MetadataError) as error:
                log.warning("could not reacquire lock %s: %s; retrying", self._directory, error)
                await asyncio.sleep(pauses.next())
            else:
                self._member = member
                pauses.reset()
                self.on_change()

    def _give_up(self, error: NotOwnerError | NoSuchRecord) -> None:
        """Record that another client has taken the lock, or deleted its directory."""
        log.warning("the lock is lost: %s", error)
        self._member = None
        self._taken = error if isinstance(error, NotOwnerError) else NotOwnerError(str(error))
        self.state = LockState.LOST
        self.lost.set()
        self.on_change()

    async def _validate(self, member: EphemeralNode, pauses: Pauses) -> None:
        """Check with the `validate` callback that a lock reacquired after a lost session is still safe to use.

        Its `NotOwnerError` means that another client has owned the lock meanwhile. That, like an unexpected error or a
        cancellation, releases `member` and propagates. Errors of the store and the stream are retried. If the new
        session ends first, return without a result: `_keep` then reacquires and validates the lock again.
        """
        try:
            while self.validate is not None and not member.lost.is_set():
                try:
                    return await self.validate()
                except NotOwnerError:  # must not be retried by the next clause
                    raise
                except (MetadataError, StreamError) as error:
                    log.warning("could not validate lock %s: %s; retrying", self._directory, error)
                    await asyncio.sleep(pauses.next())
        except BaseException:
            await self._leave(member)
            raise
