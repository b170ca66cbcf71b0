"""The state machine of a writer (spec client §5.6, §8). To *seal* a ledger is to store it as closed in its metadata.

open       accepts appends
unable     its write flags need a protocol version that is disabled; the first append stops it
draining   `close(drain=True)` is waiting for pending appends; new ones are refused
sealing    the ledger is being closed at the last confirmed entry
sealed     the ledger is closed at that entry
unsealed   the metadata store was unreachable; the next `close` retries
contested  another client closed the ledger at a different entry, or deleted it
withdrawn  stopped without closing, because the ledger is in recovery or the client was closed
"""

from __future__ import annotations

from enum import Enum

from ...runtime.transitions import Transitions


class WriterState(Enum):
    """A writer's stage in its life cycle, from accepting appends to having closed or given up its ledger."""

    OPEN = "open"
    UNABLE = "unable"
    DRAINING = "draining"
    SEALING = "sealing"
    SEALED = "sealed"
    UNSEALED = "unsealed"
    CONTESTED = "contested"
    WITHDRAWN = "withdrawn"

    @property
    def ended(self) -> bool:
        """Whether the writer has permanently stopped accepting appends."""
        return self not in _ALIVE


class WriterEvent(Enum):
    """The events that change a writer's state."""

    DRAIN = "drain"
    """`close` starts waiting for pending appends."""
    STAY = "stay"
    """The close was called off: every `close` call waiting for pending appends was cancelled."""
    SEAL = "seal"
    """The writer starts to close its ledger, because `close` was called or a fatal error occurred."""
    STORED = "stored"
    """The metadata store recorded the ledger as closed at this writer's last entry and length."""
    NO_STORE = "no store"
    """The metadata store could not be reached."""
    REFUSED = "refused"
    """The metadata store rejected the close."""
    WITHDRAW = "withdraw"
    """The writer stops without closing its ledger, because the ledger is in recovery or the client is closed."""


_ALIVE = frozenset((WriterState.OPEN, WriterState.UNABLE, WriterState.DRAINING))

WRITER_TRANSITIONS = Transitions(
    "writer",
    WriterState,
    WriterEvent,
    {
        WriterState.OPEN: {
            WriterEvent.DRAIN: WriterState.DRAINING,
            WriterEvent.SEAL: WriterState.SEALING,
            WriterEvent.WITHDRAW: WriterState.WITHDRAWN,
        },
        WriterState.UNABLE: {
            WriterEvent.DRAIN: WriterState.UNABLE,
            WriterEvent.SEAL: WriterState.SEALING,
            WriterEvent.WITHDRAW: WriterState.WITHDRAWN,
        },
        WriterState.DRAINING: {
            WriterEvent.DRAIN: WriterState.DRAINING,
            WriterEvent.STAY: WriterState.OPEN,
            WriterEvent.SEAL: WriterState.SEALING,
            WriterEvent.WITHDRAW: WriterState.WITHDRAWN,
        },
        WriterState.SEALING: {
            WriterEvent.DRAIN: WriterState.SEALING,
            WriterEvent.SEAL: WriterState.SEALING,
            WriterEvent.STORED: WriterState.SEALED,
            WriterEvent.NO_STORE: WriterState.UNSEALED,
            WriterEvent.REFUSED: WriterState.CONTESTED,
            WriterEvent.WITHDRAW: WriterState.WITHDRAWN,
        },
        WriterState.SEALED: {
            WriterEvent.DRAIN: WriterState.SEALED,
            WriterEvent.SEAL: WriterState.SEALED,
        },
        WriterState.UNSEALED: {
            WriterEvent.DRAIN: WriterState.UNSEALED,
            WriterEvent.SEAL: WriterState.SEALING,
        },
        WriterState.CONTESTED: {
            WriterEvent.DRAIN: WriterState.CONTESTED,
            WriterEvent.SEAL: WriterState.CONTESTED,
        },
        WriterState.WITHDRAWN: {
            WriterEvent.DRAIN: WriterState.WITHDRAWN,
            WriterEvent.SEAL: WriterState.WITHDRAWN,
        },
    },
)
