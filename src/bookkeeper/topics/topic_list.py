"""The stored list of a namespace's topics (spec broker §2.1, §2.7).

A failover changes the leaders in almost every bucket. They have a column of their own, so that it writes nothing else.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from ..errors import StreamMetadataError
from ..metadata.transactions import TreeTransaction
from ..record_format import RecordFormat, Style
from .errors import TopicLimitError
from .lists import Contents, Keyed, SharedList
from .parts import is_head, parts_directory, unpack
from .topic import DIRECTORY, NO_LEADER, OFFSETS_TOPIC, Topic, decode_topics, encode_topics

if TYPE_CHECKING:
    from ..streams.operations import Streams

MAX_PARTITIONS = 20_000
MAX_RECORD_BYTES = 700_000
"""The stored size of all topics, which one transaction can then write. The rest of ZooKeeper's 1 MB is for node ids."""


class _Leaders(NamedTuple):
    leaders: list[tuple[int, ...]]
    """For each topic of a bucket, in the order of their names."""
    epochs: list[tuple[int, ...]] | None = None
    """Their leader epochs. A bucket that release 0.6.0 or earlier has written has none."""


_LEADERS = RecordFormat(_Leaders, "leaders", Style.COMPACT, StreamMetadataError, optional=["epochs"])


class TopicList(SharedList[Mapping[str, Topic]]):
    """The topics by name."""

    _columns = 2

    def __init__(self, namespace: Streams) -> None:
        super().__init__(namespace, "topics", {})
        self.updating = asyncio.Lock()
        """For `TreeTransaction.hold`, before a transaction reads the list in order to change it."""

    async def change_in(
        self, tx: TreeTransaction, old: Contents[Mapping[str, Topic]], changes: Mapping[str, Topic | None]
    ) -> Mapping[str, Topic]:
        """Replace, add or, with None, remove topics. Return all topics. Raises `TopicLimitError`."""
        new = {name: topic for name, topic in {**old.value, **changes}.items() if topic is not None}
        if new == old.value:
            return old.value
        _check_limits(old.value, contents := await self.encoded(old, new))
        self._put(tx, old, contents)
        return new

    def _parse(self, data: bytes) -> Mapping[str, Topic]:
        return decode_topics(data, self.path)

    def _rows(self, value: Mapping[str, Topic]) -> Keyed:
        return value

    def _value(self, rows: Keyed) -> Mapping[str, Topic]:
        return {name: rows[name] for name in sorted(rows)}

    def _encode_bucket(self, rows: Keyed) -> Sequence[bytes]:
        unled = {name: replace(topic, leaders=(NO_LEADER,) * len(topic.leaders)) for name, topic in rows.items()}
        topics = [rows[name] for name in sorted(rows)]
        epochs = [topic.leader_epochs for topic in topics]
        column = _Leaders([topic.leaders for topic in topics], epochs if any(epochs) else None)
        return encode_topics(unled), _LEADERS.encode(column)

    def _parse_bucket(self, columns: Sequence[bytes]) -> Keyed:
        topics, (leaders, epochs) = self._parse(columns[0]), _LEADERS.decode(columns[1], self.path)
        if [len(topic.leaders) for topic in topics.values()] != [*map(len, leaders)]:
            return topics  # a backup of release 0.4.0 copied the columns at different times; the controller assigns
        rows = zip(topics.values(), leaders, epochs or [()] * len(topics), strict=True)
        return {topic.name: replace(topic, leaders=ids, leader_epochs=since) for topic, ids, since in rows}


def _check_limits(old: Mapping[str, Topic], contents: Contents[Mapping[str, Topic]]) -> None:
    """Raise `TopicLimitError` if added topics, partitions or configurations make the stored topic list too large."""
    new = contents.value
    grown = (
        name not in old or len(topic.leaders) > len(old[name].leaders) or topic.configs != old[name].configs
        for name, topic in new.items()
        if name != OFFSETS_TOPIC
    )
    if not any(grown):
        return
    if (total := sum(len(topic.leaders) for topic in new.values())) > MAX_PARTITIONS:
        raise TopicLimitError(f"a namespace holds at most {MAX_PARTITIONS} partitions, not {total}; delete topics")
    if contents.size > MAX_RECORD_BYTES:
        raise TopicLimitError(f"the list of {len(new)} topics would exceed {MAX_RECORD_BYTES} bytes; delete topics")


def topics_in(namespace: str, path: str, data: bytes) -> dict[str, Topic]:
    """Return the topics that any one record of a namespace defines, perhaps without their leaders.

    Raises `StreamMetadataError`.
    """
    if path == (head := f"{namespace}/{DIRECTORY}/topics"):
        return {} if is_head(data) else decode_topics(data, path)
    if path.endswith("-0") and path.startswith(f"{parts_directory(head)}/"):
        return decode_topics(unpack(data, path), path)
    return {}
