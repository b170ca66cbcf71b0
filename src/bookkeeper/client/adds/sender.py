"""What a writer does for every entry: encode it, send it to its write set, and count the acknowledgements.

`AddSender.push` records an entry in the `PendingWindow` and sends it through one `AddChannel` per bookie. Responses
return to `AddSender.on_add_responses`, which completes the futures of the entries that are now confirmed.

A frame is encoded once: all bookies of the write set, and later their replacements, get the same bytes. Failures go to
`AddPipeline`. This module is compiled with mypyc. The pipeline is not, because compiled code would turn an error code
that carries a message (`ExplainedCode`) into a plain int.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol, final

from ...errors import BKError
from ...protocol.codec import AddEncoder
from ...quorum.ensemble import EnsembleKeeper
from ...quorum.window import Waiter, mask_of
from ...runtime.awake import SharedClock
from ...types import BookieId
from ..wire.add_channel import AddChannel, AddRoute, RoutedConnection
from .optional_copies import OptionalCopies
from .waiters import Flushes


class Supervisor(Protocol):
    """What an `AddSender` needs from its `AddPipeline`: channels to bookies, and handlers for failures and progress."""

    def open_channel(self, bookie: BookieId) -> AddChannel: ...
    def optional_copies(self) -> OptionalCopies: ...
    def before_push(self) -> None: ...
    def on_refusals(self, bookie: BookieId, failed: list[tuple[int, int]]) -> None: ...
    def on_channel_lost(self, bookie: BookieId, error: BKError) -> None: ...
    def on_unexpected(self, error: Exception) -> None: ...
    def on_progress(self) -> None: ...
    def on_watched(self, connection: RoutedConnection, master_key: bytes) -> None: ...


@final
class AddSender:
    """Sends one writer's entries to its ensemble, and processes the bookies' responses, which it receives through the
    `AddSink` callback interface."""

    __slots__ = (
        "_change_due", "_channels", "_clock", "_copies", "_encoder", "_excluded", "_index_of", "_keeper", "_ledger_id",
        "_optional", "_supervisor", "_window", "abandoned", "closed", "fixed_lac", "flushes", "on_confirmed",
        "on_lac", "waiting",
    )  # fmt: skip

    def __init__(
        self, ledger_id: int, keeper: EnsembleKeeper, encoder: AddEncoder, clock: SharedClock, supervisor: Supervisor
    ) -> None:
        """Call `open_channels` before the first `push`."""
        self._window = keeper.window
        self._index_of = keeper.index_of
        self.closed = False
        self._change_due = False  # bookies that failed late must be replaced before the next push
        self.abandoned = False
        """Whether the writer was garbage collected, so that sending should stop once no add is pending."""
        self.waiting = 0
        """The number of appends blocked by backpressure. `AppendGate` updates it."""
        self.flushes: Flushes | None = None
        self.on_confirmed: Callable[[range], None] | None = None
        self.on_lac: Callable[[], None] | None = None
        """Called whenever the LAC may have advanced. Set only if the ledger has been watched."""
        self.fixed_lac: int | None = None
        """Overrides the LAC sent with every entry. Ledger recovery sets it to the LAC that it found when fencing."""
        self._channels: list[AddChannel] = []  # by ensemble index
        self._excluded = 0  # mask of the indexes that are being replaced, skipped or optional
        self._optional = 0  # mask of those that get their entries through `_copies`
        self._copies: OptionalCopies | None = None
        self._ledger_id = ledger_id
        self._encoder = encoder
        self._clock = clock
        self._keeper = keeper
        self._supervisor = supervisor

    def push(self, payload: bytes, waiter: Waiter | None = None, chosen_id: int | None = None) -> int:
        """Send an entry to its write set and return its id. `waiter` receives the id when the entry is confirmed.

        Only `LedgerAdvWriter` passes `chosen_id`. Raises `LedgerClosedError` or `ClientClosedError` once stopped.
        """
        if self._change_due or self.closed:
            self._supervisor.before_push()
            assert not self.closed
        window = self._window
        entry_id = window.lap + 1 if chosen_id is None else chosen_id
        lac = window.lac if self.fixed_lac is None else self.fixed_lac
        frame = self._encoder.encode(self._ledger_id, entry_id, lac, window.length + len(payload), payload)
        window.now = float(self._clock.tick)
        window.push(entry_id, len(payload), frame, waiter)
        targets = window.write_mask(entry_id) & ~self._excluded
        for channel in self._channels:
            if targets & 1:
                channel.send(frame)
            targets >>= 1
        assert not targets, "every index has a channel"
        if self._copies is not None:
            self._copies.offer(entry_id, window.write_mask(entry_id))
        return entry_id

    def on_add_responses(self, bookie: BookieId, acked: list[int], failed: list[tuple[int, int]]) -> None:
        """Process a bookie's responses to adds, unless the bookie has left the ensemble.

        `acked` has entry ids, and `failed` has (entry id, error code) pairs. Acknowledgements are handled first.
        """
        index = self._index_of(bookie)
        if index is None or self.closed:
            return
        try:
            if self._window.ack(index, acked):
                self._confirm()
            if failed:
                self._supervisor.on_refusals(bookie, failed)
        except Exception as error:
            self._supervisor.on_unexpected(error)
        if self.waiting or self.abandoned:
            self._supervisor.on_progress()

    def _confirm(self) -> None:
        count = self._window.confirm()
        if not count:
            return
        head = self._window.head
        if self.flushes is not None:
            self.flushes.confirmed(head)
        if self.on_confirmed is not None:
            self.on_confirmed(range(head + 1 - count, head + 1))
        if self.on_lac is not None:
            self.on_lac()

    def on_channel_lost(self, bookie: BookieId, error: BKError) -> None:
        self._supervisor.on_channel_lost(bookie, error)

    def on_writable(self, bookie: BookieId) -> None:  # noqa: ARG002
        if self._copies is not None:
            self._copies.send()
        self._supervisor.on_progress()

    def on_watched(self, connection: RoutedConnection) -> None:
        if self.fixed_lac is None:  # the entries of a recovery are not confirmed until the ledger is closed
            self._supervisor.on_watched(connection, self._encoder.master_key)

    def writable(self) -> bool:
        """Whether the send buffers are below their high-water mark, except for optional ones that no quorum needs."""
        full = mask_of([index for index, channel in enumerate(self._channels) if not channel.writable])
        if full & ~self._excluded:
            return False
        return self._copies is None or not full & self._optional or self._copies.is_dispensable(full)

    def follow_keeper(self) -> None:
        """Reload from the `EnsembleKeeper` which bookies have failed and must get no entries. Call after any change."""
        keeper = self._keeper
        self._change_due = bool(keeper.delayed)
        self._index_of = keeper.index_of
        failed = mask_of(keeper.held) | mask_of(keeper.skipped)
        self._optional = keeper.optional & ~failed
        self._excluded = failed | self._optional
        if self._optional or self._copies is not None:
            copies = self._copies or self._supervisor.optional_copies()
            copies.follow(self._channels, self._optional, failed)
            self._copies = copies if self._optional else None

    def open_channels(self) -> None:
        """Open a channel for this writer's adds to each new bookie of the ensemble, and close those to former
        members."""
        assert not self.closed
        unused = {channel.bookie: channel for channel in self._channels}
        self._channels = [
            unused.pop(bookie) if bookie in unused else self._supervisor.open_channel(bookie)
            for bookie in self._keeper.ensemble
        ]
        for channel in self._channels:
            channel.set_ensemble(self._keeper.ensemble)
        for channel in unused.values():
            channel.close()
        self.follow_keeper()

    def watch_routes(self, on_route: Callable[[AddRoute], None]) -> None:
        """Report each new route to a bookie of the current ensemble."""
        for channel in self._channels:
            channel.on_route = on_route

    def resend(self, indexes: Sequence[int]) -> None:
        """Resend unacknowledged entries to the bookies at these ensemble indexes. Then complete the appends that
        reached their ack quorum during the ensemble change."""
        self.open_channels()
        for index in indexes:
            entry_ids = self._window.resend(index)
            if self._copies is not None and self._optional >> index & 1:
                self._copies.restart(index, entry_ids)
                continue
            for entry_id in entry_ids:
                self._channels[index].send(self._window.frame(entry_id))
        self._confirm()

    def close(self) -> None:
        """Stop sending this writer's adds to its bookies. Pending entries that are still queued are not sent."""
        self.closed = True
        if self._copies is not None:
            self._copies.close()
        pending = self._window.pending
        for channel in self._channels:
            for entry_id in pending:
                channel.cancel(self._window.frame(entry_id))
            channel.close()
