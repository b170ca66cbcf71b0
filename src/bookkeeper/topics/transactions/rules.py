"""Decides every request of a transactional producer (spec broker §10.1). No I/O, so that it can be model-checked.

Each rule takes a transactional id's state, and returns the next one or raises `Refused`.
"""

from __future__ import annotations

from collections.abc import Collection
from enum import Enum
from typing import NamedTuple

from ...errors import BookKeeperError
from ...streams.formats.transactions import Participant, State, Transaction

LAST_EPOCH = 32_766
"""The highest that a producer gets. One more remains for fencing it."""

LOST_SERIALS = 1 << 32
"""More transactions than lost segments can hold, so that a retired producer's notice shows them all as decided."""

MAX_MEMBERS = 500
"""The topics and groups in one transaction, which keeps its notice within the store's limit."""


class Reason(Enum):
    UNKNOWN_PRODUCER = "the transactional id has expired, or has another producer id"
    FENCED = (
        "a newer producer has this transactional id, or the transaction has timed out or was aborted by an operator"
    )
    BUSY = "the previous transaction is still being aborted"
    WRONG_STATE = "the producer has no open transaction that includes this partition or group"
    TOO_LARGE = f"a transaction can include at most {MAX_MEMBERS} topics and groups"
    TOO_MANY_IDS = "there are too many transactional ids: raise transactional.id.max.count, or lower their expiration"
    DELAYED = "the request may be a late copy that was meant for an earlier transaction"


class Refused(BookKeeperError):
    """A request does not fit the state of its transactional id."""

    def __init__(self, reason: Reason) -> None:
        super().__init__(reason.value)
        self.reason = reason


class Producer(NamedTuple):
    """The identity that a request claims."""

    name: str
    id: int
    epoch: int


class Activity(NamedTuple):
    """When a transaction was last extended or loaded, and when the newest connection that extended it was opened."""

    time: float
    connected_at: float


def needs_producer_id(current: Transaction | None) -> bool:
    return current is None or current.epoch >= LAST_EPOCH


def initialise(
    current: Transaction | None, producer: Producer, timeout_ms: int, new_id: int, now_ms: int
) -> Transaction:
    """Give a producer a new epoch. Its id is -1 unless it continues. If the result is not `EMPTY`, the rule must be
    applied again once that transaction's abort is finished."""
    claimed = None if producer.id < 0 else (producer.id, producer.epoch)
    if current is None:
        return Transaction(producer.name, new_id, 0, timeout_ms, now_ms, resumable=claimed)
    if claimed not in (None, (current.producer_id, current.epoch), current.resumable):
        raise Refused(Reason.FENCED)
    if current.state is State.OPEN:
        return fence(current, now_ms)._replace(resumable=claimed)
    if current.is_aborting:
        return current._replace(resumable=claimed)
    if claimed is not None and claimed == current.resumable and current.state is State.EMPTY:
        return current
    is_unused = claimed not in (None, (current.producer_id, current.epoch))  # fencing has raised it for this producer
    epoch = current.epoch if is_unused else current.epoch + 1
    producer_id, epoch = (new_id, 0) if needs_producer_id(current) else (current.producer_id, epoch)
    fresh = Transaction(producer.name, producer_id, epoch, timeout_ms, now_ms, resumable=claimed)
    return fresh._replace(serial=current.serial, last_aborted=current.last_aborted)


def extend(
    current: Transaction | None, producer: Producer, participants: Collection[Participant], now_ms: int
) -> Transaction:
    """Add participants to the open transaction, or begin one with them."""
    current = _owned(current, producer)
    if current.is_aborting:
        raise Refused(Reason.BUSY)
    if current.state is not State.OPEN:
        current = current._replace(state=State.OPEN, serial=current.serial + 1, time_ms=now_ms, resumable=None)
    if len((extended := current.with_participants([*current.participants, *participants])).members) > MAX_MEMBERS:
        raise Refused(Reason.TOO_LARGE)
    return extended


def end(
    current: Transaction | None, producer: Producer, commit: bool, now_ms: int, activity: Activity, connected_at: float
) -> Transaction:
    """Decide the open transaction. A repeated request changes nothing.

    EndTxn names no transaction. A client resends it on a new connection, so one from a connection that has neither
    extended the transaction nor was opened since may belong to an earlier transaction.
    """
    current = _owned(current, producer)
    if current.state is (State.COMMITTED if commit else State.ABORTED):
        return current
    if current.state is not State.OPEN:
        raise Refused(Reason.WRONG_STATE)
    if connected_at != activity.connected_at and connected_at <= activity.time:
        raise Refused(Reason.DELAYED)
    return current._replace(state=State.COMMITTED, members=(), time_ms=now_ms) if commit else _aborted(current, now_ms)


def fence(current: Transaction, now_ms: int) -> Transaction:
    """Abort an open transaction without its producer, whose remaining requests must not begin another."""
    assert current.state is State.OPEN
    return _aborted(current, now_ms)._replace(epoch=current.epoch + 1, resumable=(current.producer_id, current.epoch))


def release(current: Transaction, hidden: Collection[Participant]) -> Transaction:
    """Remove the participants that have hidden all of an aborted transaction, and admit no more of it."""
    assert current.state is State.ABORTED
    return current.with_participants(each for each in current.participants if each not in hidden)


def progress(state: Transaction) -> tuple[int, ...]:
    """Return a key that orders the states of one transactional id by age."""
    stage = {State.OPEN: 0, State.EMPTY: 2}.get(state.state, 1)
    return state.producer_id, state.epoch, state.serial, stage, len(state.participants) * (-1 if stage else 1)


def after_loss(newest: Transaction, now_ms: int, *, has_notice: bool) -> Transaction:
    """Return a safe state for an id whose latest changes may be lost, given the newer of its notice and its log."""
    if has_notice:
        return fence(newest, now_ms) if newest.state is State.OPEN else newest
    serial = newest.serial + LOST_SERIALS
    return newest._replace(
        epoch=LAST_EPOCH + 1, state=State.EMPTY, serial=serial, last_aborted=serial, members=(), resumable=None
    )


def retire(current: Transaction, now_ms: int) -> Transaction:
    """Fence a producer for good, and abort its open transaction, because it may have gone on at another site.

    Requests name no transaction. So its commit of a later one would commit the part of this one that the cut has.
    """
    ended = _aborted(current, now_ms) if current.state is State.OPEN else current
    return ended._replace(epoch=LAST_EPOCH + 1, resumable=None)


def admit(notice: Transaction | None, producer: Producer, participant: Participant) -> int:
    """Return the serial number to store with a batch or offsets. `notice` must have been read after they arrived."""
    if notice is None:  # it outlives each open transaction, so the producer has missed the end of its own
        raise Refused(Reason.FENCED)
    if _owned(notice, producer).state is not State.OPEN or not notice.includes(participant):
        raise Refused(Reason.WRONG_STATE)
    return notice.serial


def _aborted(current: Transaction, now_ms: int) -> Transaction:
    return current._replace(state=State.ABORTED, last_aborted=current.serial, time_ms=now_ms)


def _owned(current: Transaction | None, producer: Producer) -> Transaction:
    if current is None or (current.name, current.producer_id) != producer[:2]:
        raise Refused(Reason.UNKNOWN_PRODUCER)
    if producer.epoch != current.epoch or producer.epoch > LAST_EPOCH:
        raise Refused(Reason.FENCED)
    return current
