"""The truncation mark, which records how far a stream is truncated (spec streams §10.1).

    <namespace>/.retention/<stream>.<life>    {"before": "<position>", "v": 1}
                                              {"before": "<position>", "superseded": 17, "v": 1}

`superseded` (optional): the stream was overwritten from this segment on, which also hides earlier offloaded copies.

`discarded` (optional, a position): the application truncated the stream here, so earlier records are hidden in
offloaded copies too. Retention and offload advance only `before`, which hides only the records in ledgers.

`deleted` (optional, a position): the end of the newest deleted segment. A reader that resumes there missed nothing.
`deleted_tag` (optional) tells that segment apart from others that had the same number (see the `tags` module).

`seen` (optional, pairs of segment number and time): when retention first saw segments completed (`ages`).
`seen_dirty` (optional): the same for compaction's minimum lag, which keeps its sightings for a different time.

`offset` (optional): the sequence id at `before`, so that a partition's start does not depend on its oldest ledger.

`receipt` (optional): the name and contents of the newest receipt of a truncation, which replaces the earlier ones.

`before` never decreases. The mark is written before segments are flagged as truncated, and each such transaction checks
the mark's version. So a slow client cannot undo a later truncation, and any client can finish an interrupted one. The
mark is deleted with its stream and never recreated (`names.logs`).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import NamedTuple

from ...errors import NoSuchRecord, RecordChanged, RecordExists, StreamMetadataError, StreamNotFoundError
from ...metadata.tree import Check, Create, Node, RecordTree, Write, parent_of
from ...metadata.versions import Version
from ...record_format import RecordFormat, Style
from ..dlsn import DLSN, stored_text
from ..formats.label import Cut
from .paths import LogPaths, check_layout

NOWHERE = DLSN(0, 0, 0)

Sightings = tuple[tuple[int, int], ...]
"""Ascending pairs (segment, time): all segments up to this number were completed before this time."""


@dataclass(frozen=True, slots=True)
class Mark:
    """A snapshot of the metadata record that says how far a stream is truncated: its truncation mark."""

    path: str
    before: DLSN
    version: Version
    superseded: int = 0
    """The first segment that is not overwritten."""
    discarded: DLSN = NOWHERE
    """Offloaded records before this position are truncated too."""
    deleted: DLSN = NOWHERE
    seen: Sightings = ()
    seen_dirty: Sightings = ()
    offset: int | None = None
    receipt: tuple[str, Cut] | None = None

    def cut(self, freed: int) -> Cut:
        """Describe this truncation for a receipt. `freed` is the highest number of a segment that is to be deleted."""
        freed = max(freed, self.receipt[1].freed if self.receipt else 0)
        return Cut(stored_text(self.before), stored_text(self.discarded), self.offset, freed)

    @property
    def unchanged(self) -> Check:
        """An operation that fails its transaction if the stream's truncation state has changed since it was read."""
        return Check(self.path, self.version)

    def advanced(self, before: DLSN, *, discard: bool = False, offset: int | None = None) -> Mark:
        """Return a copy with the truncation point advanced to `before`. `discard` truncates offloaded records too."""
        discarded = max(before, self.discarded) if discard else self.discarded
        offset = offset if before > self.before else self.offset
        return replace(self, before=max(before, self.before), discarded=discarded, offset=offset)

    def write(self) -> Write:
        """Return the versioned metadata write that stores this truncation state, for the caller to commit."""
        return Write(self.path, _encode(self), self.version)

    def overwritten(self, first: int) -> Write:
        """Return the metadata write that records an overwrite: it hides all segments before `first`, even if
        offloaded."""
        return replace(self, superseded=first).advanced(DLSN(first, 0, 0)).write()


async def load_mark(tree: RecordTree, paths: LogPaths) -> Mark:
    """Read or create the record of a stream's truncation state. Raises `StreamNotFoundError`, `StreamMetadataError`."""
    while True:
        root = await tree.get(paths.root, fresh=True)
        if root is None:
            raise StreamNotFoundError(f"there is no stream {paths.name} in {paths.namespace}")
        path = paths.truncation(root.write_id)
        node = await tree.get(path, fresh=True)
        if node is not None:
            return _mark(path, node)
        layout = await tree.get(paths.version)
        if layout is None:
            raise StreamNotFoundError(f"there is no stream {paths.name} in {paths.namespace}")
        check_layout(layout.data, paths)
        if (again := await tree.get(paths.root)) is None or again.write_id != root.write_id:
            continue  # the layout may be a later stream's, and must not bring this one's record back
        await tree.make(parent_of(path))
        try:
            await tree.commit((Check(paths.version, layout.version), Create(path)))
        except (RecordExists, RecordChanged, NoSuchRecord):
            continue  # another client was faster


async def read_mark(tree: RecordTree, paths: LogPaths) -> Mark | None:
    """Read a stream's truncation state; None if none is stored. Raises `StreamNotFoundError`, `StreamMetadataError`."""
    root = await tree.get(paths.root)
    if root is None:
        raise StreamNotFoundError(f"there is no stream {paths.name} in {paths.namespace}")
    path = paths.truncation(root.write_id)
    node = await tree.get(path, fresh=True)
    return None if node is None else _mark(path, node)


class _Stored(NamedTuple):
    before: str
    superseded: int | None = None
    discarded: str | None = None
    deleted: str | None = None
    deleted_tag: int | None = None
    seen: Sightings | None = None
    seen_dirty: Sightings | None = None
    offset: int | None = None
    receipt: tuple[str, Cut] | None = None


_FORMAT = RecordFormat(_Stored, "truncation mark", Style.SORTED, StreamMetadataError, optional=_Stored._fields[1:])


def _encode(mark: Mark) -> bytes:
    discarded, deleted = (stored_text(each) if each > NOWHERE else None for each in (mark.discarded, mark.deleted))
    before, superseded = stored_text(mark.before), mark.superseded or None
    seen = mark.seen or None, mark.seen_dirty or None
    return _FORMAT.encode(
        _Stored(before, superseded, discarded, deleted, mark.deleted.tag, *seen, mark.offset, mark.receipt)
    )


def _position(text: str | None, tag: int | None = None) -> DLSN:
    return (NOWHERE if text is None else DLSN.parse(text)).tagged(tag)


def _mark(path: str, node: Node) -> Mark:
    if not node.data:
        return Mark(path, NOWHERE, node.version)
    with _FORMAT.decoding(node.data, path) as found:
        before, discarded = _position(found.before), _position(found.discarded)
        deleted = _position(found.deleted, found.deleted_tag)
        seen = found.seen or (), found.seen_dirty or ()
        return Mark(
            path, before, node.version, found.superseded or 0, discarded, deleted, *seen, found.offset, found.receipt
        )
