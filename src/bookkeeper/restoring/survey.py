"""Reads the labels of the ledgers that a restored store does not account for."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from ..errors import StreamMetadataError
from ..runtime.concurrency import gather_bounded
from ..streams.errors import CorruptEntryError
from ..streams.formats.entry import decode_entry
from ..streams.formats.label import Kind, Label, decode_label, is_draft
from ..streams.formats.records import CONTROL
from .ledgers import HeldLedger, HeldLedgers

log = logging.getLogger(__name__)

LEDGERS_AT_ONCE = 64


@dataclass(slots=True)
class Survey:
    """The result of examining ledgers."""

    labels: list[Label] = field(default_factory=list)
    """Oldest first."""
    confirmed: set[int] = field(default_factory=set)
    """The receipts that say that their transaction succeeded."""
    drafts: set[int] = field(default_factory=set)
    """Staged ledgers, published or not."""
    unneeded: set[int] = field(default_factory=set)
    """Empty ledgers, unfinished copies and receipts."""


async def survey(ledgers: HeldLedgers, ledger_ids: Iterable[int]) -> Survey:
    found = Survey()

    async def examine(ledger_id: int) -> None:
        try:
            await _examine(await ledgers.get(ledger_id), found)
        except CorruptEntryError:
            pass  # a plain ledger
        except StreamMetadataError as error:
            log.warning("%s; the ledger is kept", error)

    await gather_bounded(examine, sorted(ledger_ids), LEDGERS_AT_ONCE)
    found.labels.sort(key=lambda label: label.ledger_id)
    return found


async def _with_outcome(ledger: HeldLedger, label: Label) -> Label:
    """Return the last label of a decision's receipt, with the decision's streams where other labels have theirs."""
    if ledger.highest > 0 and (records := await ledger.records(1)):
        label = decode_label(records[-1], ledger.id) or label
    return replace(label, streams=label.decision.streams) if label.decision else label


async def _examine(ledger: HeldLedger, found: Survey) -> None:
    if not ledger.held:
        found.unneeded.add(ledger.id)
    if (first := await ledger.read(0)) is None:
        return
    records = decode_entry(first.payload)
    label = decode_label(records[-1], ledger.id)
    if is_draft(first.payload) and records[0].flags != CONTROL:
        found.drafts.add(ledger.id)
    elif is_draft(first.payload) and (last := await ledger.records(ledger.highest)):  # a compacted or merged copy
        label = decode_label(last[-1], ledger.id)
        if label is None:
            found.unneeded.add(ledger.id)
    if label is not None and label.decision is not None:
        label = await _with_outcome(ledger, label)
    if label is not None:
        found.labels.append(label)
        if label.kind is Kind.RECEIPT:
            found.unneeded.add(ledger.id)
            if ledger.highest > 0:
                found.confirmed.add(ledger.id)
