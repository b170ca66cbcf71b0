"""Runs a function that reads and changes records as one optimistic transaction (spec metadata §12.12).

The function reads the store as it goes, and its changes are only collected. They are committed together with a check of
each record that it has read with `get`. If one has changed, the function runs again. So a commit has the effect that
the function would have had at that moment. The function must take four things into account:

- It may run again after its own commit, if the response was lost. It must then recognise its work.
- Any attempt may be refused, so it must have no effect of its own that needs the commit.
- Only a commit validates its reads. Each read is current, but together they are no snapshot.
- Listings are not checked, and ZooKeeper's check misses a record that was deleted and recreated with the same version.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from typing import TypeVar

from ..errors import RecordRefused, RecordTooLarge, StreamConflictError
from ..runtime.concurrency import AT_ONCE, gather_bounded
from ..runtime.waiting.backoff import Backoff
from .tree import Check, Create, Delete, Node, Operation, RecordTree, Write, parent_of
from .versions import ANY, Version

T = TypeVar("T")

MAX_ATTEMPTS = 100

RETRY = Backoff(first=0.001, longest=0.05)
"""The pauses from the second refusal on. They are short, because a lost race is another client's progress."""

FUTILE_ATTEMPTS = 3
"""A refusal is permanent if so many attempts in a row meet it after the same reads. Two are not enough, because a
short-lived record, such as a lock's member, can appear and disappear between the reads."""

READ_AT_ONCE = 2000
"""The paths of one call to the store. Decoding their records pauses the event loop for about 30 ms."""


class Conflict(Exception):
    """Raised by a function that has noticed a concurrent change itself. It then runs again, as after a refusal."""


class TreeTransaction:
    """One attempt of a function. Its reads are cached, and do not show its own changes."""

    def __init__(self, tree: RecordTree, held: AsyncExitStack) -> None:
        self.limits = tree.limits
        self.refusal: RecordRefused | None = None
        """The error with which the store has refused this attempt."""
        self.has_progressed = False
        """A function sets this if less work is left than at its previous attempt. Earlier attempts then do not count
        towards the limit, because losing to a client that does the same work is no sign of starvation."""
        self._tree = tree
        self._held = held
        self._forget_reads()
        self.discard()

    def _forget_reads(self) -> None:
        self._found: dict[str, Node | None] = {}
        self._listings: dict[str, Sequence[str]] = {}
        self._present = {"/"}
        """The records that were found, and their ancestors."""
        self._checked: set[str] = set()

    # --- reading ---

    async def prefetch(self, paths: Iterable[str], directories: Iterable[str] = ()) -> None:
        """Read records and listings in few requests. That alone makes the commit depend on none of them."""
        records = [path for path in dict.fromkeys(paths) if path not in self._found and self._exists(path) is not False]
        listed = [path for path in directories if path not in self._listings and self._exists(path) is not False]
        for start in range(0, max(len(records), len(listed)), READ_AT_ONCE):
            await self._read(records[start : start + READ_AT_ONCE], listed[start : start + READ_AT_ONCE])

    async def _read(self, paths: Sequence[str], directories: Sequence[str]) -> None:
        batch = await self._tree.read_batch(paths, directories, fresh=True)
        nodes, listings = dict(batch.nodes), dict(batch.listings)
        if omitted := [path for path in paths if path not in nodes]:
            first, *others = omitted  # a fresh read brings the connection up to date for the others
            nodes[first] = await self._tree.get(first, fresh=True)
            nodes.update(zip(others, await self._tree.get_many(others) if others else (), strict=True))
        if omitted := [path for path in directories if path not in listings]:
            listings.update(zip(omitted, await gather_bounded(self._tree.children, omitted, AT_ONCE), strict=True))
        found = [path for path in paths if self._found.setdefault(path, nodes[path]) is not None]
        self._present |= _with_ancestors(found)
        for path in directories:
            self._listings.setdefault(path, listing.names if (listing := listings[path]) else ())

    def _exists(self, path: str) -> bool | None:
        """Return what the reads so far say of a record, or None if they say nothing."""
        if path in self._present:
            return True
        return False if path in self._found or self._exists(parent_of(path)) is False else None

    async def get(self, path: str) -> Node | None:
        """Read a record. The commit fails if it is then changed, deleted or created."""
        self._checked.add(path)
        return await self.peek(path)

    def assume(self, path: str, node: Node) -> None:
        """Like `get`, with the result of an earlier read. The function must then change something, to validate it."""
        self._checked.add(path)
        self._found[path] = node
        self._present.update(_upwards(path))

    async def peek(self, path: str) -> Node | None:
        """Read a record on whose changes the commit does not depend."""
        if path not in self._found and self._exists(path) is not False:
            await self.prefetch([path])
        return self._found.get(path)

    async def children(self, path: str) -> Sequence[str]:
        """Return the names of a record's children. The commit checks them only by deleting that record."""
        if path not in self._listings:
            await self.prefetch((), [path])
        return self._listings.get(path, ())

    async def hold(self, context: AbstractAsyncContextManager[object]) -> None:
        """Enter a context until this attempt ends. A refused commit leaves it as an exception.

        A held lock keeps the tasks of one process from racing for a busy record.
        """
        await self._held.enter_async_context(context)

    # --- changing ---

    def put(self, path: str, data: bytes) -> None:
        """Create or replace a record. Missing ancestors are created empty."""
        self._changes[path] = data

    def make(self, path: str, data: bytes = b"") -> None:
        """Like `put`, but leave an existing record as it is."""
        self._defaults[path] = data

    def delete(self, path: str) -> None:
        """Delete a record if it exists. The commit fails if it has a child that is not deleted too."""
        self._changes[path] = None

    def include(self, *operations: Operation) -> None:
        """Commit these operations as they are and before all other changes, which must concern other records."""
        self._included += operations

    def after_commit(self, callback: Callable[[], None]) -> None:
        self._callbacks.append(callback)

    def discard(self) -> None:
        """Drop the changes so far, as for a dry run."""
        self._changes: dict[str, bytes | None] = {}
        self._defaults: dict[str, bytes] = {}
        self._included: list[Operation] = []
        self._callbacks: list[Callable[[], None]] = []

    # --- committing ---

    async def commit(self) -> None:
        """Apply the changes, if there are any. Raises `RecordRefused` after a conflict, and `RecordTooLarge`."""
        if not (self._changes or self._defaults or self._included):
            return
        operations = await self.operations()
        if operations:
            self.limits.check(operations)
            try:
                await self._tree.commit(operations)
            except RecordRefused as error:
                self.refusal = error
                raise
        for callback in self._callbacks:
            callback()

    async def flush(self) -> None:
        """Commit the changes so far and start afresh, for work that takes several commits.

        After a refusal the function runs again from its start, and finds the earlier commits in the store.
        """
        await self.commit()
        self.discard()
        self._forget_reads()

    async def operations(self) -> list[Operation]:
        """Return what a commit would send to the store now."""
        touched = _with_ancestors((*self._changes, *self._defaults, *self._checked))
        await self.prefetch(sorted(path for path in touched if self._exists(path) is None))
        written = {path: data for path, data in self._changes.items() if data is not None}
        wanted = dict.fromkeys(_with_ancestors((*written, *self._defaults)), b"")
        created = {path: data for path, data in (wanted | self._defaults | written).items() if not self._exists(path)}
        deleted = {path for path, data in self._changes.items() if data is None and self._exists(path)}
        changes: list[Operation] = [
            *self._included,
            *(Create(path, created[path]) for path in sorted(created)),
            *(Write(path, written[path], self._version(path)) for path in sorted(written.keys() - created.keys())),
            *(Delete(path, self._version(path)) for path in sorted(deleted, reverse=True)),
        ]
        return [*self._checks(created, deleted), *changes] if changes else []

    def inputs(self) -> object:
        """Return a value that is equal for two attempts only if they saw the same state of the store."""
        write_ids = {path: node and node.write_id for path, node in self._found.items()}
        return write_ids, self._listings, self._included

    def _version(self, path: str) -> Version:
        node = self._found.get(path) if path in self._checked else None
        return ANY if node is None else node.version

    def _checks(self, created: Iterable[str], deleted: set[str]) -> Iterator[Operation]:
        """Yield the operations that verify those reads which no change verifies.

        No store can check that a record is missing, so its highest missing ancestor is created and deleted.
        """
        missing = set()
        for path in sorted(self._checked):
            if self._found.get(path) is None:
                missing.add([path, *(each for each in _upwards(path) if not self._exists(each))][-1])
            elif path not in self._changes:
                yield Check(path, self._version(path))
        for path in sorted(missing.difference(created)):
            if parent_of(path) not in deleted:
                yield from (Create(path), Delete(path))


def _upwards(path: str) -> Iterator[str]:
    """Yield a path and its ancestors."""
    while path != "/":
        yield path
        path = parent_of(path)


def _with_ancestors(paths: Iterable[str]) -> set[str]:
    found: set[str] = set()
    for path in paths:
        while path != "/" and path not in found:
            found.add(path)
            path = parent_of(path)
    return found


async def transact(tree: RecordTree, function: Callable[[TreeTransaction], Awaitable[T]]) -> T:
    """Run a function until its changes are committed, and return its result.

    Raises what the function raises, `RecordTooLarge` and the errors of the store. Raises `RecordRefused` if no change
    of the store explains a refusal, and `StreamConflictError` if the function loses too many races.
    """
    last_refused: object = None
    repeats = 0
    failures = 0
    while True:
        held = AsyncExitStack()
        tx = TreeTransaction(tree, held)
        try:
            async with held:
                result = await function(tx)
                await tx.commit()
                return result
        except Conflict as conflict:
            cause: Exception = conflict
            problem = f"too many concurrent changes: {conflict}"
        except RecordRefused as refusal:
            if refusal is not tx.refusal:
                raise
            refused = type(refusal), refusal.path, tx.inputs()
            repeats = repeats + 1 if refused == last_refused else 1
            if repeats == FUTILE_ATTEMPTS:
                raise
            last_refused = refused
            cause = refusal
            problem = f"the record {refusal.path} has too many concurrent changes"

        failures = 1 if tx.has_progressed else failures + 1
        if failures == MAX_ATTEMPTS:
            raise StreamConflictError(f"{problem}; try again") from cause
        if failures > 1:
            await asyncio.sleep(RETRY.pause(failures - 2))


async def in_halves(items: Sequence[T], step: Callable[[Sequence[T]], Awaitable[object]]) -> None:
    """Apply a step to all items at once, or to halves of them if its transaction is too large or keeps losing races."""
    if len(items) > 1:
        with suppress(RecordTooLarge, StreamConflictError):
            await step(items)
            return
        await in_halves(items[: len(items) // 2], step)
        await in_halves(items[len(items) // 2 :], step)
    elif items:
        await step(items)
