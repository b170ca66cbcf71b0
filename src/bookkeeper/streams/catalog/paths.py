"""The paths of one stream's records, and the encoding of the simple ones (spec streams §3, §4.1). No I/O.

`layout` declares and describes the records. A stream's *incarnation* is a number that tells it from every other stream
that had or will have its name: the id of the store's transaction that created its root.
"""

from __future__ import annotations

import logging
import re
import shlex
import zlib
from collections.abc import Iterable
from dataclasses import dataclass

from ...errors import IncorrectParameterError, StreamMetadataError, StreamNotFoundError
from ..formats.segment import NO_TXID
from . import layout
from .naming import stream_name

log = logging.getLogger(__name__)

LAYOUT_VERSION = b"\xff\xff\xff\xff"

RENAMING = b"renaming "
"""Followed by the old and the new name, this replaces the layout version of both streams during a rename in steps."""

NAME_HASHES = 16_384
"""Bounds the records of retired names. A collision only tags the positions of a stream that does not need it."""

GROUP_LOGS = "__consumer_offsets"
"""The parent of the streams that store Kafka's consumer groups."""

INPROGRESS = "inprogress_"
COMPLETED = "logrecs_"

_NUMBER = re.compile(rb"-?\d{1,19}", re.ASCII)
_NUMBERED = re.compile(r"logrecs_(\d+)|logrecs_[^_]*_[^_]*_(\d+)_[^_]*_[^_]*", re.ASCII)
"""The name of a completed segment that includes its number: today's form, and an old one of five parts."""


@dataclass(frozen=True, slots=True)
class LogPaths:
    """The paths of one stream's records in the metadata store. DistributedLog calls a stream a *log*."""

    namespace: str
    name: str

    @property
    def top(self) -> str:
        """The path `<namespace>/<stream name>`. Nested streams, such as `orders/eu` in `orders`, are below it too."""
        return f"{self.namespace}/{self.name}"

    @property
    def root(self) -> str:
        return f"{self.top}/{layout.STREAM_ROOT}"

    @property
    def max_txid(self) -> str:
        return layout.MAX_TXID.below(self.root)

    @property
    def version(self) -> str:
        return layout.VERSION.below(self.root)

    @property
    def lock(self) -> str:
        return layout.WRITE_LOCK.below(self.root)

    @property
    def read_lock(self) -> str:
        return layout.READ_LOCK.below(self.root)

    @property
    def segments(self) -> str:
        return layout.SEGMENTS.below(self.root)

    @property
    def allocation(self) -> str:
        return layout.ALLOCATION.below(self.root)

    @property
    def reused(self) -> str:
        return layout.REUSED.below(self.root)

    @property
    def topic(self) -> str:
        return layout.TOPIC.below(self.root)

    @property
    def producers(self) -> str:
        return layout.PRODUCERS.below(self.root)

    @property
    def aborted(self) -> str:
        return layout.ABORTED.below(self.root)

    @property
    def compaction(self) -> str:
        return layout.COMPACTION.below(self.root)

    @property
    def subscribers(self) -> str:
        return layout.SUBSCRIBERS.below(self.root)

    @property
    def name_hash(self) -> int:
        return zlib.crc32(self.name.encode()) % NAME_HASHES

    @property
    def retired_names(self) -> str:
        return layout.RETIRED_NAMES.below(self.namespace)

    @property
    def retired(self) -> str:
        return f"{self.retired_names}/{self.name_hash}"

    def segment(self, name: str) -> str:
        return f"{self.segments}/{name}"

    def subscriber(self, name: str) -> str:
        """Return the path of a subscriber's position. Raises `IncorrectParameterError` for an invalid name."""
        if "/" in name or not name:
            raise IncorrectParameterError(f"{name!r} is not a valid subscriber name: use a word without slashes")
        return f"{self.subscribers}/{stream_name(name)}"

    def subscriber_lock(self, name: str) -> str:
        """Return the directory of a subscriber's lock."""
        return layout.READ_LOCK.below(self.subscriber(name))

    def truncation(self, incarnation: int) -> str:
        """Return the path of the truncation mark, the record that says how far the stream is truncated."""
        return layout.TRUNCATION_MARKS.child_for(self.namespace, self.name, incarnation)

    def offload(self, incarnation: int) -> str:
        """Return the path of the index of the stream's offloaded segments."""
        return layout.OFFLOAD_INDEXES.child_for(self.namespace, self.name, incarnation)

    def external_records(self, incarnation: int) -> dict[str, layout.Directory]:
        """Return the paths of the stream's records outside its root, each with its row of the layout."""
        return {
            directory.child_for(self.namespace, self.name, incarnation): directory
            for directory in layout.PER_STREAM_DIRECTORIES
        }

    def records(self) -> dict[str, bytes]:
        """Return the paths and data of a new stream's records, including its parent directories, parents first."""
        records = {}
        directory = self.namespace
        for component in self.name.split("/"):
            directory = f"{directory}/{component}"
            records[directory] = b""
        records[self.root] = b""
        records[self.max_txid] = b"0"  # the highest transaction id
        records[self.version] = LAYOUT_VERSION
        records[self.lock] = b""
        records[self.read_lock] = b""
        records[self.segments] = b"0"  # the highest segment number
        records[self.allocation] = b""
        return records

    def not_found(self) -> StreamNotFoundError:
        """Return the error that says that the stream does not exist."""
        return StreamNotFoundError(f"there is no stream {self.name} in {self.namespace}")


def inprogress_name(number: int) -> str:
    """Return the name of a segment's record while the segment is being written."""
    return f"{INPROGRESS}{number:018d}"


def completed_name(number: int) -> str:
    """Return the name of a completed segment's record."""
    return f"{COMPLETED}{number:018d}"


def names_of_interest_to_a_writer(names: Iterable[str]) -> list[str]:
    """Select the segment records that a new writer must read, in their given order.

    - The segments in progress, which the writer must recover.
    - The completed segment with the highest number in its name, after which the writer continues.
    - All pages, which hold many segments, and old records without a number in their name. One of these may hold a
      newer completed segment.
    """
    listed = list(names)
    wanted = set()
    completed_by_number: dict[int, str] = {}
    for name in listed:
        numbered = _NUMBERED.fullmatch(name)
        if numbered is not None:
            number = int(numbered[1] or numbered[2])  # from today's form of the name, or from the old one
            completed_by_number.setdefault(number, name)
        elif name.startswith(("inprogress", "logrecs")):  # in progress, a page, or an old name without a number
            wanted.add(name)
        else:
            log.error("ignoring %s, which is not a segment name", name)
    if completed_by_number:
        newest = max(completed_by_number)
        wanted.add(completed_by_number[newest])
    return [name for name in listed if name in wanted]


def check_layout(data: bytes, paths: LogPaths) -> None:
    """Raise `StreamMetadataError` if a stream's `version` record shows an unknown layout or an unfinished rename."""
    if data.startswith(RENAMING):
        names = data.removeprefix(RENAMING).decode(errors="replace").split(" ")
        raise StreamMetadataError(
            f"stream {paths.name} is being renamed; if that was interrupted, finish it with "
            f"`bookkeeper stream rename {shlex.join(names)}`"
        )
    if data != LAYOUT_VERSION:
        raise StreamMetadataError(f"{paths.version} holds {data!r}: unknown layout version")


def encode_number(number: int) -> bytes:
    """Encode a counter or ledger id as decimal text."""
    return b"%d" % number


def parse_max_segment(data: bytes, path: str) -> int:
    """Parse the highest segment number. Raises `StreamMetadataError`."""
    if not _NUMBER.fullmatch(data):
        raise StreamMetadataError(f"{path} holds {data!r}: the highest number of a segment is not decimal")
    return int(data)


def parse_max_txid(data: bytes) -> int:
    """Parse the highest transaction id. Malformed data gives `NO_TXID`, as in Java."""
    return int(data) if _NUMBER.fullmatch(data) else NO_TXID


def parse_allocation(data: bytes, path: str) -> int | None:
    """Parse the id of the ledger allocated for the next segment, if any. Raises `StreamMetadataError`."""
    if not data:
        return None
    if not _NUMBER.fullmatch(data):
        raise StreamMetadataError(f"{path} holds {data!r}: expected a ledger id")
    return int(data)
