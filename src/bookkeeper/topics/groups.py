"""The stored state of consumer groups, and the log that holds it (spec broker §5).

Each partition of the offsets topic is a log of *changes*, which are JSON objects. A change that exceeds one record is
split into several, and counts only if its last record is stored. A snapshot is a change that replaces all groups.
The same logs hold the states of transactional ids (§10.1).
"""

from __future__ import annotations

import asyncio
import io
import json
import struct
import zlib
from base64 import b64decode, b64encode
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from ..errors import StreamMetadataError, StreamStateError
from ..runtime.concurrency import concurrently
from ..runtime.steps import SMALL_STEP
from ..streams.dlsn import DLSN
from ..streams.errors import TruncatedError
from ..streams.formats.transactions import Transaction, TransactionKey
from ..streams.operations import Streams
from ..streams.reading.reader import StreamReader
from .catalog import Topics
from .group_members import Consumer
from .topic import OFFSETS_TOPIC

FORMAT = 1
CONSUMERS_FORMAT = 2
"""For changes with members of the consumer protocol. Releases up to 0.5.0 would take their group for an empty one."""

RECORD_BYTES = 900_000
FIRST, LAST = 1, 2
"""Flags in a record's second byte."""

READ_ATTEMPTS = 5

_SNAPSHOT_START = b'{"snapshot":['

Change = dict[str, Any]
TopicPartition = tuple[str, int]


class CommittedOffset(NamedTuple):
    """The offset of the next record that a group will consume."""

    offset: int
    topic_id: str
    """The offset is void once the topic has another id."""
    leader_epoch: int
    """The epoch at the time of the commit. A higher one means that the metadata was restored since."""
    metadata: str
    time_ms: int


class StoredMember(NamedTuple):
    """A member of a group's latest generation."""

    member_id: str
    instance_id: str | None
    client_id: str
    client_host: str
    session_timeout_ms: int
    rebalance_timeout_ms: int
    subscription: bytes
    assignment: bytes

    @property
    def partitions(self) -> list[TopicPartition]:
        """The partitions that a member of a `consumer` group is assigned. Empty if the assignment is malformed."""
        data, found = io.BytesIO(self.assignment[2:]), []

        def integer(layout: str) -> int:
            return int(struct.unpack(layout, data.read(struct.calcsize(layout)))[0])

        try:
            for _ in range(integer(">i")):
                topic = data.read(integer(">H")).decode()
                found += [(topic, integer(">i")) for _ in range(integer(">i"))]
        except (struct.error, UnicodeDecodeError):
            return []
        return found


@dataclass(slots=True)
class StoredGroup:
    """A consumer group as of its last completed rebalance. Its members may have died since, if no broker runs."""

    protocol_type: str = ""
    """`consumer`, `connect` and so on; empty if the group only stores offsets."""
    protocol: str = ""
    generation: int = 0
    members: tuple[StoredMember, ...] = ()
    """The leader is the first."""
    time_ms: int = 0
    """When the generation was stored."""
    offsets: dict[TopicPartition, CommittedOffset] = field(default_factory=dict)
    with_epoch: set[TopicPartition] = field(default_factory=set)
    """The offsets whose leader epoch came from the client."""
    pending: dict[tuple[TransactionKey, TopicPartition], tuple[CommittedOffset, bool]] = field(default_factory=dict)
    """The offsets of transactions whose outcome is not yet applied, oldest first, and whether each had an epoch."""
    consumers: dict[str, Consumer] | None = None
    """With the consumer protocol: the members by id, of which `members` is a summary. `protocol` is the assignor."""
    creator: str = ""
    """The principal whose request created the group. Empty if that is unknown."""

    @property
    def group_protocol(self) -> str:
        return "classic" if self.consumers is None else "consumer"

    @property
    def topics(self) -> list[str]:
        """The names of the topics that the group has committed to or is assigned."""
        return sorted({topic for topic, _ in (*self.offsets, *self.owners)})

    @property
    def owners(self) -> dict[TopicPartition, StoredMember]:
        """The member that each partition is assigned to."""
        members = self.members if self.protocol_type == "consumer" else ()
        return {partition: member for member in members for partition in member.partitions}


def partition_of_group(group_id: str, partitions: int) -> int:
    """Return the partition of the offsets topic that stores a group."""
    return zlib.crc32(group_id.encode()) % partitions


def generation_change(
    group_id: str, group: StoredGroup, consumers: Mapping[str, Consumer | None] | None = None
) -> Change:
    """Return the offsets topic entry that stores everything about a group except its offsets.

    With the consumer protocol, `consumers` has the members that have changed, and None for those that are gone.
    """
    state = [group.protocol_type, group.protocol, group.generation, group.time_ms]
    if consumers is not None:
        rows = {member_id: each and each.to_row() for member_id, each in consumers.items()}
        epochs = {member_id: each.to_epochs() for member_id, each in consumers.items() if each is not None}
        return {"g": group_id, "state": [*state, []], "consumers": rows, "held_since": epochs}
    members = [[*each[:6], *(b64encode(data).decode() for data in each[6:])] for each in group.members]
    return {"g": group_id, "state": [*state, members]}


def commit_change(
    group_id: str, offsets: Mapping[TopicPartition, CommittedOffset], with_epoch: Container[TopicPartition] = ()
) -> Change:
    rows = [[*partition, *offset] for partition, offset in offsets.items()]
    return {"g": group_id, "commit": rows, "epochs": [at for at, key in enumerate(offsets) if key in with_epoch]}


def removal_change(group_id: str, partitions: Iterable[TopicPartition] | None = None) -> Change:
    """Build the offsets topic entry that deletes a group's offsets, or the whole group if `partitions` is None."""
    return {"g": group_id, "remove": None if partitions is None else list(partitions)}


def pending_change(
    group_id: str, pending: Mapping[tuple[TransactionKey, TopicPartition], tuple[CommittedOffset, bool]]
) -> Change:
    rows = [[*key, *partition, has_epoch, *offset] for (key, partition), (offset, has_epoch) in pending.items()]
    return {"g": group_id, "pending": rows} if rows else {}


def end_change(group_id: str, key: TransactionKey, *, committed: bool) -> Change:
    return {"g": group_id, "end": key, "committed": committed}


def group_change(group_id: str, group: StoredGroup) -> Change:
    """Return the change that creates a group with its whole state, for a snapshot."""
    change = generation_change(group_id, group, group.consumers)
    change |= commit_change(group_id, group.offsets, group.with_epoch)
    change |= pending_change(group_id, group.pending)
    if group.creator:
        change["creator"] = group.creator
    return change


def apply_change(groups: dict[str, StoredGroup], change: Change) -> None:
    if "snapshot" in change:
        groups.clear()
    if "snapshot" in change or "groups" in change:
        for each in change.get("snapshot") or change.get("groups", ()):
            apply_change(groups, each)
        return
    if "transactions" in change or ("end" in change and change["g"] not in groups):
        return
    group = groups.setdefault(change["g"], StoredGroup())
    group.creator = change.get("creator", group.creator)
    if "state" in change:
        group.protocol_type, group.protocol, group.generation, group.time_ms, members = change["state"]
        if "consumers" in change:
            _apply_consumers(group, change["consumers"], change.get("held_since", {}))
        else:
            group.consumers = None
            group.members = tuple(StoredMember._make([*each[:6], *map(b64decode, each[6:])]) for each in members)
    epochs = set(change.get("epochs", ()))
    for at, (topic, partition, *offset) in enumerate(change.get("commit", ())):
        (group.with_epoch.add if at in epochs else group.with_epoch.discard)((topic, partition))
        group.offsets[topic, partition] = CommittedOffset(*offset)
    if (removed := change.get("remove", ())) is None:
        del groups[change["g"]]
    for topic, partition in removed or ():
        group.offsets.pop((topic, partition), None)
        group.with_epoch.discard((topic, partition))
    if group.pending or "pending" in change:
        _apply_pending(group, change)


def _apply_consumers(
    group: StoredGroup, rows: Mapping[str, Sequence[Any] | None], epochs: Mapping[str, Sequence[int]]
) -> None:
    group.consumers, summaries = group.consumers or {}, {each.member_id: each for each in group.members}
    for member_id, row in rows.items():
        if row is None:
            group.consumers.pop(member_id, None)
        else:
            each = group.consumers[member_id] = Consumer.from_row(row, epochs.get(member_id))
            rest = 0, each.rebalance_timeout_ms, b"", each.classic_assignment()
            summaries[member_id] = StoredMember(member_id, each.instance_id, each.client_id, each.client_host, *rest)
    group.members = tuple(map(summaries.__getitem__, group.consumers))


def _apply_pending(group: StoredGroup, change: Change) -> None:
    """As in Kafka, of two committed offsets the one that was sent later counts, whichever was committed first."""
    replaced = {(row[0], row[1]) for row in (*change.get("commit", ()), *(change.get("remove") or ()))}
    ended = TransactionKey(*change["end"]) if "end" in change else None
    for (key, partition), (offset, has_epoch) in reversed([*group.pending.items()]):
        if key == ended and change["committed"]:
            group.offsets[partition] = offset
            (group.with_epoch.add if has_epoch else group.with_epoch.discard)(partition)
            replaced.add(partition)
        if key == ended or partition in replaced:
            del group.pending[key, partition]
    for producer_id, serial, topic, index, has_epoch, *fields in change.get("pending", ()):
        group.pending.pop(place := (TransactionKey(producer_id, serial), (topic, index)), None)
        group.pending[place] = CommittedOffset(*fields), has_epoch


def apply_transactions(transactions: dict[str, Transaction], change: Change) -> None:
    """Apply a change to the transactional ids, which stay in the order of their last change."""
    if "snapshot" in change:
        transactions.clear()
    for name in change.get("expired", ()):
        transactions.pop(name, None)
    for each in map(Transaction.from_row, change.get("transactions", ())):
        transactions.pop(each.name, None)
        transactions[each.name] = each


def encode_ids(transactions: Sequence[Transaction]) -> bytes:
    """Encode at least one transactional id as a line of a snapshot."""
    return _json(transactions)[1:-1]


def encode_change(change: Change) -> list[bytes]:
    """Encode a change to consumer groups as one or more records of the offsets topic."""
    records = _Records(CONSUMERS_FORMAT if "consumers" in change else FORMAT)
    records.write(_json(change))
    return records.finish()


class SnapshotEncoder:
    """Encodes a snapshot in steps, as one JSON object whose white space lets a reader parse it in steps too.

    A tab follows each step's groups, and a line feed each step's transactional ids. JSON escapes both within strings.
    """

    def __init__(self) -> None:
        self._records = _Records(CONSUMERS_FORMAT)
        self._records.write(_SNAPSHOT_START + b"\t")
        self._separator = b""

    def add(self, changes: Sequence[Change]) -> None:
        """Add changes to groups, which a reader applies in order."""
        if changes:
            self._records.write(self._separator + _json(changes)[1:-1] + b"\t")
            self._separator = b","

    def finish(self, other_keys: Change, ids: Sequence[bytes]) -> list[bytes]:
        """Return the snapshot's records. `ids` has results of `encode_ids`."""
        self._records.write(b"]")
        if other_keys:
            self._records.write(b"," + _json(other_keys)[1:-1])
        if ids:
            self._records.write(b',"transactions":[\n%s\n]' % b",\n".join(ids))
        self._records.write(b"}")
        return self._records.finish()


class _Records:
    """Splits one encoded change into records while it is written."""

    def __init__(self, version: int) -> None:
        self._version = version
        self._records: list[bytes] = []
        self._rest = bytearray()

    def write(self, data: bytes) -> None:
        self._rest += data
        while len(self._rest) > RECORD_BYTES:
            self._take_record(flags=0)

    def finish(self) -> list[bytes]:
        self._take_record(flags=LAST)
        return self._records

    def _take_record(self, flags: int) -> None:
        if not self._records:
            flags |= FIRST
        self._records.append(bytes((self._version, flags)) + self._rest[:RECORD_BYTES])
        del self._rest[:RECORD_BYTES]


def _json(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


class Replayed(NamedTuple):
    """The result of reading one partition of the offsets topic."""

    groups: dict[str, StoredGroup]
    size: int
    """The bytes that were read."""
    first_segment: int | None
    transactions: dict[str, Transaction]


async def replay(
    namespace: Streams, stream: str, observe: Callable[[Change], None] = lambda _: None, *, with_ids: bool = True
) -> Replayed:
    """Rebuild the groups in one partition of the offsets topic. Raises `StreamMetadataError` and a reader's errors."""
    groups: dict[str, StoredGroup] = {}
    transactions: dict[str, Transaction] = {}

    def apply(change: Change) -> None:
        apply_change(groups, change)
        if with_ids:
            apply_transactions(transactions, change)
        observe(change)

    async with namespace.open_reader(stream, tail=False, recover_abandoned=False, skip_lost=True) as reader:
        return Replayed(groups, *await read_changes(reader, stream, apply, with_ids=with_ids), transactions)


async def read_changes(
    reader: StreamReader, stream: str, apply: Callable[[Change], None], *, with_ids: bool = True
) -> tuple[int, int | None]:
    """Call `apply` for each whole change. Return the bytes read, and the number of the first segment.

    A snapshot's groups follow it as further changes with the key `groups`, and with `with_ids` so do its
    transactional ids.
    Raises `StreamStateError` if records are lost that no later snapshot replaces.
    """
    parts: bytearray | None = None
    size, first_segment, expected, snapshot = 0, None, 0, DLSN(0, 0, 0)
    async for record in reader:
        if record.sequence_id % SMALL_STEP == 0:
            await asyncio.sleep(0)  # the reader does not suspend while it has records, which may be thousands
        size, first_segment = size + len(record.payload), first_segment or record.segment
        parts, expected = parts if record.sequence_id == expected else None, record.sequence_id + 1
        try:
            version, flags = record.payload[:2]
            if version not in (FORMAT, CONSUMERS_FORMAT):
                raise ValueError(f"format {version} needs a newer release")
            parts = bytearray() if flags & FIRST else parts
            if parts is not None:
                parts += record.payload[2:]
                if flags & LAST:
                    change = await _apply_in_steps(parts, apply, with_ids)
                    parts, snapshot = None, record.position if "snapshot" in change else snapshot
        except (ValueError, KeyError, TypeError) as error:
            raise StreamMetadataError(f"cannot read record {record.sequence_id} of {stream}: {error}") from None
    if lost := [each for each in reader.skipped if each.start > snapshot]:
        raise StreamStateError(f"{stream} has lost {lost[0]}; run `bookkeeper doctor`")
    return size, first_segment


async def _apply_in_steps(data: bytearray, apply: Callable[[Change], None], with_ids: bool) -> Change:
    """Apply an encoded change. Return it without the parts of a snapshot that were applied in later steps."""
    last_tab = data.rfind(b"\t")
    lines = io.BytesIO(_SNAPSHOT_START + data[last_tab + 1 :] if last_tab >= 0 else data)
    first = lines.readline()
    change: Change = json.loads(first + b"]}" if first.endswith(b"\n") else first)
    apply(change)
    tab = data.find(b"\t")
    while tab < last_tab:
        next_tab = data.index(b"\t", tab + 1)
        apply({"groups": json.loads(b"[%s]" % data[tab + 1 : next_tab].lstrip(b","))})
        tab = next_tab
        await asyncio.sleep(0)
    while with_ids and (line := lines.readline()).endswith(b"\n"):
        apply({"transactions": json.loads(b"[%s]" % line.rstrip(b",\n"))})
        await asyncio.sleep(0)
    return change


async def read_groups(namespace: Streams, group_id: str | None = None) -> dict[str, StoredGroup]:
    """Return all consumer groups by name, or only the one named, from the bookies. Changes nothing.

    The newest commit may be missing for about 50 ms, or after a broker's death until another broker takes over.
    """
    topic = (await Topics(namespace).stored()).get(OFFSETS_TOPIC)
    streams = [] if topic is None else topic.streams
    if streams and group_id is not None:
        streams = [streams[partition_of_group(group_id, len(streams))]]
    found = await concurrently(map(partial(read_log, namespace), streams))
    return dict(sorted(item for groups in found for item in groups.items() if group_id in (None, item[0])))


async def read_log(namespace: Streams, stream: str) -> dict[str, StoredGroup]:
    """Return the groups in one partition of the offsets topic."""
    for _ in range(READ_ATTEMPTS - 1):
        try:
            return (await replay(namespace, stream, with_ids=False)).groups
        except TruncatedError:
            continue  # a snapshot has replaced the segments that were being read
    return (await replay(namespace, stream, with_ids=False)).groups
