"""The topics that a read subscribes to. Each partition is read as a stream (spec streams §17.4). Pure."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass

from ...topics.errors import InvalidTopicError
from ...topics.topic import check_topic_name, is_topic_name
from ..errors import OptionError
from ..option_table import OptionValues

NAMING = ("topic", "subscribe", "subscribePattern", "assign")


def topic_partition(stream: str) -> tuple[str, int]:
    """Split a stream name of the form `TOPIC/PARTITION` into topic and partition. `TOPIC` alone is partition 0."""
    topic, _, partition = stream.partition("/")
    return topic, int(partition or 0)


@dataclass(frozen=True, slots=True)
class Subscription:
    """The Kafka topics that a read selects, as a list of names or as a regular expression for the full name."""

    names: tuple[str, ...] = ()
    pattern: str | None = None
    assigned: frozenset[tuple[str, int]] | None = None
    """The topics and partitions of the option `assign`. None selects all partitions."""

    @classmethod
    def parse(cls, given: OptionValues) -> Subscription | None:
        """Parse the options that select Kafka topics to read. Returns None if none is set. Raises `OptionError`."""
        if "subscribePattern" in given:
            return cls(pattern=given["subscribePattern"])
        assigned = _assignment(given["assign"]) if "assign" in given else None
        if assigned is not None:
            listed = sorted(topic for topic, _ in assigned)
        elif (listed := given["subscribe" if "subscribe" in given else "topic"]) is None:
            return None
        names = tuple(dict.fromkeys(listed))
        try:
            for name in names or [""]:
                check_topic_name(name)
        except InvalidTopicError as error:
            raise OptionError(f"{error}. To read a stream or a single partition, use the option stream") from None
        return cls(names, assigned=assigned)

    def __str__(self) -> str:
        if self.assigned is not None:
            return ", ".join(f"{topic}/{partition}" for topic, partition in sorted(self.assigned))
        return self.pattern or ", ".join(self.names)

    def has_topic(self, name: str) -> bool:
        if self.pattern is None:
            return name in self.names
        return is_topic_name(name) and re.fullmatch(self.pattern, name) is not None

    def has_stream(self, stream: str) -> bool:
        topic, _, partition = stream.partition("/")
        if (partition and not partition.isdecimal()) or not self.has_topic(topic):
            return False
        return self.assigned is None or topic_partition(stream) in self.assigned


def _assignment(text: str) -> frozenset[tuple[str, int]]:
    """Parse the option `assign`. Raises `OptionError`."""
    example = '{"orders": [0, 1]}'
    invalid = OptionError(f"assign={text!r} must be JSON with the partitions of each topic, such as {example}")
    try:
        assigned = frozenset((topic, number) for topic, numbers in json.loads(text).items() for number in numbers)
    except (ValueError, TypeError, AttributeError):
        raise invalid from None
    if not assigned or not all(type(number) is int and number >= 0 for _, number in assigned):
        raise invalid
    return assigned
