"""Under-replication marks and locks, re-replication settings and auditor election on a record store (spec metadata §9).

MARKS     <ledger id, 19 digits>      the under-replication mark
LOCKS     <ledger id, 19 digits>      the ephemeral lock
VOTES     <vote number, 19 digits>    the ephemeral vote; the lowest is elected
CLUSTER   underreplication/...        layout, disable flag, delay, check times, last auditor and vote counter
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from contextlib import aclosing
from functools import partial

from ....errors import AlreadyDisabled, AlreadyEnabled, LockHeld, NotInitialized, SessionLost
from ....runtime import TaskScope
from ....types import BookieId
from ...api import SKIPPED_MARKS_PER_SECOND, CheckKind, UnderreplicatedLedger, Version
from ...formats import underreplication as format_
from ...formats.ledger import serialize
from ...ledger_metadata import LedgerMetadata
from .ledgers import check_version, ledger_key
from .session import EphemeralRecord
from .store import Record, Table, Transaction
from .store_client import StoreClient

LAYOUT = "underreplication/LAYOUT"
DISABLED = "underreplication/disable"
DELAY = "underreplication/lostBookieRecoveryDelay"
REPAIR_ORDER = "underreplication/repairOrder"
LAST_AUDITOR = "underreplication/auditorelection"
VOTE_COUNTER = "underreplication/votes"

POLL_WINDOW = 500
"""The marks of one listing. Successive listings move through all marks."""

MAX_CANDIDATES = 50
"""The ledgers to remember from one listing. With more, other workers would often have taken them first."""

_Keys = list[str]


class Lock(EphemeralRecord):
    """A held replication lock on a ledger (implements `LedgerLock`)."""

    def __init__(
        self,
        link: StoreClient,
        ledger_id: int,
        session: int,
        mark_version: Version | None,
        mark_time: Callable[[], int],
    ) -> None:
        super().__init__(Table.LOCKS, ledger_key(ledger_id), session)
        self.ledger_id = ledger_id
        self._link = link
        self._mark_time = mark_time
        self.mark_version = mark_version
        """The version of the mark at the time of locking, or None if this lock may not clear the mark."""

    async def write_marked(self, metadata: LedgerMetadata, expected: Version, replicas: Sequence[str]) -> None:
        """Mark the ledger as under-replicated and write its metadata, in one transaction."""
        data, ctime = serialize(metadata), self._mark_time()

        def write(tx: Transaction) -> Version | None:
            if not self.is_ours(tx):
                raise SessionLost(f"the replication lock of ledger {self.ledger_id} was lost")
            check_version(tx, self.ledger_id, self.key, expected)
            before = tx.get(Table.MARKS, self.key)
            version = _add_to_mark(self.ledger_id, replicas, ctime, tx)
            tx.put(Table.LEDGERS, self.key, data)
            return version if before is None or before.version == self.mark_version else None

        self.mark_version = await self._link.change("ledgers.write", write)

    async def mark_replicated(self) -> bool:
        tried = False

        def finish(tx: Transaction) -> bool:
            nonlocal tried
            mark = tx.get(Table.MARKS, self.key)
            if mark is None:
                return tried  # an earlier attempt deleted it, and its response was lost
            if mark.version != self.mark_version or not self.is_ours(tx):
                return False
            tried = True
            tx.delete(Table.MARKS, self.key)
            return True

        return await self._link.release("underreplication.mark_replicated", self, first=finish)

    async def release(self) -> None:
        """Release the lock. Idempotent."""
        await self._link.release("underreplication.release", self)


class Underreplication:
    """Stores under-replication marks, replication locks and their settings (implements `UnderreplicationStore`)."""

    def __init__(self, link: StoreClient, *, owner: str, store_mark_time: bool) -> None:
        self._link = link
        self._owner = format_.encode_lock(owner)
        self._store_mark_time = store_mark_time
        self._random = link.runtime.random("underreplication")
        self._poll_after = ""
        self._candidates: _Keys = []

    # --- marks ---

    async def mark(self, ledger_id: int, missing: Sequence[str]) -> None:
        """Mark a ledger as under-replicated on these bookies. Raises `UnderreplicationIncompatible`."""
        await self._link.change("underreplication.mark", partial(_add_to_mark, ledger_id, missing, self._mark_time()))

    def _mark_time(self) -> int:
        return self._link.runtime.wall_ms() if self._store_mark_time else -1

    async def info(self, ledger_id: int) -> UnderreplicatedLedger | None:
        """Return a ledger's under-replication mark, or None."""
        record = await self._link.get("underreplication.info", Table.MARKS, ledger_key(ledger_id))
        return None if record is None else format_.parse_mark(record.data, ledger_id)

    async def mark_version(self, ledger_id: int) -> Version | None:
        record = await self._link.get("underreplication.mark_version", Table.MARKS, ledger_key(ledger_id))
        return None if record is None else record.version

    async def list(
        self, predicate: Callable[[Sequence[str]], bool] | None = None
    ) -> AsyncGenerator[UnderreplicatedLedger, None]:
        """Yield the under-replicated ledgers in id order, optionally only those whose missing replicas match."""
        after = ""
        while True:
            page = await self._link.read("underreplication.list", partial(_marks_after, after))
            for record in page:
                found = format_.parse_mark(record.data, int(record.key))
                if predicate is None or predicate(found.replicas):
                    yield found
            if not page:
                return
            after = page[-1].key

    # --- locks ---

    async def poll(self, skipped: Collection[int] = ()) -> Lock | None:
        """Lock a random under-replicated ledger that is neither locked nor `skipped`. Returns None if there is none."""
        attempted: set[str] = set()
        while True:
            if not self._candidates:
                self._candidates = await self._find_candidates(skipped, attempted)
            if not self._candidates:
                return None
            key = self._candidates.pop()
            attempted.add(key)
            if int(key) in skipped:
                continue
            lock = await self._try_lock(key)
            if lock is not None:
                return lock

    async def _find_candidates(self, skipped: Collection[int], attempted: Collection[str]) -> _Keys:
        """Return some unlocked marks in random order, from the next window that has any."""
        locked = await self._link.change("underreplication.poll", _locked_keys)
        after = self._poll_after
        has_wrapped = not after
        while True:
            window = await self._link.read("underreplication.poll", partial(_mark_keys_after, after))
            free = [key for key in window if key not in locked and key not in attempted and int(key) not in skipped]
            is_last_window = len(window) < POLL_WINDOW
            after = "" if is_last_window else window[-1]
            if free:
                self._poll_after = after
                return self._random.sample(free, min(len(free), MAX_CANDIDATES))
            if is_last_window and has_wrapped:
                self._poll_after = ""
                return []
            has_wrapped |= is_last_window

    async def _try_lock(self, key: str) -> Lock | None:
        """Lock a ledger if it is still marked and unlocked."""
        session = await self._link.session.live()

        def create(tx: Transaction, tried: list[Lock]) -> Lock | None:
            _open(tx)
            for lock in tried:
                if lock.is_ours(tx):
                    return lock
            mark = tx.get(Table.MARKS, key)
            if mark is None or tx.get(Table.LOCKS, key) is not None:
                return None
            lock = Lock(self._link, int(key), session, mark.version, self._mark_time)
            tried.append(lock)
            tx.put(Table.LOCKS, key, self._owner, session=session)
            return lock

        return await self._link.acquire("underreplication.poll", create)

    async def get(self, skipped: Collection[int] = ()) -> Lock:
        """Wait until re-replication is enabled and `poll` finds a ledger, and lock it."""

        async def attempt() -> Lock | None:
            lock = await self.poll(skipped) if await self.is_enabled() else None
            if lock is None and skipped:
                await asyncio.sleep(len(skipped) / SKIPPED_MARKS_PER_SECOND)
            return lock

        return await self._link.until(
            "underreplication.get", ((Table.MARKS, None), (Table.LOCKS, None), (Table.CLUSTER, DISABLED)), attempt
        )

    async def acquire(self, ledger_id: int, *, with_mark: bool = False) -> Lock:
        lock = Lock(self._link, ledger_id, await self._link.session.live(), None, self._mark_time)

        def acquire(tx: Transaction, tried: list[Lock]) -> Lock:
            _open(tx)
            if tried and lock.is_ours(tx):
                return lock
            if tx.get(Table.LOCKS, lock.key) is not None:
                raise LockHeld(f"ledger {ledger_id} is locked")
            if with_mark and (mark := tx.get(Table.MARKS, lock.key)) is not None:
                lock.mark_version = mark.version
            tried.append(lock)
            tx.put(Table.LOCKS, lock.key, self._owner, session=lock.session)
            return lock

        await self._link.acquire("underreplication.acquire", acquire)
        return lock

    async def is_locked(self, ledger_id: int) -> bool:
        return await self._locked(ledger_id) is not None

    async def lock_owner(self, ledger_id: int) -> str | None:
        """Return the name of the holder of a ledger's replication lock, or None if it is not locked."""
        record = await self._locked(ledger_id)
        return None if record is None else format_.parse_lock(record.data)

    async def _locked(self, ledger_id: int) -> Record | None:
        return await self._link.get("underreplication.is_locked", Table.LOCKS, ledger_key(ledger_id))

    # --- switches ---

    async def enable(self) -> None:

        def enable(tx: Transaction) -> None:
            if tx.get(Table.CLUSTER, DISABLED) is None:
                raise AlreadyEnabled("re-replication is enabled already")
            tx.delete(Table.CLUSTER, DISABLED)

        await self._link.change("underreplication.enable", enable, repeat=False)

    async def disable(self) -> None:

        def disable(tx: Transaction) -> None:
            _open(tx)
            if tx.get(Table.CLUSTER, DISABLED) is not None:
                raise AlreadyDisabled("re-replication is disabled already")
            tx.put(Table.CLUSTER, DISABLED, b"")

        await self._link.change("underreplication.disable", disable, repeat=False)

    async def is_enabled(self) -> bool:
        return await self._link.read("underreplication.is_enabled", lambda tx: tx.get(Table.CLUSTER, DISABLED) is None)

    async def wait_enabled(self) -> None:
        """Wait until re-replication is enabled."""

        async def attempt() -> bool | None:
            return await self.is_enabled() or None

        await self._link.until("underreplication.wait_enabled", ((Table.CLUSTER, DISABLED),), attempt)

    # --- values ---

    async def init_lost_bookie_recovery_delay(self, seconds: int) -> bool:
        """Store the initial `lostBookieRecoveryDelay`. Returns False if it is already set."""

        def init(tx: Transaction) -> bool:
            _open(tx)
            if tx.get(Table.CLUSTER, DELAY) is not None:
                return False
            tx.put(Table.CLUSTER, DELAY, format_.encode_delay(seconds))
            return True

        return await self._link.change("underreplication.init_delay", init, repeat=False)

    async def set_lost_bookie_recovery_delay(self, seconds: int) -> None:
        await self._link.change("underreplication.set_delay", partial(_put, DELAY, format_.encode_delay(seconds)))

    async def get_lost_bookie_recovery_delay(self) -> int:
        """Return `lostBookieRecoveryDelay` in seconds. Raises `NotInitialized` if it was never set."""
        record = await self._link.get("underreplication.get_delay", Table.CLUSTER, DELAY)
        if record is None:
            raise NotInitialized("lostBookieRecoveryDelay is not set in the metadata store: no auditor has run yet")
        return format_.parse_delay(record.data)

    async def watch_lost_bookie_recovery_delay(self) -> AsyncGenerator[int, None]:
        """Yield `lostBookieRecoveryDelay` now and after every write, even of an equal value."""
        async with aclosing(self._link.follow_record("underreplication.watch_delay", Table.CLUSTER, DELAY)) as records:
            async for record in records:
                if record is not None:
                    yield format_.parse_delay(record.data)

    async def get_repair_order(self) -> bytes:
        record = await self._link.get("underreplication.get_order", Table.CLUSTER, REPAIR_ORDER)
        return b"" if record is None else record.data

    async def set_repair_order(self, data: bytes) -> None:
        await self._link.change("underreplication.set_order", partial(_put, REPAIR_ORDER, data))

    async def get_check_time(self, kind: CheckKind) -> int:
        """Return the time of the last periodic check in epoch milliseconds, or -1 if unset."""
        record = await self._link.get("underreplication.get_check", Table.CLUSTER, _check_key(kind))
        return -1 if record is None else format_.parse_check_time(kind, record.data)

    async def set_check_time(self, kind: CheckKind, ms: int) -> None:
        data = format_.encode_check_time(kind, ms)
        await self._link.change("underreplication.set_check", partial(_put, _check_key(kind), data))


def _put(key: str, data: bytes, tx: Transaction) -> None:
    _open(tx)
    tx.put(Table.CLUSTER, key, data)


def _locked_keys(tx: Transaction) -> frozenset[str]:
    _open(tx)
    return frozenset(tx.peek_keys(Table.LOCKS))


def _mark_keys_after(after: str, tx: Transaction) -> list[str]:
    return tx.peek_keys(Table.MARKS, after=after, limit=POLL_WINDOW)


def _add_to_mark(ledger_id: int, missing: Sequence[str], ctime: int, tx: Transaction) -> Version:
    _open(tx)
    key = ledger_key(ledger_id)
    record = tx.get(Table.MARKS, key)
    replicas = () if record is None else format_.parse_mark(record.data, ledger_id).replicas
    added = [name for name in dict.fromkeys(missing) if name not in replicas]
    if record is not None and not added:
        return tx.put(Table.MARKS, key, record.data)
    return tx.put(Table.MARKS, key, format_.encode_mark(UnderreplicatedLedger(ledger_id, (*replicas, *added), ctime)))


def _marks_after(after: str, tx: Transaction) -> list[Record]:
    return tx.scan(Table.MARKS, after=after)


def _check_key(kind: CheckKind) -> str:
    return f"underreplication/{kind.value}"


def _open(tx: Transaction) -> None:
    """Create or check the layout of under-replication. Raises `UnderreplicationIncompatible`."""
    record = tx.get(Table.CLUSTER, LAYOUT)
    if record is None:
        tx.put(Table.CLUSTER, LAYOUT, format_.LAYOUT)
    elif record.data != format_.LAYOUT:
        format_.check_layout(record.data)


class Elected(EphemeralRecord):
    """A vote in the auditor election, which is the leadership while it is the lowest (implements `Leadership`)."""

    def __init__(self, link: StoreClient, key: str, session: int) -> None:
        super().__init__(Table.VOTES, key, session)
        self._link = link

    async def resign(self) -> None:
        """Give up the leadership. Idempotent."""
        self.lost.set()
        await self._link.release("auditor.resign", self)


class Election:
    """Elects the auditor by numbered ephemeral votes, of which the lowest wins (implements `AuditorElection`)."""

    def __init__(self, link: StoreClient) -> None:
        self._link = link
        self._scope = TaskScope(link.runtime, "auditor-election")

    async def campaign(self, bookie_id: BookieId) -> Elected:
        """Vote and wait until elected. Cancelling withdraws the vote. Raises `SessionLost` if the driver is closed."""
        while True:
            vote = await self._vote(bookie_id)
            try:
                if await self._wait_until_elected(vote, format_.encode_vote(bookie_id)):
                    self._scope.spawn(self._guard(vote), name=f"guard-{bookie_id}")
                    return vote
            except BaseException:
                self._link.session.abandon(vote)
                raise

    async def current(self) -> BookieId | None:
        """Return the id of the elected auditor, or None if there are no votes."""
        found = await self._link.read("auditor.current", lambda tx: tx.scan(Table.VOTES, limit=1))
        return BookieId(format_.parse_vote(found[0].data)) if found else None

    async def close(self) -> None:
        await self._scope.close()

    async def _vote(self, bookie_id: BookieId) -> Elected:
        data = format_.encode_vote(bookie_id)
        session = await self._link.session.live()

        def vote(tx: Transaction, tried: list[Elected]) -> Elected:
            _open(tx)
            for earlier in tried:
                if earlier.is_ours(tx):
                    return earlier
            last = tx.get(Table.CLUSTER, VOTE_COUNTER)
            number = int(last.data) + 1 if last is not None else 0
            tx.put(Table.CLUSTER, VOTE_COUNTER, b"%d" % number)
            vote = Elected(self._link, f"{number:019d}", session)
            tried.append(vote)
            tx.put(Table.VOTES, vote.key, data, session=session)
            return vote

        vote_ = await self._link.acquire("auditor.vote", vote)
        assert vote_ is not None
        return vote_

    async def _wait_until_elected(self, vote: Elected, text: bytes) -> bool:
        """Wait until the vote is the lowest. Returns False if it is removed first."""

        def read(tx: Transaction) -> bool | None:
            if not vote.is_ours(tx):
                return False
            if tx.keys(Table.VOTES, limit=1)[0] != vote.key:
                return None
            tx.put(Table.CLUSTER, LAST_AUDITOR, text)
            return True

        async def attempt() -> bool | None:
            return await self._link.change("auditor.look", read)

        elected = await self._link.until("auditor.campaign", ((Table.VOTES, None),), attempt)
        if not elected:
            self._link.session.drop(vote)
        return elected

    async def _guard(self, vote: Elected) -> None:
        """Watch the auditor's vote, and flag its leadership as lost once the vote is deleted."""

        def read(tx: Transaction) -> tuple[Version, bool]:
            mine = vote.is_ours(tx)
            return int(mine), mine

        async with aclosing(self._link.follow("auditor.guard", Table.VOTES, vote.key, read)) as following:
            async for _, mine in following:
                if not mine:
                    self._link.session.drop(vote)
                    vote.lost.set()
                    return
