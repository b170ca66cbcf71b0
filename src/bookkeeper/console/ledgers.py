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
from .ledger_index import COLUMNS, figures_of, problems, terms_of
from .listing import Listing
from .monitor import Monitor
from .namespaces import Namespaces
from .previews import preview
from .risk import ledgers_named, streams_of

PAGE_SIZE = 50

_ID = re.compile(r"[0-9]{1,19}|0x[0-9a-fA-F]{1,16}")


async def search(monitor: Monitor, namespaces: Namespaces, request: Request) -> dict[str, Any]:
    """Return a page of ledgers. `q` is a ledger id, a custom metadata value, or the name of a stream or topic."""
    admin = await monitor.admin()
    given, index = request.parameters, monitor.scan.index
    listing = Listing.of(request, "-id", size=PAGE_SIZE)
    terms = frozenset((name, given[name]) for name in ("state", "health", "bookie") if given.get(name))
    among = await _matching(monitor, namespaces, listing.query) if listing.query else None
    selected = index.select(terms, among, listing.column(("id", *COLUMNS)))
    ids = [selected[-1 - at if listing.is_descending else at] for at in listing.positions(len(selected))]
    found = await concurrently(_read(admin, ledger_id) for ledger_id in ids)
    streams = streams_of(namespaces, ids)
    rows = [
        {**_summary(monitor, ledger_id, record), "stream": streams.get(ledger_id)}
        for ledger_id, record in zip(ids, found, strict=True)
        if record is not None and terms <= terms_of(record, monitor.available)
    ]
    return {
        "ledgers": listing.as_json(rows, len(selected)),
        "partial": bool(listing.query) and not index.has_all_values,
        "bookies": sorted(monitor.available | monitor.snapshot.cookies) if monitor.snapshot else [],
    }


async def _matching(monitor: Monitor, namespaces: Namespaces, query: str) -> frozenset[int]:
    found = {*monitor.scan.index.ids(("value", query)), *ledgers_named(namespaces, query)}
    exact = int(query, 16 if "x" in query else 10) if _ID.fullmatch(query) else -1
    if 0 <= exact <= MAX_ID and await _read(await monitor.admin(), exact) is not None:
        found.add(exact)
    return frozenset(found)


async def detail(monitor: Monitor, namespaces: Namespaces, request: Request) -> dict[str, Any]:
    if "id" not in request.parameters:
        raise BadBodyError("id is required")
    ledger_id = request.integer("id")
    admin = await monitor.admin()
    record = await admin.ledgers.metadata(ledger_id)
    mark = await admin.repair.mark_of(ledger_id)
    members = dict.fromkeys(bookie for ensemble in record.ensembles.values() for bookie in ensemble)
    return {
        **_summary(monitor, ledger_id, record),
        "stream": streams_of(namespaces, [ledger_id]).get(ledger_id),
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
    return {**summary, "state": record.state.name.lower(), "quorums": list(record.quorums), **figures_of(record)}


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
