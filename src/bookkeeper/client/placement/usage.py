"""Estimates how much each bookie stores, and how much it can store (spec autorecovery-admin §7.7). No I/O.

Usage is computed from ledger metadata instead of free disk space. A bookie keeps a replica that has moved away until
its next garbage collection and compaction, which can take a day. Judged by free space, it would still look full, and
rebalancing would keep moving data off it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from ...metadata.api import BookieServiceInfo
from ...metadata.cluster_state.tier_record import is_tiered
from ...metadata.formats.ledger import Outline
from ...metadata.ledger_metadata import TIER_RECORD, LedgerMetadata
from ...metadata.scan import StoredLedger
from ...metadata.values import FILE_SYSTEMS
from ...types import BookieId, is_loopback
from .groups import METADATA_KEY

ENTRY_OVERHEAD = 40
"""The bytes that a stored entry needs besides its payload: the size field, header and checksum."""

_GROUPS_KEY = METADATA_KEY.encode()
_TIER_KEY = TIER_RECORD.encode()


def replica_sizes(record: LedgerMetadata) -> list[int]:
    """Estimate the bytes that one bookie stores for each fragment. For an open ledger, only entry overhead counts."""
    firsts, count = [*record.ensembles], record.last_entry_id + 1
    entry_size = ENTRY_OVERHEAD + (max(record.length, 0) / count if count > 0 else 0)
    share = entry_size * record.write_quorum / max(record.ensemble_size, 1)
    return [round(max(end - first, 0) * share) for first, end in zip(firsts, [*firsts[1:], count], strict=True)]


def required_sizes(record: LedgerMetadata) -> list[int]:
    """As `replica_sizes`, but count nothing for a tiered ledger, whose local copies are only a cache."""
    return [0] * len(record.ensembles) if is_tiered(record) else replica_sizes(record)


def unconfined_outline(stored: StoredLedger) -> Outline | None:
    """Return the outline of a ledger whose custom metadata names no bookie groups and no upload, or None."""
    needs_decoding = _GROUPS_KEY in stored.data or _TIER_KEY in stored.data  # outlined formats store keys as they are
    return None if needs_decoding else stored.outline()


def outlined_size(outline: Outline) -> int:
    """Return the only item of `replica_sizes` for a ledger that has an outline."""
    ensemble, write_quorum, _, last_entry_id, length, _ = outline
    if (count := last_entry_id + 1) <= 0:
        return 0
    entry_size = ENTRY_OVERHEAD + (length / count if length > 0 else 0)
    return round(count * (entry_size * write_quorum / len(ensemble)))


def capacities(totals: Mapping[BookieId, int], services: Mapping[BookieId, BookieServiceInfo]) -> dict[BookieId, int]:
    """Return each bookie's capacity in bytes, given its disk size in `totals`. A file system that several bookies share
    is divided equally among them."""
    mounts = {bookie: _file_systems(services.get(bookie)) for bookie in totals}
    sharers = Counter(mount for each in mounts.values() for mount in each)
    found = {}
    for bookie, total in totals.items():
        size = sum(mounts[bookie].values())
        own = sum(each / sharers[mount] for mount, each in mounts[bookie].items())
        found[bookie] = round(total * own / size) if size else total
    return found


def _file_systems(info: BookieServiceInfo | None) -> dict[tuple[str, str], int]:
    """The sizes of a bookie's ledger file systems, by (machine, device). Empty if it does not publish them."""
    endpoint = None if info is None else info.bookie_rpc()
    if info is None or endpoint is None:
        return {}
    machine = "" if is_loopback(endpoint.host) else endpoint.host
    pairs = (each.partition(":") for each in info.properties.get(FILE_SYSTEMS, "").split(","))
    return {(machine, device): int(size) for device, _, size in pairs if size.isdecimal()}
