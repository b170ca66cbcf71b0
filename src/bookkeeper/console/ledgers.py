"""The Ledgers view. The index selects the ids of a page, and their metadata is then read from the store.

Ledger ids are strings in the JSON, because JavaScript's numbers cannot hold 64 bits.
"""

from __future__ import annotations

import re
from typing import Any

from ..administration.admin import Admin
from ..errors import CorruptMetadata, NoSuchLedger
from ..metadata.ledger_metadata import LedgerMetadata
from ..quorum.distribution import Distribution
from ..runtime.concurrency import concurrently
from ..web.messages import MAX_ID, BadBodyError, Request
from .ledger_index import ALL, problems, terms_of
from .monitor import Monitor
from .previews import preview

PAGE_SIZE = 50

_ID = re.compile(r"[0-9]{1,19}|0x[0-9a-fA-F]{1,16}")


async def search(monitor: Monitor, request: Request) -> dict[str, Any]:
    """Return a page of ledgers, newest first. `q` is a ledger id or a custom metadata value."""
    admin = await monitor.admin()
    given, index = request.parameters, monitor.scan.index
    query = given.get("q", "").strip()
    terms = {(name, given[name]) for name in ("state", "health", "bookie") if given.get(name)}
    terms = (terms | {("value", query)} if query else terms) or {ALL}
    ids, following = index.page(terms, request.integer("start", MAX_ID), PAGE_SIZE)
    exact = int(query, 16 if "x" in query else 10) if _ID.fullmatch(query) and "start" not in given else -1
    if 0 <= exact <= MAX_ID and exact not in ids:
        ids.insert(0, exact)
    found = await concurrently(_read(admin, ledger_id) for ledger_id in ids)
    return {
        "ledgers": [
            _summary(monitor, ledger_id, record)
            for ledger_id, record in zip(ids, found, strict=True)
            if record is not None and (ledger_id == exact or terms <= terms_of(record, monitor.available))
        ],
        "next": None if following is None else str(following),
        "partial": bool(query) and not index.has_all_values,
        "bookies": sorted(monitor.available | monitor.snapshot.cookies) if monitor.snapshot else [],
    }


async def detail(monitor: Monitor, request: Request) -> dict[str, Any]:
    if "id" not in request.parameters:
        raise BadBodyError("id is required")
    ledger_id = request.integer("id")
    admin = await monitor.admin()
    record = await admin.ledgers.metadata(ledger_id)
    mark = await admin.repair.mark_of(ledger_id)
    members = dict.fromkeys(bookie for ensemble in record.ensembles.values() for bookie in ensemble)
    return {
        **_summary(monitor, ledger_id, record),
        "digest": record.digest_type.name if record.digest_type else None,
        "custom": [[key, preview(value)] for key, value in record.custom_metadata.items()],
        "fragments": _fragments(monitor, record),
        "members": [{"id": each, "state": monitor.state(each), "rack": monitor.racks.get(each)} for each in members],
        "mark": mark and {"missing": mark.missing, "worker": mark.worker},
    }


async def _read(admin: Admin, ledger_id: int) -> LedgerMetadata | CorruptMetadata | None:
    try:
        return await admin.ledgers.metadata(ledger_id)
    except NoSuchLedger:
        return None
    except CorruptMetadata as error:
        return error


def _summary(monitor: Monitor, ledger_id: int, record: LedgerMetadata | CorruptMetadata) -> dict[str, Any]:
    summary = {"id": str(ledger_id), "health": next(iter(problems(record, monitor.available)), "ok")}
    if isinstance(record, CorruptMetadata):
        return summary
    return {
        **summary,
        "state": record.state.name.lower(),
        "quorums": list(record.quorums),
        "entries": record.last_entry_id + 1 if record.closed else None,
        "length": record.length if record.closed else None,
        "created_ms": record.ctime if record.ctime > 0 else None,
        "fragment_count": len(record.ensembles),
    }


def _fragments(monitor: Monitor, record: LedgerMetadata) -> list[dict[str, Any]]:
    """Entry ranges, with the bookies that should store some of their entries and the fewest available replicas."""
    distribution, available = Distribution(*record.quorums), monitor.available
    ledger_end = record.last_entry_id + 1 if record.closed else None
    starts, fragments = list(record.ensembles), []
    for first, following in zip(starts, [*starts[1:], None], strict=True):
        end = min((bound for bound in (following, ledger_end) if bound is not None), default=None)
        cycle = record.ensemble_size if end is None else min(record.ensemble_size, end - first)
        members = record.ensembles[first]
        write_sets = [{members[at] for at in distribution.write_set(entry)} for entry in range(first, first + cycle)]
        fragments.append(
            {
                "first": first,
                "last": None if end is None else end - 1,
                "holders": sorted({bookie for each in write_sets for bookie in each}),
                "replicas": min((len(each & available) for each in write_sets), default=None),
            }
        )
    return fragments
