"""Sorts labels by stream, and decides which stream gets each name. No I/O.

A name and a life identify a stream until it is renamed or restored. Identities that name the same segment are one
stream, called a *lineage*. Of several lineages with one name, the newest keeps it. Receipts show whether the others
were deleted or renamed. Without one, as from release 0.5.0, they are kept under another name.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from ..metadata.stores.id_blocks import BLOCK_BITS
from ..streams.catalog.offloads import decode_offloaded
from ..streams.formats.label import Action, Kind, Label, StreamLabel, as_written
from ..streams.formats.segment import SegmentMetadata, decode_segment
from ..streams.segments.tags import ledger_ids
from .baseline import Baseline, SavedStream

Identity = tuple[str, int]
"""A stream's path and life."""


class Sighting(NamedTuple):
    """A label's statement about one stream."""

    label: Label
    stream: StreamLabel

    @property
    def path(self) -> str:
        return f"{self.label.namespace}/{self.stream.name}"

    @property
    def rank(self) -> tuple[int, int]:
        """Orders identities by age. Lives grow within one store, and a restore starts a higher block of ledger ids."""
        return self.label.ledger_id >> BLOCK_BITS, self.stream.life

    @property
    def segments(self) -> list[SegmentMetadata]:
        return [decode_segment(each.encode()) for each in self.stream.segments]

    def completed(self) -> Iterator[SegmentMetadata]:
        """Yield the completed segments that the label's writer saw in the metadata store."""
        if self.stream.previous is not None:
            yield decode_segment(self.stream.previous.encode())
        for each in self.stream.offloads:
            yield decode_offloaded(each.encode(), self.path).segment
        for copy in self.segments if self.label.kind is Kind.COPY else ():
            yield from (as_written(copy, number) for number in range(copy.number, copy.last_number + 1))


@dataclass(eq=False)
class Lineage:
    """One stream, through all its names."""

    namespace: str
    name: str
    """Its newest known name."""
    rank: tuple[int, int]
    saved: SavedStream | None = None
    saved_path: str | None = None
    sightings: list[Sighting] = field(default_factory=list)
    """Oldest first."""
    displaced: bool = False
    """Whether a newer stream or topic has taken its name."""
    deleted: bool = False
    """Whether a receipt proves its deletion."""

    def decided(self, action: Action, *, committed: bool = True) -> list[Sighting]:
        """Return the receipts of one kind of decision about it, or else the intents without an outcome."""
        wanted = action, committed
        return [each for each in self.sightings if (it := each.label.decision) and (it.action, it.committed) == wanted]

    @property
    def ends(self) -> bool:
        """Whether it does not come back: it was deleted, or has lost its name and never had a record."""
        if self.deleted or not self.displaced:
            return self.deleted
        if self.saved and (self.saved.completed or self.saved.open_ledgers):
            return False
        return not any(each.stream.segments or each.stream.offloads for each in self.sightings)

    @property
    def path(self) -> str:
        return f"{self.namespace}/{self.name}"

    @property
    def topic_mark(self) -> str | None:
        """The value that a broker stored when it adopted the stream. A writer that opened earlier does not know it."""
        return next(filter(None, (each.stream.topic_mark for each in reversed(self.sightings))), None)

    @property
    def side_name(self) -> str:
        return f"{self.name}.restored-{self.rank[1]}"

    @property
    def home(self) -> str:
        """Its name after the restore."""
        return self.side_name if self.displaced else self.name


def sightings_of(labels: Iterable[Label]) -> list[Sighting]:
    return [Sighting(label, stream) for label in labels for stream in label.streams]


def find_lineages(baseline: Baseline, labels: Sequence[Label], committed: Container[int]) -> list[Lineage]:
    """Return the streams of the backup and of the labels. `committed` are the receipts whose segments count."""
    sightings = [
        each
        if each.label.kind is not Kind.RECEIPT or each.label.ledger_id in committed
        else Sighting(each.label, replace(each.stream, segments=[]))
        for each in sightings_of(labels)
    ]
    ledgers: dict[Identity, set[int]] = defaultdict(set)
    for path, saved in baseline.streams.items():
        ledgers[path, saved.life].update(saved.open_ledgers, [] if saved.last_ledger is None else [saved.last_ledger])
    for each in sightings:
        ledgers[each.path, each.stream.life].update(i for _, i in ledger_ids([*each.completed(), *each.segments]))
        if each.label.decision and each.label.decision.action is Action.RENAME:
            ledgers[each.path, each.stream.life].add(each.label.ledger_id)
    groups, found = _connected(ledgers), dict[Identity, Lineage]()
    for path, saved in baseline.streams.items():
        name, rank = path.removeprefix(f"{saved.namespace}/"), (baseline.next_id >> BLOCK_BITS, saved.life)
        found[groups[path, saved.life]] = Lineage(saved.namespace, name, rank, saved, path)
    for each in sightings:
        named = Lineage(each.label.namespace, each.stream.name, each.rank)
        lineage = found.setdefault(groups[each.path, each.stream.life], named)
        lineage.sightings.append(each)
        if each.rank >= lineage.rank:
            lineage.namespace, lineage.name, lineage.rank = named.namespace, named.name, named.rank
    for lineage in found.values():
        lineage.deleted = any(_is_last_life(each, lineage, baseline) for each in lineage.decided(Action.DELETION))
    return [*found.values()]


def _is_last_life(seen: Sighting, lineage: Lineage, baseline: Baseline) -> bool:
    """A partition may have been renamed out of a topic under deletion, or a stream kept by an earlier restore."""
    if lineage.saved and not baseline.precedes(seen.label.ledger_id, lineage.saved.life <= seen.stream.life):
        return False
    return all(each.rank <= seen.rank for each in lineage.sightings)


def _connected(ledgers: dict[Identity, set[int]]) -> dict[Identity, Identity]:
    """Map the identities that share ledgers to one of them."""
    parents, owners = {each: each for each in ledgers}, dict[int, Identity]()

    def root(identity: Identity) -> Identity:
        while parents[identity] != identity:
            identity = parents[identity]
        return identity

    for identity, ids in ledgers.items():
        for ledger_id in ids:
            parents[root(identity)] = root(owners.setdefault(ledger_id, identity))
    return {each: root(each) for each in ledgers}


def was_deleted(lineage: Lineage, baseline: Baseline) -> bool:
    """Return whether a stream was deleted before the backup, and bookies had only not collected it yet. Its
    receipt may have expired since."""
    covered = lineage.saved is None and lineage.namespace in baseline.namespaces
    return covered and lineage.sightings[-1].label.ledger_id < baseline.first_id


def displace_older(lineages: Sequence[Lineage]) -> None:
    newest = {each.path: each for each in sorted(lineages, key=lambda each: each.rank)}
    for each in lineages:
        each.displaced |= newest[each.path] is not each
