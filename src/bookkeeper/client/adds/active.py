"""Holds the resources that a writer needs only while appending, so that an idle writer can release them.

A process may keep 100,000 ledgers open and write to few of them. So channels to bookies, timers and backpressure state
are created by an append, and released after `IDLE_TICKS` without one. `PendingWindow` and `EnsembleKeeper` are kept.

Nothing is released while an add, an ensemble change or an explicit LAC is outstanding, so no state is lost.
"""

from __future__ import annotations

from ...protocol.digest import Digest
from ...quorum.distribution import Distribution
from ...quorum.ensemble import EnsembleKeeper
from ...types import WriteFlag
from ..context import ClientContext
from .encoding import add_encoder
from .explicit_lac import ExplicitLac
from .gate import AppendGate
from .pipeline import AddOwner, AddPipeline


class ActiveWriter:
    """The parts that a writer needs only while appending: add sending, backpressure and explicit LAC sending."""

    __slots__ = ("adds", "explicit_lac", "gate", "sender")

    def __init__(
        self,
        context: ClientContext,
        ledger_id: int,
        distribution: Distribution,
        keeper: EnsembleKeeper,
        owner: AddOwner,
        digest: Digest,
        master_key: bytes,
        *,
        version: int,
        write_flags: WriteFlag,
        high_priority: bool = False,
    ) -> None:
        """Allocate what a writer needs to start or resume appending. `keeper` holds its last entry id and LAC."""
        config = context.config
        adds = self.adds = AddPipeline(
            context,
            ledger_id,
            distribution,
            keeper,
            owner,
            add_encoder(version, digest, master_key, write_flags=write_flags, high_priority=high_priority),
            version=version,
            quorum_timeout=config.addEntryQuorumTimeoutSec,
        )
        adds.placement = context.placement_for(high_priority)
        sender = self.sender = adds.sender
        blocked = context.send_scheduler.blocked
        self.gate = AppendGate(context.runtime, config, keeper.window, sender.writable, blocked, sender)
        adds.on_capacity = self.gate.progress
        self.explicit_lac = ExplicitLac(context, ledger_id, distribution, digest, master_key, adds)
        self.explicit_lac.start()

    @property
    def is_idle(self) -> bool:
        """Whether no add is in flight or waiting, and no ensemble change or explicit LAC is due."""
        return self.adds.is_idle and not self.gate.waiting and self.explicit_lac.is_idle

    def release(self) -> None:
        """Close the channels of an idle writer."""
        self.explicit_lac.stop()
        self.adds.release()
        self.adds.window.shrink()

    def stop(self, code: int) -> None:
        """Refuse further appends, and fail pending ones with `code`."""
        self.explicit_lac.stop()
        self.adds.stop(code)
        self.gate.close(self.adds.refusal)
