"""The paths of a stream's metadata records, and the encoding of their numbers (spec streams §3, §4.1). No I/O.

<namespace>/<name>/<default>       the stream; below it
  maxtxid                          highest txid of completed segments, decimal
  version                          of this layout, -1 in four bytes
  lock, readLock                   the locks of writers and of exclusive readers
  ledgers                          highest number of a segment, decimal; parent of the segments
    inprogress_<18 digits>         a segment that is being written
    logrecs_<18 digits>            a completed one
    logrecs_<first>_<last>_page    many completed ones (`pages`)
  allocation                       a ledger for the next segment, decimal; empty: none
  reused                           exists if a segment with records was dropped and its number used again
  topic                            a random id, if a broker serves this existing stream as a topic
  producers                        the state of Kafka's producers, once its ledger is deleted (`producer_state`)
  aborted                          the index of aborted records (`transactions.index`)
  compaction                       parent of the unpublished and replaced ledgers (`compaction.ledgers`)
  subscribers/<id>                 positions of readers; created on demand
    readLock                       the subscriber's lock

Outside the streams, and unknown to Java:

<namespace>/.retention/<name, percent-encoded>.<life>    how far the stream is to be truncated (`retention.mark`)
<namespace>/.offload/<name, percent-encoded>.<life>      the index of offloaded segments (`offloaded`)
<namespace>/.offload/.checks                             asks brokers to open a file (`topics.archive_checks`)
<namespace>/.archives                                    where offloaded files may lie (`archive.allowed`)
<namespace>/.retired/<hash of the name>                  a stream of this name was deleted or renamed (`retired`)
<namespace>/.intents/<ledger id>                         a ledger that is in no segment (`intents`)
"""

from __future__ import annotations

import logging
import re
import shlex
import zlib
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple
from urllib.parse import quote, unquote

from ...errors import IncorrectParameterError, StreamMetadataError
from ..formats.segment import NO_TXID
from .naming import stream_name

log = logging.getLogger(__name__)

IDENTIFIER = "<default>"
"""Java could split a stream into partitions; this is the name of the only one."""

LAYOUT_VERSION = b"\xff\xff\xff\xff"

RENAMING = b"renaming "
"""Followed by the old and the new name: replaces the layout version of both streams during a rename in steps."""

RETIRED = ".retired"
RETIRED_NAMES = 16_384
"""Bounds the records of retired names. A collision only tags the positions of a stream that does not need it."""

KAFKA = ".kafka"
"""The directory of a namespace's topics and brokers."""

DROPPED = b"dropped"
"""The content of `LogPaths.reused` once a segment was dropped. A coordinator clears it when its log is repaired."""

TRANSACTIONS = f"{KAFKA}/transactions"
"""The directory of the notices of Kafka's transactions, which a restore rebuilds instead of copying."""

GROUP_LOGS = "__consumer_offsets"
"""The parent of the streams that store Kafka's consumer groups."""

INPROGRESS = "inprogress_"
COMPLETED = "logrecs_"

_NUMBER = re.compile(rb"-?\d{1,19}", re.ASCII)
_NUMBERED = re.compile(r"logrecs_(\d+)|logrecs_[^_]*_[^_]*_(\d+)_[^_]*_[^_]*", re.ASCII)
"""A completed segment whose name says its number: today's, and an old form of five parts."""


class SideRecord(NamedTuple):
    """A kind of record that belongs to one stream, but lies outside its root."""

    directory: str
    """Below the namespace."""
    by_life: bool
    """Whether its name ends with the stream's life. It then ends with a rename, and a restore gives it a new name."""
    has_children: bool = False

    def path(self, namespace: str, stream: str, life: int = 0) -> str:
        name = quote(stream, safe="")
        return f"{namespace}/{self.directory}/{f'{name}.{life}' if self.by_life else name}"

    def stream_of(self, name: str) -> str:
        """Return the stream that a record in `directory` belongs to."""
        return unquote(name.rpartition(".")[0] if self.by_life else name)


SETTINGS = SideRecord(".config/streams", by_life=False)
TRUNCATION = SideRecord(".retention", by_life=True)
OFFLOAD_INDEX = SideRecord(".offload", by_life=True, has_children=True)

SIDE_RECORDS = SETTINGS, TRUNCATION, OFFLOAD_INDEX
"""With `LogPaths.fixed`, all that a stream owns. Deletion, renaming, sweeping, backup and restore follow this list."""


@dataclass(frozen=True, slots=True)
class LogPaths:
    """The paths of one stream's nodes in the metadata store."""

    namespace: str
    name: str

    @property
    def top(self) -> str:
        """The path `<namespace>/<stream name>`. Nested streams, such as `orders/eu` in `orders`, are below it too."""
        return f"{self.namespace}/{self.name}"

    @property
    def root(self) -> str:
        return f"{self.top}/{IDENTIFIER}"

    @property
    def max_txid(self) -> str:
        return f"{self.root}/maxtxid"

    @property
    def version(self) -> str:
        return f"{self.root}/version"

    @property
    def lock(self) -> str:
        return f"{self.root}/lock"

    @property
    def read_lock(self) -> str:
        return f"{self.root}/readLock"

    @property
    def segments(self) -> str:
        return f"{self.root}/ledgers"

    @property
    def allocation(self) -> str:
        return f"{self.root}/allocation"

    @property
    def reused(self) -> str:
        return f"{self.root}/reused"

    @property
    def topic(self) -> str:
        return f"{self.root}/topic"

    @property
    def producers(self) -> str:
        return f"{self.root}/producers"

    @property
    def aborted(self) -> str:
        return f"{self.root}/aborted"

    @property
    def compaction(self) -> str:
        return f"{self.root}/compaction"

    @property
    def name_hash(self) -> int:
        return zlib.crc32(self.name.encode()) % RETIRED_NAMES

    @property
    def retired_names(self) -> str:
        return f"{self.namespace}/{RETIRED}"

    @property
    def retired(self) -> str:
        return f"{self.retired_names}/{self.name_hash}"

    @property
    def subscribers(self) -> str:
        return f"{self.root}/subscribers"

    def subscriber(self, name: str) -> str:
        """Return the path of a subscriber's position. Raises `IncorrectParameterError` for an invalid name."""
        if "/" in name or not name:
            raise IncorrectParameterError(f"{name!r} is not a valid subscriber name: use a word without slashes")
        return f"{self.subscribers}/{stream_name(name)}"

    def subscriber_lock(self, name: str) -> str:
        """Return the directory of a subscriber's lock."""
        return f"{self.subscriber(name)}/readLock"

    def truncation(self, life: int) -> str:
        """Return the path of the node that stores how far the stream is truncated. `life` is the stream's unique id."""
        return TRUNCATION.path(self.namespace, self.name, life)

    def offload(self, life: int) -> str:
        """Return the path of the index of the stream's offloaded segments. `life` is the stream's unique id."""
        return OFFLOAD_INDEX.path(self.namespace, self.name, life)

    @property
    def directories(self) -> tuple[str, ...]:
        """The children of `root` that can have children."""
        return self.lock, self.read_lock, self.segments, self.aborted, self.compaction, self.subscribers

    @property
    def fixed(self) -> tuple[str, ...]:
        """All children that `root` can have."""
        leaves = self.max_txid, self.version, self.allocation, self.reused, self.topic, self.producers
        return *leaves, *self.directories

    def side_records(self, life: int) -> tuple[str, ...]:
        """Return the paths of the stream's records outside `root`, which need not exist."""
        return tuple(each.path(self.namespace, self.name, life) for each in SIDE_RECORDS)

    def segment(self, name: str) -> str:
        return f"{self.segments}/{name}"

    def records(self) -> dict[str, bytes]:
        """Return the paths and data of a new stream's metadata nodes, parents first."""
        above = self.name.split("/")
        ancestors = [f"{self.namespace}/{'/'.join(above[:count])}" for count in range(1, len(above) + 1)]
        return {
            **dict.fromkeys([*ancestors, self.root], b""),
            self.max_txid: b"0",
            self.version: LAYOUT_VERSION,
            self.lock: b"",
            self.read_lock: b"",
            self.segments: b"0",
            self.allocation: b"",
        }


def inprogress_name(number: int) -> str:
    """Name of segment `number` while it is being written."""
    return f"{INPROGRESS}{number:018d}"


def completed_name(number: int) -> str:
    """Return the name of the metadata node of a completed segment."""
    return f"{COMPLETED}{number:018d}"


def names_of_interest_to_a_writer(names: Iterable[str]) -> list[str]:
    """Select the segment names that a writer needs: those in progress, the newest completed, and unnumbered ones."""
    kept, last, highest = set(), "", -1
    known = list(names)
    for name in known:
        if name.startswith("inprogress"):
            kept.add(name)
        elif match := _NUMBERED.fullmatch(name):
            number = int(match[1] or match[2])
            if number > highest:
                last, highest = name, number
        elif name.startswith("logrecs"):
            kept.add(name)
        else:
            log.error("ignoring %s, which is not a segment name", name)
    return [name for name in known if name in kept or name == last]


def check_layout(data: bytes, paths: LogPaths) -> None:
    """Raise `StreamMetadataError` if a stream's `version` node shows an unknown layout or an unfinished rename."""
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
