"""The writer's window: every entry that is unconfirmed, or still awaits a response from one of its bookies.

It is the only record of which adds are in flight. Late errors, timeouts, lost connections and ensemble changes are all
resolved to entries here.

Life of an entry (spec client §5.3 to §5.5)

    push      it is *pending*, and *unacked* at each index of its write set
    ack       an index has stored it
    fail      an index refused it or will not respond: still unacked there, and *failed*
    complete  unacked at no more than Wq - Aq indexes
    confirm   complete, like all entries before it: no longer pending; `head` and the LAC advance
    settle    confirmed, and every index has acked, has failed or is optional: removed

An ensemble change can make a complete entry incomplete again (`revoke`), because a recovering client will not ask the
replaced bookie. A confirmation is final, so none is made during a change (`paused`).

An advanced writer chooses its own ids. An entry after a gap stays pending until the gap is filled.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, Protocol, final

from ..errors import DuplicateEntryIdError, IncorrectParameterError
from .coverage import OK
from .distribution import Distribution

SHOWN: Final = 20
"""How many entries `str` of a window lists."""

_NEVER: Final = float("-inf")


class Waiter(Protocol):
    """The future of an append."""

    def done(self) -> bool: ...

    def set_result(self, entry_id: int, /) -> None:
        """The entry is confirmed. Must not call the window."""


@final
class PendingAdd:
    """An unsettled entry. Only the window changes it."""

    __slots__ = ("failed", "frame", "missing", "size", "time", "unacked", "waiter")

    def __init__(self, size: int, time: float, frame: bytes, waiter: Waiter | None, unacked: int, missing: int) -> None:
        self.size = size  # of the payload
        self.time = time  # of the push
        self.frame = frame
        self.waiter = waiter
        self.unacked = unacked  # a mask within the write set
        self.missing = missing  # the number of bits in `unacked`
        self.failed = 0  # a mask within `unacked`


class PendingWindow:
    """The unsettled entries of one writer. Masks have bit `i` for ensemble index `i`."""

    __slots__ = (
        "_deferred_sync", "_optional", "_skipped", "_slack", "_write_masks", "_write_quorum", "accept", "acked_times",
        "head", "lac", "lap", "length", "now", "open", "paused", "unsettled_bytes",
    )  # fmt: skip

    def __init__(
        self, distribution: Distribution, *, last_entry_id: int = -1, length: int = 0, deferred_sync: bool = False
    ) -> None:
        """`last_entry_id` and `length`: where writing begins, as a recovering client found it."""
        self._write_masks = distribution.masks
        self._write_quorum = distribution.write_quorum
        self._slack = distribution.write_quorum - distribution.ack_quorum
        self._deferred_sync = deferred_sync
        self._skipped = 0  # mask of the indexes from which no response is expected
        self._optional = 0  # mask of those for which a confirmed entry does not wait
        self.open: dict[int, PendingAdd] = {}
        """Unsettled entries by id, in the order of sending. Read only."""
        self.acked_times = [_NEVER] * distribution.ensemble_size
        """By index: the latest push time that it acked since its last `resend`. Older unanswered adds are overtaken."""
        self.accept: Callable[[int], bool] | None = None
        """A further condition on the mask of acks before an entry is complete (fault domains)."""
        self.paused = False
        """An ensemble change is running, so nothing is confirmed."""
        self.now = 0.0
        """The time of the next push. Set by the caller; never decreases."""
        self.lap = last_entry_id
        """Last add pushed: the highest id assigned."""
        self.head = last_entry_id
        """The last confirmed entry."""
        self.lac = last_entry_id
        """Last add confirmed: `head`, except that with DEFERRED_SYNC only `synced` advances it."""
        self.length = length
        """Payload bytes of the ledger, pending entries included."""
        self.unsettled_bytes = 0
        """Bytes of the frames of unsettled entries."""

    @property
    def pending(self) -> list[int]:
        """Unconfirmed ids, ascending."""
        return sorted([entry_id for entry_id in self.open if entry_id > self.head])

    def frame(self, entry_id: int) -> bytes:
        """The frame of an unsettled entry."""
        return self.open[entry_id].frame

    def write_mask(self, entry_id: int) -> int:
        """The write set of an entry."""
        return self._write_masks[entry_id % len(self._write_masks)]

    # --- the normal path ---

    def check_id(self, entry_id: int) -> int:
        """For an advanced writer: 0 if the id may be pushed, else the error code."""
        if entry_id < 0:
            return IncorrectParameterError.code
        if entry_id <= self.head or entry_id in self.open:
            return DuplicateEntryIdError.code
        return OK

    def push(self, entry_id: int, size: int, frame: bytes, waiter: Waiter | None = None) -> None:
        """Record an entry of `size` payload bytes that is being sent. `check_id` must allow its id."""
        if entry_id > self.lap:
            self.lap = entry_id
        else:
            assert self.check_id(entry_id) == OK, self
        add = PendingAdd(size, self.now, frame, waiter, self.write_mask(entry_id), self._write_quorum)
        add.failed = add.unacked & self._skipped
        self.open[entry_id] = add
        self.length += size
        self.unsettled_bytes += len(frame)

    def ack(self, index: int, entry_ids: list[int]) -> bool:
        """The bookie at `index` has stored these entries. Returns whether `confirm` must be called.

        Every acknowledgement enters here. Unknown and repeated ids are ignored; an ack after a failure counts.
        """
        bit = 1 << index
        latest = self.acked_times[index]
        has_quorum = False
        for entry_id in entry_ids:
            add = self.open.get(entry_id)
            if add is None or not add.unacked & bit:
                continue
            add.unacked ^= bit
            add.missing -= 1
            add.failed &= add.unacked
            if add.time > latest:
                latest = self.acked_times[index] = add.time
            if entry_id <= self.head:
                self._settle_if_answered(entry_id, add)
            elif add.missing <= self._slack:
                has_quorum = True
        return has_quorum

    def confirm(self) -> int:
        """Confirm the complete entries that follow `head`, and resolve their waiters. Returns how many there were."""
        if self.paused:
            return 0
        before, last = self.head, self._last_complete()
        assert before <= last <= self.lap, self
        self.head = last
        if not self._deferred_sync:
            self.lac = last
        for entry_id in range(before + 1, last + 1):
            add = self.open[entry_id]
            waiter, add.waiter = add.waiter, None
            if waiter is not None and not waiter.done():
                waiter.set_result(entry_id)
            add.failed |= add.unacked & self._optional
            self._settle_if_answered(entry_id, add)
        return last - before

    def _last_complete(self) -> int:
        """How far `head` may advance. Changes nothing, because `accept` may raise."""
        last = self.head
        while last < self.lap:
            add = self.open.get(last + 1)
            if add is None or not self._complete(last + 1, add.unacked, add.missing):
                break
            last += 1
        return last

    def _complete(self, entry_id: int, unacked: int, missing: int) -> bool:
        accept = self.accept
        return missing <= self._slack and (accept is None or accept(self.write_mask(entry_id) & ~unacked))

    def _settle_if_answered(self, entry_id: int, add: PendingAdd) -> None:
        if add.unacked == add.failed:
            assert entry_id <= self.head, self
            del self.open[entry_id]
            self.unsettled_bytes -= len(add.frame)

    def synced(self, entry_id: int) -> None:
        """`force` made everything up to `entry_id` durable: advance the LAC of a DEFERRED_SYNC writer."""
        assert entry_id <= self.head, f"synced {entry_id}: {self}"
        self.lac = max(self.lac, entry_id)

    # --- failures ---

    def fail(self, index: int, entry_ids: Iterable[int]) -> tuple[int, list[int]]:
        """The bookie at `index` refused these entries, or will not respond.

        Returns how many of them were unanswered there, and which of those are incomplete. Other ids are ignored.
        """
        bit = 1 << index
        marked = 0
        incomplete = []
        for entry_id in entry_ids:
            add = self.open.get(entry_id)
            if add is None or not add.unacked & ~add.failed & bit:
                continue
            marked += 1
            add.failed |= bit
            if entry_id <= self.head:
                self._settle_if_answered(entry_id, add)
            elif not self._complete(entry_id, add.unacked, add.missing):
                incomplete.append(entry_id)
        return marked, incomplete

    def unanswered(self, index: int) -> list[int]:
        """Ids that `index` has neither acked nor failed, in the order of sending."""
        return self.unanswered_before(index, float("inf"))

    def unanswered_before(self, index: int, time: float) -> list[int]:
        """Those of `unanswered(index)` that were pushed before `time`."""
        found = []
        for entry_id, add in self.open.items():
            if add.time >= time:
                break
            if add.unacked & ~add.failed & (1 << index):
                found.append(entry_id)
        return found

    def any_before(self, time: float) -> bool:
        """Whether an unsettled entry was pushed before `time`."""
        for oldest in self.open.values():
            return oldest.time < time
        return False

    def overdue(self, sent_before: float) -> int | None:
        """An incomplete entry that was pushed at or before this time, if there is one."""
        for entry_id, add in self.open.items():
            if add.time > sent_before:
                break
            if entry_id > self.head and not self._complete(entry_id, add.unacked, add.missing):
                return entry_id
        return None

    def failed_indexes(self, entry_id: int) -> list[int]:
        """Indexes that failed an entry."""
        add = self.open.get(entry_id)
        return [] if add is None else _indexes(add.failed)

    def hopeless(self, entry_id: int) -> bool:
        """Whether so many indexes failed an entry that the others cannot form its ack quorum."""
        return len(self.failed_indexes(entry_id)) > self._slack

    # --- ensemble changes ---

    def can_skip(self, indexes: Iterable[int]) -> bool:
        """Whether every write set reaches its ack quorum without these indexes."""
        skipped = mask_of(indexes)
        absent = [mask & skipped for mask in self._write_masks]
        return all(self._complete(entry_id, mask, mask.bit_count()) for entry_id, mask in enumerate(absent))

    def skip(self, indexes: Iterable[int]) -> None:
        """Expect no response from exactly these indexes: unanswered and future entries count as failed there."""
        self._skipped = mask_of(indexes)
        for index in _indexes(self._skipped):
            self.fail(index, self.unanswered(index))

    def make_optional(self, mask: int) -> None:
        """Let confirmed entries wait for all indexes but these. Pending entries may still need them."""
        self._optional = mask
        for entry_id, add in list(self.open.items()) if mask else []:
            if entry_id <= self.head:
                add.failed |= add.unacked & mask
                self._settle_if_answered(entry_id, add)

    def revoke(self, indexes: Iterable[int]) -> None:
        """These bookies were replaced: pending entries lose their acks, and confirmed ones stop waiting for them."""
        replaced = mask_of(indexes)
        for entry_id, add in list(self.open.items()):
            if entry_id > self.head:
                add.unacked |= replaced & self.write_mask(entry_id)
                add.missing = add.unacked.bit_count()
                add.failed &= ~replaced
            else:
                add.failed |= add.unacked & replaced
                self._settle_if_answered(entry_id, add)

    def resend(self, index: int) -> list[int]:
        """Entries to send to `index` again, in order: pending ones that it has not acked, and unanswered ones."""
        self.acked_times[index] = _NEVER
        for entry_id, add in self.open.items():
            if entry_id > self.head:
                add.failed &= ~(1 << index)
        return self.unanswered(index)

    # --- the end ---

    def shrink(self) -> None:
        """Release the memory of an empty window."""
        assert not self.open, self
        self.open = {}

    def drain(self) -> dict[int, Waiter | None]:
        """Remove all pending entries, also from `length`. Returns their waiters by ascending id."""
        waiters = {}
        for entry_id in self.pending:
            add = self.open.pop(entry_id)
            waiters[entry_id] = add.waiter
            self.length -= add.size
            self.unsettled_bytes -= len(add.frame)
        self.lap = self.head
        return waiters

    # --- checks and reports ---

    def acked(self, entry_id: int) -> list[int]:
        """Indexes that acked an unsettled entry."""
        return _indexes(self.write_mask(entry_id) & ~self.open[entry_id].unacked)

    def __str__(self) -> str:
        """One line, such as `lac=7 head=9 lap=12 length=130 open=[9:aa. 10:a.f 12:-..]`; see `answers`."""
        shown = [f"{entry_id}:{self.answers(entry_id)}" for entry_id in list(self.open)[:SHOWN]]
        if len(self.open) > SHOWN:
            shown.append(f"and {len(self.open) - SHOWN} more")
        return f"lac={self.lac} head={self.head} lap={self.lap} length={self.length} open=[{' '.join(shown)}]"

    def answers(self, entry_id: int) -> str:
        """By index: acked (`a`), failed (`f`), awaited (`.`) or outside the write set (`-`). Empty once settled."""
        add = self.open.get(entry_id)
        if add is None:
            return ""
        marks = ["-"] * len(self._write_masks)
        for index in _indexes(self.write_mask(entry_id)):
            marks[index] = "f" if add.failed >> index & 1 else "." if add.unacked >> index & 1 else "a"
        return "".join(marks)

    def check(self) -> None:
        """Assert the invariants that hold between any two calls. Takes linear time."""
        assert self.lac <= self.head <= self.lap, f"lac <= head <= lap: {self}"
        assert self._deferred_sync or self.lac == self.head, f"the LAC follows the head: {self}"
        size, time = 0, _NEVER
        for entry_id, add in self.open.items():
            assert entry_id <= self.lap, f"each entry was pushed: {self}"
            assert add.time >= time, f"times ascend: {self}"
            assert not add.unacked & ~self.write_mask(entry_id), f"unacked inside its write set: {self}"
            assert add.missing == add.unacked.bit_count(), f"the count matches the mask: {self}"
            assert not add.failed & ~add.unacked, f"failed only where unacked: {self}"
            assert entry_id > self.head or add.unacked != add.failed, f"settled entries are removed: {self}"
            size, time = size + len(add.frame), add.time
        assert self.unsettled_bytes == size, f"bytes: {self}"
        assert max([time, *self.acked_times]) <= self.now, f"no time is in the future: {self}"


def mask_of(indexes: Iterable[int]) -> int:
    """The mask with the bits of these ensemble indexes."""
    mask = 0
    for index in indexes:
        mask |= 1 << index
    return mask


def _indexes(mask: int) -> list[int]:
    return [index for index in range(mask.bit_length()) if mask >> index & 1]
