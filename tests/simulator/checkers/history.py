"""The true history of every ledger in a run: what was sent, acknowledged, read and closed.

Workloads report each result here, and a result that contradicts the history raises `Violation` at once (rules H1 to H9
and H11 of spec safety §4.3). Payloads are a function of the ledger and entry id, so any entry can be checked alone.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field


class Violation(AssertionError):
    """The system under test broke one of its guarantees."""


def payload(ledger_id: int, entry_id: int) -> bytes:
    """Derive an entry's test payload from its ids, padded by up to 700 bytes (20,000 in every eighth ledger)."""
    stem = b"%d/%d:" % (ledger_id, entry_id)
    size = entry_id * 7919 % 20_000 if ledger_id % 8 == 7 else entry_id * 37 % 701
    return b"" if entry_id % 17 == 16 else stem + bytes([entry_id & 0xFF]) * size


@dataclass
class LedgerHistory:
    """Everything that has happened to one ledger."""

    ledger_id: int
    ack_quorum: int
    deferred: bool = False
    """Whether the ledger was written with DEFERRED_SYNC, so that only forced entries must survive."""
    advanced: bool = False
    """Whether the ledger was created with `create_ledger_adv`, whose caller chooses the entry ids. Entries may then be
    sent out of order, so the closed ledger's recorded length is not checked against the sum of their sizes."""
    sent: int = 0
    """The number of entries given to the writer. Every entry id in the ledger must be below this number."""
    acked: int = -1
    """Highest entry id whose append succeeded; all below succeeded too."""
    forced: int = -1
    """The highest entry id that a successful `force` has made durable. Used only for DEFERRED_SYNC ledgers."""
    length_unknown: bool = False
    """Whether the ledger's length is only an estimate, because recovery could not read it from the last entry."""
    closed: tuple[int, int] | None = None
    """The last entry id and length from the first time that the ledger was seen closed, or None until then."""
    given_up: frozenset[int] = frozenset()
    """The entries that have no copy left, and whose loss the operator has accepted."""
    delete_started: bool = False
    offered: dict[bytes, None] | None = None
    """All payloads sent, if the workload cannot predict which gets which entry id. None if payloads are derived from
    entry ids."""
    given: dict[int, bytes] = field(default_factory=dict)
    """The payload first acknowledged or read under each entry id. Used only together with `offered`."""
    read_up_to: int = -1
    """The highest entry id that any reader has received as confirmed."""

    def offer(self, padding: int = 0) -> bytes:
        """Return a new unique payload to append, and record it as valid content of the ledger."""
        assert self.offered is not None
        data = b"%d/%d:" % (self.ledger_id, self.sent) + bytes(padding)
        self.offered[data] = None
        self.sent += 1
        return data

    def accepts(self, entry_id: int, data: bytes) -> bool:
        """Whether `data` is what was written as this entry. If that is not known in advance, the first payload seen for
        the id is recorded, and later ones must match."""
        if self.offered is None:
            return data == payload(self.ledger_id, entry_id)
        return data in self.offered and self.given.setdefault(entry_id, data) == data

    @property
    def safe(self) -> int:
        """The highest entry id that must survive: the last one acknowledged or, with `DEFERRED_SYNC`, forced."""
        return self.forced if self.deferred else self.acked


@dataclass
class History:
    """Records what clients wrote and read in a simulation, and raises `Violation` if a result contradicts the
    record."""

    ledgers: dict[int, LedgerHistory] = field(default_factory=dict)
    removed: set[int] = field(default_factory=set)
    """The ids of the ledgers whose metadata was removed, also if they are not in `ledgers`."""
    appended: int = 0
    reads: int = 0
    recoveries: int = 0
    bytes_only: bool = False
    """Whether to check only payloads, and not LACs, lengths or order. Set if the network corrupts traffic, because only
    entries have a checksum."""
    on_acknowledged: Callable[[LedgerHistory, int], None] | None = None
    """Called with the ledger and entry id of each successful append, so that another checker can verify it."""
    on_forced: Callable[[LedgerHistory, int], None] | None = None
    """Called with the ledger and last entry id of each successful `force`, so that another checker can verify it."""

    def is_deleted(self, ledger_id: int) -> bool:
        """Whether a client has started to delete the ledger."""
        ledger = self.ledgers.get(ledger_id)
        return ledger_id in self.removed or (ledger is not None and ledger.delete_started)

    def forget(self, ledger_id: int) -> None:
        """Expect nothing more of a ledger that a restore has removed, or has brought back after its deletion."""
        self.removed.add(ledger_id)
        if (ledger := self.ledgers.pop(ledger_id, None)) is not None:
            ledger.delete_started = True

    def broken(self, what: str) -> None:
        """Raise `Violation(what)`, unless the run corrupts network traffic and so makes such failures legitimate."""
        if not self.bytes_only:
            raise Violation(what)

    def created(
        self, ledger_id: int, ack_quorum: int, *, deferred: bool = False, advanced: bool = False
    ) -> LedgerHistory:
        if ledger_id in self.ledgers:
            raise Violation(f"ledger id {ledger_id} was handed out twice")
        ledger = LedgerHistory(ledger_id, ack_quorum, deferred, advanced)
        self.ledgers[ledger_id] = ledger
        return ledger

    def acknowledged(self, ledger_id: int, entry_id: int) -> None:
        """Record a successful append, and check that it is in order and not past the end of a closed ledger (spec
        safety RI-4, RI-9, PI-15)."""
        ledger = self.ledgers[ledger_id]
        if ledger.offered is None and entry_id != ledger.acked + 1:
            self.broken(f"ledger {ledger_id}: entry {entry_id} acknowledged after entry {ledger.acked}")
        if ledger.closed is not None and entry_id > ledger.closed[0] and not ledger.deferred:
            self.broken(f"ledger {ledger_id}: entry {entry_id} acknowledged, closed at {ledger.closed[0]}")
        ledger.acked = max(ledger.acked, entry_id)
        self.appended += 1
        if self.on_acknowledged is not None:
            self.on_acknowledged(ledger, entry_id)

    def acknowledged_as(self, ledger: LedgerHistory, entry_id: int, data: bytes) -> None:
        """Record that the append of `data`, a unique test payload, was acknowledged as `entry_id`. Raises `Violation`
        if another append got the same id."""
        self.acknowledged(ledger.ledger_id, entry_id)
        if not ledger.accepts(entry_id, data):
            raise Violation(f"ledger {ledger.ledger_id}: two appends got the id {entry_id}")

    def was_forced(self, ledger_id: int, entry_id: int) -> None:
        """Record a successful `force`, and check that it is not past the end of a closed ledger (spec safety RI-14)."""
        ledger = self.ledgers[ledger_id]
        if ledger.closed is not None and entry_id > ledger.closed[0]:
            self.broken(f"ledger {ledger_id}: entry {entry_id} forced, closed at {ledger.closed[0]}")
        if self.on_forced is not None:
            self.on_forced(ledger, entry_id)
        ledger.forced = max(ledger.forced, entry_id)

    def length_unknown(self, ledger_id: object) -> None:
        """Record that a recovery logged that it had to estimate the ledger's length."""
        assert isinstance(ledger_id, int)
        if ledger_id in self.ledgers:
            self.ledgers[ledger_id].length_unknown = True

    def opened(self, ledger_id: int, safe_before: int, last: int, length: int) -> None:
        """Check that a recovery kept every acknowledged entry (spec safety RI-1, RI-10, PI-3).

        `safe_before` is the highest entry id that was durably acknowledged before the recovery, and must survive it.
        """
        self.recoveries += 1
        if last < safe_before:
            self.broken(f"ledger {ledger_id}: recovered up to {last}, but {safe_before} was acknowledged before")
        self.saw_closed(ledger_id, last, length)

    def saw_closed(self, ledger_id: int, last: int, length: int) -> None:
        """Check that a closed ledger's last entry id and length never change, and agree with what was written and read
        (spec safety PI-3, PI-4, PI-16)."""
        ledger = self.ledgers[ledger_id]
        name = f"ledger {ledger_id}"
        if ledger.closed is not None:
            if ledger.closed != (last, length):
                self.broken(f"{name}: closed as {ledger.closed}, then as {(last, length)}")
            return
        ledger.closed = (last, length)
        if last < ledger.safe:
            self.broken(f"{name}: closed at {last}, but {ledger.safe} was acknowledged")
        if last < ledger.read_up_to:
            self.broken(f"{name}: closed at {last}, but {ledger.read_up_to} was read as confirmed")
        if last >= ledger.sent:
            self.broken(f"{name}: closed at {last}, but only {ledger.sent} entries were ever sent")
            return
        if ledger.offered is not None:
            return
        expected = sum(len(payload(ledger_id, entry_id)) for entry_id in range(last + 1))
        # As in BookKeeper, the length of deferred ledgers counts what was not forced.
        if length != expected and not (ledger.deferred or ledger.advanced or ledger.length_unknown):
            self.broken(f"{name}: closed with length {length}, its entries have {expected} bytes")

    def content(self, ledger_id: int, entry_id: int, data: bytes) -> None:
        """Check that an entry, confirmed or not, was read as it was written (spec safety PI-8, RI-2, RI-12)."""
        ledger = self.ledgers[ledger_id]
        self.reads += 1
        if not ledger.accepts(entry_id, data):
            raise Violation(f"ledger {ledger_id}: entry {entry_id} was read with other bytes than were written")
        if entry_id >= ledger.sent:
            self.broken(f"ledger {ledger_id}: entry {entry_id} was read but never sent")


class HandleChecker:
    """Checks the sequence of LACs and entries that one ledger handle returns."""

    def __init__(self, history: History, ledger: LedgerHistory) -> None:
        self._history = history
        self._ledger = ledger
        self._lac = -1
        self._next: int | None = None

    def lac(self, lac: int) -> None:
        """Check that a ledger handle's LAC has not fallen, and is not beyond the last entry sent or the end of the
        closed ledger (RI-6, RI-7, PI-17)."""
        ledger = self._ledger
        name = f"ledger {ledger.ledger_id}"
        if lac < self._lac:
            self._history.broken(f"{name}: the LAC of one handle fell from {self._lac} to {lac}")
        self._lac = lac
        if lac >= ledger.sent:
            self._history.broken(f"{name}: LAC {lac} reported, {ledger.sent} entries sent")
        if ledger.closed is not None and lac > ledger.closed[0]:
            self._history.broken(f"{name}: LAC {lac} reported, closed at {ledger.closed[0]}")

    def start_sequence(self, first: int) -> None:
        """Expect the next entries that the ledger handle returns to have consecutive ids, starting at `first`."""
        self._next = first

    def delivered(self, entry_id: int, data: bytes, lac: int) -> None:
        """Check that an entry read as confirmed is intact, in order and not beyond `lac` (spec safety RI-2 to RI-5)."""
        ledger = self._ledger
        name = f"ledger {ledger.ledger_id}"
        self.lac(lac)
        if entry_id > lac:
            self._history.broken(f"{name}: entry {entry_id} was read with LAC {lac}")
        if self._next is not None:
            if entry_id != self._next:
                self._history.broken(f"{name}: entry {entry_id} came where {self._next} was due")
            self._next += 1
        self._history.content(ledger.ledger_id, entry_id, data)
        ledger.read_up_to = max(ledger.read_up_to, entry_id)
