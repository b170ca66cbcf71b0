"""The base class of ledger readers and writers."""

from __future__ import annotations

from ..metadata.api import Versioned
from ..metadata.ledger_metadata import LedgerMetadata
from ..protocol.digest import Digest
from ..quorum.distribution import schedule_of
from .context import ClientContext


class LedgerHandle:
    """An open ledger with its cached metadata, digest calculator and master key.

    Updates from watches, reloads and this client's own changes can arrive in any order, so the metadata is replaced
    only by a newer version.
    """

    def __init__(
        self, context: ClientContext, metadata: Versioned[LedgerMetadata], digest: Digest, master_key: bytes
    ) -> None:
        self._context = context
        self._versioned = metadata
        self._digest = digest
        self._master_key = master_key
        value = metadata.value
        self._ledger_id = value.ledger_id
        self._distribution = schedule_of(*value.quorums)

    @property
    def id(self) -> int:
        """The ledger's id."""
        return self._ledger_id

    @property
    def metadata(self) -> LedgerMetadata:
        """The cached metadata of the ledger."""
        return self._versioned.value

    @property
    def closed(self) -> bool:
        """Whether the ledger is closed, according to the cached metadata."""
        return self._versioned.value.closed

    @property
    def versioned_metadata(self) -> Versioned[LedgerMetadata]:
        """The metadata with its version."""
        return self._versioned

    def __repr__(self) -> str:
        state = "closed" if self.closed else self.metadata.state.name.lower().replace("_", " ")
        return f"<{type(self).__name__} of ledger {self._ledger_id}: {state}{self._details()}>"

    def _details(self) -> str:
        """Text that a subclass appends to the ledger's state in `repr`."""
        return ""

    def _adopt_metadata(self, new: Versioned[LedgerMetadata]) -> bool:
        """Replace the cached metadata if `new` has a higher version. Returns whether it was replaced."""
        old = self._versioned
        if new.version <= old.version:
            return False
        self._versioned = new
        self._metadata_adopted(old.value, new.value)
        return True

    def _metadata_adopted(self, old: LedgerMetadata, new: LedgerMetadata) -> None:
        """Called after each change of `metadata`."""
