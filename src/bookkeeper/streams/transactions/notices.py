"""Reads *notices*: the copies of transactions' states that coordinators publish in the store (spec broker §10.2).

A notice is written after its state is durable on bookies, so an outcome that it shows is final. A producer without a
notice has no unfinished transaction. That holds only once the notices are *complete*: a restore leaves them out, and
they are then rebuilt from the coordinators' logs.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Sequence
from contextlib import aclosing

from ...errors import StreamMetadataError, StreamStateError
from ...metadata.tree import Node, RecordTree
from ...record_format import RecordFormat, Style
from ..catalog import layout
from ..formats.transactions import Transaction, TransactionKey

COMPLETE = b"complete"
READ_ATTEMPTS = 3
REMEMBERED_PRODUCERS = 4000

NOTICE = RecordFormat(Transaction, "transaction", Style.COMPACT, StreamMetadataError, optional=["resumable"])


class NoticesIncomplete(StreamStateError):
    """The outcomes of transactions have yet to be rebuilt after a restore."""


class Notices:
    """The notices of one namespace, by producer id."""

    def __init__(self, tree: RecordTree, namespace: str) -> None:
        self.root = layout.TRANSACTIONS.below(namespace)
        self.directory = f"{self.root}/producers"
        self._tree = tree
        self._completed_by: int | None = None

    def path(self, producer_id: int) -> str:
        return f"{self.directory}/{producer_id}"

    async def read_complete(self, paths: Sequence[str]) -> list[Node | None]:
        """Read records that a restore rebuilds, with all earlier changes. Raises `NoticesIncomplete`."""
        for _ in range(READ_ATTEMPTS):
            known = self._completed_by
            root, *nodes = await self._tree.get_fresh([self.root, *paths])
            if root is None or root.data != COMPLETE:
                break
            if root.write_id == known or not paths:  # the reads are no snapshot, so it must have been complete before
                return nodes
            self._completed_by = root.write_id
        raise NoticesIncomplete(
            "the outcomes of Kafka's transactions are unknown since the metadata was restored: start a broker, or run "
            "`bookkeeper stream maintain`"
        )

    async def read(self, producer_ids: Iterable[int]) -> dict[int, Transaction | None]:
        paths = {each: self.path(each) for each in producer_ids}
        nodes = zip(paths.items(), await self.read_complete([*paths.values()]), strict=True)
        return {each: None if node is None else NOTICE.decode(node.data, path) for (each, path), node in nodes}

    async def all(self) -> list[Transaction]:
        """Return every unfinished transaction, and those of other recently active producers."""
        listing = await self._tree.children(self.directory, fresh=True)
        found = await self.read(map(int, listing.names)) if listing and listing.names else {}
        return [each for each in found.values() if each is not None]

    async def watch(self, producer_id: int) -> AsyncGenerator[Transaction | None, None]:
        async with aclosing(self._tree.watch(path := self.path(producer_id))) as nodes:
            async for node in nodes:
                yield None if node is None else NOTICE.decode(node.data, path)


class Outcomes:
    """Caches which transactions are decided in one partition. Calls `on_abort` if one of them may have been aborted."""

    def __init__(self, notices: Notices, stream: str, on_abort: Callable[[], None]) -> None:
        name, _, number = stream.partition("/")
        self._partition = name, int(number) if number.isdecimal() else 0
        self._notices = notices
        self._on_abort = on_abort
        self._decided: dict[int, tuple[int, int]] = {}
        """By producer id, least recent first: the highest serial numbers that are decided, and that may be aborted."""

    def is_decided(self, key: TransactionKey) -> bool:
        return key.serial <= self._decided.get(key.producer_id, (0, 0))[0]

    def is_committed(self, key: TransactionKey) -> bool:
        """Return whether that is known without the index of aborted records."""
        decided, aborted = self._decided.get(key.producer_id, (0, 0))
        return aborted < key.serial <= decided

    def learn(self, notice: Transaction) -> None:
        """Take in a notice, which may be outdated."""
        self._advance(notice.producer_id, notice.decided_through(*self._partition), notice.last_aborted)

    def _advance(self, producer_id: int, serial: int, last_aborted: int) -> None:
        known, aborted = self._decided.pop(producer_id, (0, 0))
        self._decided[producer_id] = max(known, serial), max(aborted, last_aborted)
        if len(self._decided) > REMEMBERED_PRODUCERS:
            del self._decided[next(iter(self._decided))]
        if min(serial, last_aborted) > known:
            self._on_abort()

    async def refresh(self, keys: Collection[TransactionKey]) -> None:
        """Look up transactions that had begun before this call."""
        if unknown := dict(sorted(key for key in keys if not self.is_decided(key))):
            for producer_id, notice in (await self._notices.read(unknown)).items():
                if notice is None:
                    self._advance(producer_id, unknown[producer_id], unknown[producer_id])
                else:
                    self.learn(notice)

    async def wait(self, key: TransactionKey) -> None:
        """Wait until a transaction may be decided."""
        async with aclosing(self._notices.watch(key.producer_id)) as notices:
            async for notice in notices:
                if notice is not None:
                    self.learn(notice)
                if notice is None or self.is_decided(key):
                    return
