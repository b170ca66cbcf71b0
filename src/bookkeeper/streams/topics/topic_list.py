"""The stored list of a namespace's topics (spec broker §2.1, §2.7).

A failover changes the leaders in almost every bucket. They have a column of their own, so that it writes nothing else.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from ...errors import StreamMetadataError
from ...record_format import RecordFormat, Style
from ..operations import Streams
from .lists import Keyed, SharedList
from .parts import is_head, parts_directory, unpack
from .topic import DIRECTORY, NO_LEADER, Topic, decode_topics, encode_topics


class _Leaders(NamedTuple):
    leaders: list[tuple[int, ...]]
    """For each topic of a bucket, in the order of their names."""
    epochs: list[tuple[int, ...]] | None = None
    """Their leader epochs. Releases 0.5.0 and 0.6.0 ignore this field, and drop it whenever they change the bucket."""


_LEADERS = RecordFormat(_Leaders, "leaders", Style.COMPACT, StreamMetadataError, optional=["epochs"])


class TopicList(SharedList[Mapping[str, Topic]]):
    """The topics by name."""

    _columns = 2

    def __init__(self, namespace: Streams) -> None:
        super().__init__(namespace, "topics", {})

    def _parse(self, data: bytes) -> Mapping[str, Topic]:
        return decode_topics(data, self.path)

    def _encode(self, value: Mapping[str, Topic]) -> bytes:
        return encode_topics(value)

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


def topics_in(namespace: str, path: str, data: bytes) -> dict[str, Topic]:
    """Return the topics that any one record of a namespace defines, perhaps without their leaders.

    Raises `StreamMetadataError`.
    """
    if path == (head := f"{namespace}/{DIRECTORY}/topics"):
        return {} if is_head(data) else decode_topics(data, path)
    if path.endswith("-0") and path.startswith(f"{parts_directory(head)}/"):
        return decode_topics(unpack(data, path), path)
    return {}
