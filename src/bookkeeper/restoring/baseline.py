"""Summarises a backup, so that rolling forward reads only the streams and ledgers that may have changed. No I/O."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field

from ..errors import BookKeeperError
from ..metadata.cluster_state.backup_file import Cluster, Cookie, Header, Ledger, Line, TreeNode
from ..metadata.formats.ledger import parse
from ..metadata.ledger_metadata import STREAM_MARK
from ..metadata.stores.id_blocks import BLOCK_BITS
from ..record_format import RecordFormat, Style
from ..streams.catalog import layout
from ..streams.catalog.pages import segment_records
from ..streams.formats.segment import Truncation, decode_segment

_RECEIPT = re.compile(r"/\.receipts/(\d+)/(\d+)$")
_STAMPED = re.compile(r"/\.(config(/streams/[^/]+)?|kafka/(acls|credentials|quotas))$|/<default>/subscribers/[^/]+$")
_TOKEN = re.compile(r"/\.sinks/[^/]+/staging/[^/]+/(\d+)$")


@dataclass(slots=True)
class SavedStream:
    """A stream as the backup has it."""

    namespace: str
    life: int
    completed: int = 0
    """The number of its last completed segment."""
    last_ledger: int | None = None
    """That segment's original ledger."""
    open_ledgers: list[int] = field(default_factory=list)
    oldest: tuple[int, int, int] | None = None
    """The number, ledger and first offset of its first retained, completed segment that has a ledger."""


@dataclass(slots=True)
class Baseline:
    """The parts of a backup that the restored store does not keep, or that would take a scan to find."""

    uri: str
    first_id: int = 0
    next_id: int = 0
    """With `first_id`, the ledger id counter before and after the backup."""
    namespaces: list[str] = field(default_factory=list)
    streams: dict[str, SavedStream] = field(default_factory=dict)
    """By path."""
    tokens: dict[int, str] = field(default_factory=dict)
    """By ledger id, the paths of the records that mark staged ledgers as unpublished."""
    password_ledgers: list[int] = field(default_factory=list)
    """A stream's ledger for each password in use."""
    time_ms: int = 0
    stamps: dict[str, int] | None = None
    """By path, the write ids of settings, subscribers, ACLs and users. None after a restore by release 0.5.0."""
    format_level: int = 0
    bookies: list[str] = field(default_factory=list)

    def precedes(self, ledger_id: int, in_same_store: bool) -> bool:
        """Return whether the backup lacks the change in a label, given the answer if both come from one store.

        A backup without `first_id` may be of a restored store that had yet to be rolled forward.
        """
        block, own = block_of(ledger_id), block_of(self.next_id)
        return in_same_store if block == own else block > own or not self.first_id

    def lacks(self, ledger_id: int, path: str, stamp: int) -> bool:
        """Return whether a receipt has a newer version of a record than the backup."""
        is_newer = ledger_id >= self.first_id if self.stamps is None else stamp > self.stamps.get(path, 0)
        return self.precedes(ledger_id, is_newer)


def block_of(ledger_id: int) -> int:
    """Return a ledger's block of ids. Each restore starts a higher one, while write ids begin again."""
    return ledger_id >> BLOCK_BITS


BASELINE_FORMAT = RecordFormat(
    Baseline, "summary of the backup", Style.COMPACT, optional=["stamps", "format_level", "bookies"]
)


def summarise(lines: Iterable[Line], uri: str) -> tuple[Baseline, set[int]]:
    """Return a backup's summary, and its ledgers that need examining. Those are the open segments' and the ones that
    no stream names, because a backup reads ledgers after streams."""
    baseline, named, unnamed = Baseline(uri, stamps={}), set[int | None](), set[int]()
    receipts: dict[str, dict[int, list[int]]] = defaultdict(lambda: defaultdict(list))
    passwords: dict[bytes | None, int] = {}
    newest: set[int | None] | None = None
    for line in lines:
        if isinstance(line, Header):
            baseline.first_id, baseline.time_ms = line.first_id, line.time_ms
        elif isinstance(line, Cookie):
            baseline.bookies.append(line.bookie)
        elif isinstance(line, Cluster):
            baseline.next_id, baseline.format_level = line.next_id, line.format_level
        elif isinstance(line, TreeNode) and (match := _RECEIPT.search(line.path)):
            receipts[line.namespace][int(match[1])].append(int(match[2]))
        elif isinstance(line, TreeNode):
            with suppress(BookKeeperError):  # a damaged record is restored all the same
                _add_node(baseline, named, line)
        elif isinstance(line, Ledger):
            newest = newest or {None, *(each.last_ledger for each in baseline.streams.values())}
            if is_unnamed := line.id not in named and STREAM_MARK.encode() in line.data:
                unnamed.add(line.id)
            if line.id in newest or (is_unnamed and line.open):
                with suppress(BookKeeperError):
                    passwords[parse(line.data, line.id).password] = line.id
    for periods in receipts.values():  # only the newest can be of changes that the backup lacks
        unnamed.difference_update(periods.pop(0, ()))
        old = (each for period in sorted(periods)[:-2] for each in periods[period])
        unnamed.difference_update(each for each in old if not 0 < baseline.first_id <= each)
    baseline.password_ledgers = sorted(passwords.values())
    return baseline, unnamed.union(*(each.open_ledgers for each in baseline.streams.values()))


def _add_node(baseline: Baseline, named: set[int | None], node: TreeNode) -> None:
    path, is_stream, rest = node.path.partition(f"/{layout.STREAM_ROOT}")
    if node.path == node.namespace:
        baseline.namespaces.append(node.path)
    elif match := _TOKEN.search(node.path):
        baseline.tokens[int(match[1])] = node.path
    elif baseline.stamps is not None and _STAMPED.search(node.path):
        baseline.stamps[node.path] = node.stamp
    elif is_stream and not rest:
        baseline.streams[path] = SavedStream(node.namespace, node.stamp)
    elif rest.startswith("/compaction/replaced_"):
        named.update(decode_segment(each).stored_ledger_id for each in node.data.splitlines())
    elif rest.startswith("/ledgers/") and (stream := baseline.streams.get(path)):
        for segment in map(decode_segment, segment_records(node.path, node.data)):
            if not segment.completed:
                stream.open_ledgers.append(segment.ledger_id)
                continue
            named.add(segment.stored_ledger_id)
            if segment.stored_ledger_id is not None and segment.truncation is not Truncation.TRUNCATED:
                own = segment.number, segment.stored_ledger_id, segment.sequence_id
                stream.oldest = min(own, stream.oldest or own)
            if segment.last_number >= stream.completed:
                stream.completed, stream.last_ledger = segment.last_number, segment.ledger_of(segment.last_number)
