"""Backup and restore primitives over a record store (`metadata.api.RestoreStore`)."""

from __future__ import annotations

from collections.abc import Sequence

from ...api import LedgerLayout
from ...formats.layout import encode_layout
from ..id_blocks import BLOCK_BITS, unused_block
from ..identity import ClusterMismatch
from .cluster import LAYOUT
from .ledgers import ID_COUNTER, ledger_key, next_id_of
from .store import Table, Transaction
from .store_client import INSTANCE_ID, StoreClient, instance_of


class Restores:
    """Exports and imports ledgers, and resets the instance id and the id counter (implements `RestoreStore`)."""

    directory = "/.restore"
    id_warning: str | None = None

    def __init__(self, link: StoreClient, layout: LedgerLayout) -> None:
        self._link = link
        self._layout = encode_layout(layout)

    async def next_id(self) -> int:
        return await self._link.read("restores.next_id", next_id_of)

    async def skip_ids(self, issued: int, held: Sequence[int] = ()) -> None:
        now_ms = self._link.runtime.wall_ms()

        def skip(tx: Transaction) -> None:
            block = unused_block(max(issued, next_id_of(tx), tx.id_high_water()), held, now_ms)
            tx.put(Table.CLUSTER, ID_COUNTER, b"%d" % (block << BLOCK_BITS))

        await self._link.change("restores.skip_ids", skip)

    async def export_ledger(self, ledger_id: int) -> tuple[bytes, int] | None:
        record = await self._link.get("restores.export", Table.LEDGERS, ledger_key(ledger_id))
        return None if record is None else (record.data, record.ctime_ms)

    async def import_ledger(self, ledger_id: int, data: bytes) -> None:
        await self._link.change("restores.import", lambda tx: tx.put(Table.LEDGERS, ledger_key(ledger_id), data))

    async def set_instance_id(self, expected: str | None, instance_id: str) -> None:
        def swap(tx: Transaction) -> None:
            if instance_of(tx) not in (expected, instance_id):
                raise ClusterMismatch("another process changed the instance id during the restore")
            tx.put(Table.CLUSTER, INSTANCE_ID, instance_id.encode())

        await self._link.change("restores.set_instance_id", swap, any_cluster=True)
        self._link.pin.instance_id = instance_id

    async def prepare(self, source: LedgerLayout | None) -> None:  # noqa: ARG002  (these stores have one layout)
        await self._link.change("restores.prepare", lambda tx: tx.put(Table.CLUSTER, LAYOUT, self._layout))
