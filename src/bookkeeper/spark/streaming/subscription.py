"""The topics that a read subscribes to. Each partition is read as a stream (spec streams §17.4). Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from ...streams.topics.errors import InvalidTopicError
from ...streams.topics.topic import check_topic_name, is_topic_name
from ..errors import OptionError

NAMING = ("topic", "subscribe", "subscribepattern")


def topic_partition(stream: str) -> tuple[str, int]:
    """Return the topic and the partition of a subscribed stream. A topic's name has no slash."""
    topic, _, partition = stream.partition("/")
    return topic, int(partition or 0)


@dataclass(frozen=True, slots=True)
class Subscription:
    """Topics by name, or by a regular expression for the full name."""

    names: tuple[str, ...] = ()
    pattern: str | None = None

    @classmethod
    def parse(cls, given: Mapping[str, str]) -> Subscription | None:
        """Return the subscription that the options request, or None without topics. Raises `OptionError`."""
        if (pattern := given.get("subscribepattern")) is not None:
            try:
                re.compile(pattern)
            except re.error as error:
                raise OptionError(f"subscribePattern={pattern!r} is not a valid regular expression: {error}") from None
            return cls(pattern=pattern)
        if (listed := given.get("subscribe", given.get("topic"))) is None:
            return None
        names = tuple(dict.fromkeys(name.strip() for name in listed.split(",") if name.strip()))
        try:
            for name in names or [listed]:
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
