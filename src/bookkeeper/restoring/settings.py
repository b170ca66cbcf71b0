"""Chooses the settings of streams and namespaces: the backup's, or newer ones from a label.

Write ids order the versions of one record. A rename or restore starts another record, whose versions are all newer.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import filterfalse
from typing import Any

from ..streams.catalog.settings import NamespaceSettings, settings_path
from ..streams.catalog.streams import assign_topic_mark
from ..streams.context import NamespaceContext
from ..streams.formats.label import Action, Kind, Label
from ..streams.retention import policies
from ..streams.rows.schema import SCHEMA
from ..streams.settings import schema_in
from ..streams.stream import Stream
from .baseline import Baseline, block_of
from .lineages import Lineage, Sighting, sightings_of
from .report import Notes

_DELETING = policies.RETENTION, policies.COMPACTION


def newer_settings(lineage: Lineage, baseline: Baseline) -> Sighting | None:
    """Return the label with the stream's newest settings, unless the backup has them or no label has a write id."""
    if not (stamped := [each for each in lineage.sightings if each.stream.stamp is not None]):
        return None
    life = max(stamped, key=lambda each: each.rank).stream.life  # an open writer keeps labelling its old settings
    newest = max((each for each in stamped if each.stream.life == life), key=lambda each: each.stream.stamp or 0)
    return newest if lacks_settings(baseline, lineage, newest) else None


def lacks_settings(baseline: Baseline, lineage: Lineage, seen: Sighting, later: int = 0) -> bool:
    """Return whether a label's settings are newer than the backup's, or with `later` the ones that follow them."""
    if (saved := lineage.saved) is None:
        return True
    if (seen.path, seen.stream.life) != (lineage.saved_path, saved.life):
        return baseline.precedes(seen.label.ledger_id, saved.life < seen.stream.life)
    path, stamp = settings_path(saved.namespace, seen.stream.name), (seen.stream.stamp or 0) + later
    if baseline.stamps is None:
        return seen.label.kind is Kind.RECEIPT and baseline.lacks(seen.label.ledger_id, path, stamp)
    return stamp > baseline.stamps.get(path, 0)


async def prepare_stream(context: NamespaceContext, lineage: Lineage, baseline: Baseline, notes: Notes) -> Stream:
    """Create a stream if the backup lacks it, and store its newest settings."""
    name = lineage.home
    if lineage.saved is None:
        await context.logs.create(name, exist_ok=True)
    stream = await Stream.load(context, name)
    if not lineage.sightings:
        return stream
    last, own, newer = lineage.sightings[-1].stream, await stream.settings.own(), newer_settings(lineage, baseline)
    keeps_own = (own or last.stamp is not None) and (lineage.saved or stream.records.max_segment.value)
    wanted = dict(newer.stream.settings if newer else own if keeps_own else last.settings)
    if last.stamp is None and policies.CODEC in last.settings:
        wanted.setdefault(policies.CODEC, last.settings[policies.CODEC])
    distinct = {str(each.get(SCHEMA)): each for each in (own, *(one.stream.settings for one in lineage.sightings))}
    if schemas := [*filter(None, map(schema_in, distinct.values()))]:
        wanted[SCHEMA] = max(schemas, key=lambda each: len(each.versions)).to_json()
    if wanted != own:
        await NamespaceSettings(context.tree, context.path).put(wanted, stream=name)
    if lineage.topic_mark is not None and stream.records.topic_mark is None:
        await assign_topic_mark(context.tree, stream.paths, lineage.topic_mark.encode("latin-1"))
    changes = [each for each in lineage.decided(Action.SETTINGS) if not _is_of_subscriber(each)]
    if any(lacks_settings(baseline, lineage, each) for each in changes):
        notes.repeated.add(f"changed the settings of stream {name} in {context.path}")
    if _is_uncertain(lineage, baseline, wanted):
        notes.uncertain.add((context.path, name))
    return stream


def _is_of_subscriber(seen: Sighting) -> bool:
    """Such a receipt only shows the settings. It has their kind of decision, because release 0.7.0 knows no other."""
    return seen.label.decision is not None and bool(seen.label.decision.rows)


def _is_uncertain(lineage: Lineage, baseline: Baseline, chosen: dict[str, Any]) -> bool:
    """Return whether the last change has no outcome, or a later writer of release 0.5.0 saw other limits."""
    for each in filterfalse(_is_of_subscriber, reversed(lineage.sightings)):
        if (change := each.label.decision) and change.action in (Action.SETTINGS, Action.TOPIC):
            return not change.committed and lacks_settings(baseline, lineage, each, 1)
        if change is None and each.stream.stamp is None and each.label.ledger_id >= baseline.first_id:
            if any(each.stream.settings.get(key) != chosen.get(key) for key in _DELETING):
                return True
            if lineage.saved is None:
                break
    return False


async def restore_defaults(
    context: NamespaceContext, labels: Sequence[Label], baseline: Baseline, notes: Notes
) -> None:
    """Store the newest settings of a namespace, and note if a label shows a later change that has no receipt."""
    changes = [(each, each.decision) for each in labels if each.decision and each.decision.defaults is not None]
    path, first_id, stamp = settings_path(context.path, None), baseline.first_id, 0
    if changes:
        label, last = max(changes, key=lambda it: (block_of(it[0].ledger_id), it[1].stamp, it[0].ledger_id))
        first_id, stamp = max(first_id, label.ledger_id), last.stamp
        if baseline.lacks(label.ledger_id, path, stamp):
            await NamespaceSettings(context.tree, context.path).put(last.defaults or {})
            notes.repeated.add(f"changed the default settings of {context.path}")
        if not last.committed and baseline.lacks(label.ledger_id, path, stamp + 1):
            notes.uncertain.add((context.path, ""))
    chosen = (await context.defaults.own()).get(policies.RETENTION)
    for label, seen in sightings_of(each for each in labels if each.ledger_id >= first_id):
        if seen.defaults_stamp is None:
            may_be_later = label.decision is None
        else:
            may_be_later = seen.defaults_stamp > stamp and baseline.lacks(label.ledger_id, path, seen.defaults_stamp)
        if may_be_later and seen.defaults.get(policies.RETENTION) != chosen:
            notes.uncertain.add((context.path, ""))
