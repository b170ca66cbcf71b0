"""The topics that a read subscribes to. Each partition is read as a stream (spec streams §17.4). Pure."""

from __future__ import annotations

import re
from dataclasses import dataclass

from ...topics.errors import InvalidTopicError
from ...topics.topic import check_topic_name, is_topic_name
from ..errors import OptionError
from ..option_table import OptionValues

NAMING = ("topic", "subscribe", "subscribePattern")


def topic_partition(stream: str) -> tuple[str, int]:
    """Split a stream name of the form `TOPIC/PARTITION` into topic and partition. `TOPIC` alone is partition 0."""
    topic, _, partition = stream.partition("/")
    return topic, int(partition or 0)


@dataclass(frozen=True, slots=True)
class Subscription:
    """The Kafka topics that a read selects, as a list of names or as a regular expression for the full name."""

    names: tuple[str, ...] = ()
    pattern: str | None = None

    @classmethod
    def parse(cls, given: OptionValues) -> Subscription | None:
        """Parse the options that select Kafka topics to read. Returns None if none is set. Raises `OptionError`."""
        if "subscribePattern" in given:
            return cls(pattern=given["subscribePattern"])
        if (listed := given["subscribe" if "subscribe" in given else "topic"]) is None:
            return None
        names = tuple(dict.fromkeys(listed))
        try:
            for name in names or [""]:
                check_topic_name(name)
        except InvalidTopicError as error:
            raise OptionError(f"{error}. To read a stream or a single partition, use the option stream") from None
        return cls(names)

    def __str__(self) -> str:
        return self.pattern or ", ".join(self.names)

    def has_topic(self, name: str) -> bool:
        if self.pattern is None:
            return name in self.names
        return is_topic_name(name) and re.fullmatch(self.pattern, name) is not None

    def has_stream(self, stream: str) -> bool:
        topic, _, partition = stream.partition("/")
        return (not partition or partition.isdecimal()) and self.has_topic(topic)
