"""The lists that control Kafka clients' access. A revocation succeeds only once no restore can undo it.

    <list>/unsaved    the keys of the revoked rows that may not be safe from restores yet

That record is committed with the revocation, and deleted once `save_revocation` has succeeded. A caller that repeats a
failed revocation finds nothing to change, and the record makes it finish the work before it reports success.
"""

from __future__ import annotations

import zlib
from abc import abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from typing import Any, ClassVar, NamedTuple, TypeVar

from ..errors import RecordRefused, StreamMetadataError
from ..metadata.transactions import TreeTransaction, transact
from ..metadata.tree import Node
from ..record_format import RecordFormat, Style
from ..streams.change_receipts import ReceiptOutcome
from ..streams.formats.label import Action, Decision
from .lists import Keyed, SharedList
from .parts import unpack
from .revocations import save_revocation

T = TypeVar("T")

Key = tuple[Any, ...]


class _Unsaved(NamedTuple):
    keys: list[list[str | int]]


_UNSAVED = RecordFormat(_Unsaved, "unsaved revocations", Style.COMPACT, StreamMetadataError, remedy="delete it")


class AccessList(SharedList[T]):
    """A receipt has the keys of the changed rows and says which of them exist. Values may be secret, and stay out."""

    action: ClassVar[Action]

    @abstractmethod
    def revokes(self, key: Key, *, existed: bool, exists: bool) -> bool:
        """Return whether a change of this row takes access away."""

    async def unsaved(self) -> set[Key]:
        """Return the keys of the revoked rows that may not be safe from restores yet."""
        return self._keys_in(await self._tree.get(self._unsaved_path, fresh=True))

    async def update(self, change: Callable[[T], Awaitable[T]]) -> T:
        """Like `SharedList.update`. Raises `UnsavedRevocation` after a revocation that a restore could undo."""
        await self._namespace.context.formats.require_current()  # before a receipt announces the change
        decisions = self._namespace.context.decisions
        if not decisions.enabled:
            return await super().update(change)
        touched: set[Key] = set()
        unsaved: set[Key] = set()
        receipt: ReceiptOutcome | None = None

        async def describe(planned: T | None = None) -> Decision:
            node, stored = await self.load()
            rows = self._rows(stored.value if planned is None else planned)
            changed = [([*key], key in rows) for key in sorted(touched)]
            return Decision(self.action, rows=changed, stamp=node.write_id if node else 0)

        async def attempt(tx: TreeTransaction) -> T:
            nonlocal receipt
            old = await self.read_in(tx)
            new = await change(old.value)
            changed, revoked = self._compare(self._rows(old.value), self._rows(new))
            if changed and not revoked:
                await self._namespace.context.gate.enter()  # or rolling forward could take the new access away
            else:
                unsaved.update(revoked, self._keys_in(await tx.get(self._unsaved_path)))
            if revoked:
                tx.put(self._unsaved_path, zlib.compress(_UNSAVED.encode(_Unsaved([*map(list, sorted(unsaved))]))))
            touched.update(changed, unsaved)
            if touched and receipt is None:
                receipt = await receipting.enter_async_context(decisions.around(await describe(new), describe))
            return await self.write_in(tx, old, new)

        async with AsyncExitStack() as receipting:
            value = await transact(self._tree, attempt)
        if unsaved:
            await self._save(unsaved, has_receipt=receipt is not None and receipt.is_stored)
        return value

    @property
    def _unsaved_path(self) -> str:
        return f"{self.path}/unsaved"

    def _compare(self, before: Keyed, after: Keyed) -> tuple[set[Key], set[Key]]:
        """Return the keys of the changed rows, and of those among them whose change takes access away."""
        changed = {key for key in {*before, *after} if before.get(key) != after.get(key)}
        revoked = {key for key in changed if self.revokes(key, existed=key in before, exists=key in after)}
        return changed, revoked

    def _keys_in(self, unsaved: Node | None) -> set[Key]:
        if unsaved is None:
            return set()
        stored = _UNSAVED.decode(unpack(unsaved.data, self._unsaved_path), self._unsaved_path)
        return {tuple(key) for key in stored.keys}

    async def _save(self, keys: set[Key], *, has_receipt: bool) -> None:
        unsaved = await self._tree.get(self._unsaved_path, fresh=True)
        head = await self._tree.get(self.path, fresh=True)
        write_id = head.write_id if head else 0
        is_saved = await save_revocation(self._namespace.context, self.path, write_id, has_receipt=has_receipt)
        if is_saved and unsaved is not None and self._keys_in(unsaved) <= keys:
            with suppress(RecordRefused):  # another revocation has added its rows, and will delete the record
                await self._tree.delete(self._unsaved_path, unsaved.version)
