"""A bookie's part in a cut, the consistent snapshot from which another site can start (spec sites §2).

The bookie notes the highest entry id that it has accepted for each ledger. A *hold* fixes those ends, and withholds the
acknowledgement of every later add until its release. So while a hold lasts, this bookie has acknowledged nothing beyond
the ends. Adds are stored and synced as usual meanwhile, so a hold that is shorter than a sync delays nobody.

Nothing is noted until the first request, so a cluster without a bucket does no such work.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, final

from ...protocol.batches import AddBatch
from ...protocol.cut_ends import MAX_LEDGERS, encode_ends
from ...protocol.messages import CutResponse, Status
from ...runtime import Runtime, TimerHandle

MAX_HOLD_SECONDS: Final = 0.5
"""The longest hold, whatever a request asks for."""


@final
class _Hold:
    def __init__(self, number: int, ends: dict[int, int], timer: TimerHandle) -> None:
        self.number = number
        self.ends = ends
        self.timer = timer
        self.withheld: list[Callable[[], None]] = []  # bounded by the permits of adds


@final
class Cuts:
    """The ends of the ledgers that have had adds since the last release, and the hold in effect."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._ends: dict[int, int] | None = None  # None while adds go unnoted
        self._serial = 0
        self._hold: _Hold | None = None

    def note(self, batch: AddBatch, acknowledge: Callable[[], None]) -> Callable[[], None]:
        """Note adds that were accepted. Returns what to call in place of `acknowledge` once they are durable."""
        ends = self._ends
        if ends is not None:
            entry_ids = batch.entry_ids
            for row, ledger_id in enumerate(batch.ledger_ids):
                if entry_ids[row] > ends.get(ledger_id, -1):
                    ends[ledger_id] = entry_ids[row]
            if len(ends) > MAX_LEDGERS:  # nobody collects them
                self._ends = None
        if self._hold is None:
            return acknowledge
        return partial(self._acknowledge_after, self._hold, acknowledge)

    def _acknowledge_after(self, hold: _Hold, acknowledge: Callable[[], None]) -> None:
        if hold is self._hold:
            hold.withheld.append(acknowledge)
        else:
            acknowledge()

    def hold(self, number: int, seconds: float) -> None:
        """Fix the ends, and withhold later acknowledgements until the release, or for this long."""
        self._abandon()
        if self._ends is not None:
            timer = self._runtime.call_later(min(seconds, MAX_HOLD_SECONDS), self._abandon)
            self._hold = _Hold(number, self._ends, timer)
            self._ends = {}

    def release(self, number: int) -> CutResponse:
        """End the hold with this number, and hand over its ends. Without such a hold, hand over the current ends."""
        hold = self._hold
        was_held = hold is not None and hold.number == number
        if hold is not None and was_held:
            ends = hold.ends
            self._end(hold)
        else:
            self._abandon()
            ends = self._restart_noting()
        self._serial += 1
        return CutResponse(Status.EOK, self._serial, int(was_held), encode_ends(ends))

    def _restart_noting(self) -> dict[int, int]:
        ends = self._ends
        self._ends = {}
        if ends is not None:
            return ends
        self._serial = self._runtime.random("cuts").getrandbits(62)  # shows the caller that adds went unnoted
        return {}

    def _abandon(self) -> None:
        """End any hold without a release. Its ends go to the next one."""
        hold = self._hold
        if hold is None:
            return
        ends = self._ends
        if ends is not None:
            for ledger_id, entry_id in hold.ends.items():
                ends[ledger_id] = max(entry_id, ends.get(ledger_id, -1))
        self._end(hold)

    def _end(self, hold: _Hold) -> None:
        hold.timer.cancel()
        self._hold = None
        for acknowledge in hold.withheld:
            acknowledge()
