"""Decides which publishes were committed, and restores the markers of their sinks.

A receipt counts if it has its second entry, or if another client saw its effect: one of its segments, or its marker.
All its segments and its marker are then restored, and otherwise none of them, so a batch stays whole and single.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from ..metadata.tree import RecordTree
from ..runtime.concurrency import gather_bounded
from ..streams.catalog.restores import delete_restored_token, restore_marker, restore_run
from ..streams.catalog.sinks import sink_path
from ..streams.catalog.staging import Run, RunState, run_path
from ..streams.formats.label import Kind, Label, LedgerLabel
from ..streams.formats.sink_marker import Marker, State, decode_marker
from .baseline import Baseline
from .ledgers import HeldLedgers
from .lineages import sightings_of
from .survey import LEDGERS_AT_ONCE, Survey


def _marker(text: str | None) -> Marker | None:
    return None if text is None else decode_marker(text.encode(), "a receipt")


def _path(label: Label) -> str:
    return sink_path(label.namespace, label.sink or "")


async def stored_markers(tree: RecordTree, labels: Sequence[Label]) -> dict[str, Marker]:
    """Read the markers of the sinks that have receipts, by path."""
    paths = sorted({_path(each) for each in labels if each.sink})
    nodes = zip(paths, await tree.get_many(paths), strict=True)
    return {path: decode_marker(node.data, path) for path, node in nodes if node and node.data}


def committed_receipts(found: Survey, baseline: Baseline, stored: Mapping[str, Marker]) -> list[Label]:
    """Return the receipts whose transactions succeeded, oldest first."""
    receipts = [each for each in found.labels if each.kind is Kind.RECEIPT]
    seen = {(each.number, each.ledger_id) for one in sightings_of(found.labels) for each in one.completed()}
    seen |= {(each.completed, each.last_ledger) for each in baseline.streams.values() if each.last_ledger is not None}
    reached: dict[str, int] = {}
    for each in [*stored.values(), *filter(None, (_marker(label.follows) for label in receipts))]:
        reached[each.run] = max(each.next, reached.get(each.run, 0))
    committed, placed = [], set[int]()
    for label in sorted(receipts, key=lambda each: (each.ledger_id in found.confirmed, each.ledger_id), reverse=True):
        segments = {(each.number, each.ledger_id) for one in sightings_of([label]) for each in one.segments}
        marker = _marker(label.marker)
        was_seen = not seen.isdisjoint(segments) or (marker and reached.get(marker.run, -1) >= marker.next)
        ledgers = {ledger_id for _, ledger_id in segments}
        if (was_seen or label.ledger_id in found.confirmed) and placed.isdisjoint(ledgers):  # else a refused attempt
            committed.append(label)
            placed |= ledgers
    return sorted(committed, key=lambda each: each.ledger_id)


async def restore_sinks(
    tree: RecordTree, ledgers: HeldLedgers, baseline: Baseline, committed: Sequence[Label], stored: Mapping[str, Marker]
) -> None:
    """Store the newest marker of each sink, and keep cleanup from deleting the published ledgers."""
    newest, plans = dict(stored), dict[str, Label]()
    for label in committed:
        for token in filter(None, (baseline.tokens.get(each.id) for each in label.ledgers)):
            await delete_restored_token(tree, token)
        if (marker := _marker(label.marker)) is None:
            continue
        if label.parts:
            plans[marker.run] = label
        if _supersedes(marker, newest.get(_path(label)), label.ledger_id >= baseline.first_id):
            newest[_path(label)] = marker
    for path, marker in newest.items():
        if marker.state is State.PUBLISHING and marker.run in plans:
            await _restore_plan(tree, ledgers, plans[marker.run], marker)
            newest[path] = replace(marker, staged=None)  # its tokens are gone
        if newest[path] != stored.get(path):
            # A receipt's targets lack the names that its streams were given later.
            await restore_marker(tree, path, replace(newest[path], targets=None))


def _supersedes(new: Marker, old: Marker | None, after_backup: bool) -> bool:
    if old is None or (new.query == old.query and (new.epoch, new.next) > (old.epoch, old.next)):
        return True
    was_reset = new.query != old.query or (new.query is None and new.time > old.time)
    return after_backup and was_reset


async def _restore_plan(tree: RecordTree, ledgers: HeldLedgers, plan: Label, marker: Marker) -> None:
    """Store what the sink's next publisher needs to finish a publish in parts."""

    async def adopt(label: LedgerLabel) -> None:
        if (ledger := await ledgers.get(label.id)).held:
            await ledger.adopt(label, await ledger.end())

    await gather_bounded(adopt, plan.ledgers[1:], LEDGERS_AT_ONCE)
    run = Run(run_path(_path(plan), marker.epoch, marker.run), RunState.TAKEN, marker.time, marker.query, 0)
    await restore_run(tree, run, [part.encode() for part in plan.parts or ()])
