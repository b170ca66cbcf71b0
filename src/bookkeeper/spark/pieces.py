"""Consecutive ledger entries that a Spark task has read and not yet converted to rows."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from ..client.reads.columns import PackedRun
from ..types import BookieId

if TYPE_CHECKING:
    from ..metadata.ledger_metadata import LedgerMetadata

Copies = dict[int, dict[BookieId, None]]
"""The bookies with a damaged or missing copy, by entry id."""


@dataclass(frozen=True)
class EntryRun:
    """Consecutive entries of a ledger, with its metadata and the damaged or missing replicas found in reading them."""

    metadata: LedgerMetadata
    run: PackedRun
    bad: Copies


def bad_flags(piece: EntryRun) -> npt.NDArray[np.bool_]:
    """Return the mask of the entries that have a damaged or missing copy."""
    flags = np.zeros(piece.run.rows, np.bool_)
    for entry_id in piece.bad:
        flags[entry_id - piece.run.first] = True
    return flags
