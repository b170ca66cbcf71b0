"""Records a destructive command's cluster and ledgers before the user confirms, to detect a replacement meanwhile."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from ..errors import CorruptMetadata, MetadataError, NoSuchLedger
from ..metadata.ledger_metadata import LedgerMetadata, same_ledger
from ..metadata.update import remove_ledger
from .output import print_notice
from .session import Access, Session, Target, run_on_cluster
from .settings import ClusterOptions


class LedgerTargets:
    """The ledgers to delete, with their metadata from before the confirmation prompt, to detect reused ids."""

    def __init__(self, target: Target, ledger_ids: Sequence[int]) -> None:
        self._ledger_ids = ledger_ids
        self._found: dict[int, LedgerMetadata] = {}
        run_on_cluster(target, self._read)

    async def _read(self, session: Session) -> None:
        for ledger_id in self._ledger_ids:
            with suppress(NoSuchLedger, CorruptMetadata):
                self._found[ledger_id] = (await session.driver.ledgers.read(ledger_id, fresh=True)).value

    def _was_found(self, record: LedgerMetadata) -> bool:
        return record.ledger_id in self._found and same_ledger(self._found[record.ledger_id], record)

    async def delete(self, session: Session) -> None:
        """Delete the ledgers that the user confirmed. Raises `MetadataError` if an id now belongs to another ledger."""
        for ledger_id in self._ledger_ids:
            if not await remove_ledger(session.driver.ledgers, ledger_id, self._was_found):
                raise MetadataError(f"ledger {ledger_id} was created while this command ran, so it is kept")


def announce(cluster: ClusterOptions, what: str, access: Access = Access.METADATA) -> Target:
    """Print what a command is about to change in which cluster, even with --force. Return the cluster's identity."""
    cluster.target()
    target = run_on_cluster(cluster, lambda session: Target.read(cluster, session.driver), access)
    if target.exists:
        print_notice(f"target: {what} in {target}")
    return target
