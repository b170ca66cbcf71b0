"""Columnar batches as single messages, to compare them with what the single-message decoders return."""

from __future__ import annotations

from dataclasses import replace

from bookkeeper.protocol.batches import Acks, AddBatch, ReadBatch
from bookkeeper.protocol.entry import lac_of
from bookkeeper.protocol.messages import V3, AddRequest, AddResponse, ReadRequest, ReadResponse


def messages_of(batch, version=V3):
    """`version` is for `ReadResults`, which has none of its own."""
    if isinstance(batch, AddBatch):
        assert list(batch.lacs) == [*map(lac_of, batch.entries)]
        assert batch.size == sum(map(len, batch.entries))
        rows = zip(batch.ledger_ids, batch.entry_ids, batch.entries, batch.master_keys, batch.txn_ids, strict=True)
        flags = batch.flags, batch.write_flags
        return [AddRequest(*row, *flags, txn_id=txn_id % 2**64, version=batch.version) for *row, txn_id in rows]
    if isinstance(batch, Acks):
        return [AddResponse(0, *ids) for ids in zip(batch.ledger_ids, batch.entry_ids, strict=True)]
    if isinstance(batch, ReadBatch):
        rows = zip(batch.entry_ids, batch.txn_ids, strict=True)
        return [ReadRequest(batch.ledger_id, entry_id, txn_id=txn, version=batch.version) for entry_id, txn in rows]
    rows = zip(batch.ledger_ids, batch.entry_ids, batch.entries, batch.lacs, batch.txn_ids, strict=True)
    return [ReadResponse(0, *row, txn_id=txn_id, version=version) for *row, txn_id in rows]


def without_priority(request):
    """A batch keeps only `Flags.HIGH_PRIORITY`, not the number."""
    return replace(request, priority=0)
