"""Closes a ledger that has permanently lost too many bookies for recovery, at an operator's request.

Recovery cannot find a ledger's end once a whole ack quorum of a write set is gone, so the ledger could never be closed
or re-replicated. Here every surviving bookie of the last ensemble is fenced, and the ledger is closed at the highest
entry that any of them holds. Nothing that survives is cut off. Later entries that only the lost bookies held are lost,
even if they were acknowledged.
"""

from __future__ import annotations

from collections.abc import Collection

from ..client.context import ClientContext
from ..client.reads.replicas import Replicas
from ..client.wire.results import EXPLICIT_NEGATIVES, OK, READ, result_code
from ..errors import IllegalOpError, from_code
from ..metadata.api import MetadataDriver
from ..metadata.ledger_metadata import LedgerMetadata
from ..protocol.digest import master_key
from ..protocol.entry import entry_id_of, length_of
from ..protocol.messages import Flags, ReadRequest, ReadResponse
from ..types import BookieId
from .checker import digest_of
from .copying.sources import Sources
from .fragments import fragments_of


def beyond_recovery(record: LedgerMetadata, lost: Collection[BookieId]) -> bool:
    """Return whether a ledger is not closed and cannot be recovered, because an ack quorum of its bookies is lost."""
    last = fragments_of(record, -1)[-1]
    survivors = last.fewest_copies(set(last.ensemble).difference(lost))
    return not record.closed and record.write_quorum - survivors >= record.ack_quorum


async def close_unrecoverable(
    driver: MetadataDriver, context: ClientContext, ledger_id: int, lost: Collection[BookieId], *, dry_run: bool
) -> LedgerMetadata | None:
    """Close the ledger at its last surviving entry; return the new metadata, or None if normal recovery can close it.

    Raises `IllegalOpError` if a lost bookie is running, `BKError` if a survivor fails, `MetadataError`.
    """
    current = await driver.ledgers.read(ledger_id)
    record = current.value
    if not beyond_recovery(record, lost):
        return None
    replicas = Replicas(context, record, digest_of(record))
    for bookie in lost:
        if await driver.registration.is_registered(bookie) or not (await replicas.one(bookie, 0)).transient:
            raise IllegalOpError(f"bookie {bookie} is running, so its entries are not lost; name only lost bookies")
    survivors = [bookie for bookie in record.last_ensemble[1] if bookie not in lost]
    end = await _end(context, replicas, survivors, fence=False)
    if not dry_run:
        # Both writes are conditional, so a stale read or a concurrent change fails the command.
        current = await driver.ledgers.write(ledger_id, record.in_recovery(), current.version)
        end = await _end(context, replicas, survivors, fence=True)
        await driver.ledgers.write(ledger_id, record.close(*end), current.version)
        await driver.underreplication.mark(ledger_id, record.last_ensemble[1])  # survivors may lack the last entries
    return record.close(*end)


async def _end(
    context: ClientContext, replicas: Replicas, survivors: Collection[BookieId], *, fence: bool
) -> tuple[int, int]:
    """Return the highest entry id that a surviving bookie holds, and the ledger's length up to that entry."""
    record = replicas.metadata
    flags, key = (int(Flags.DO_FENCING), master_key(record.password or b"")) if fence else (0, None)
    end = (-1, 0)
    for bookie in survivors:
        response = await context.bookies.request(bookie, ReadRequest(record.ledger_id, -1, flags, key))
        assert isinstance(response, ReadResponse)
        code, entry = result_code(response.status, READ), response.entry or b""
        if code == OK:
            digest_of(record).verify(record.ledger_id, None, entry)
            end = max(end, (entry_id_of(entry), length_of(entry)))
        elif code not in EXPLICIT_NEGATIVES:
            raise from_code(code, ledger_id=record.ledger_id, bookie=bookie)
    confirmed = record.last_ensemble[0] - 1  # by the ensemble change
    if end[0] >= confirmed:
        return end
    entries = await Sources(context, replicas, fragments_of(record, -1)[-2], ()).read([confirmed])
    return confirmed, length_of(entries[confirmed])
