"""Errors of operations on topics."""

from __future__ import annotations

from ...errors import StreamError


class TopicError(StreamError):
    """Base class of topic errors."""


class TopicNotFoundError(TopicError):
    """The topic does not exist."""


class GroupNotFoundError(TopicError):
    """The consumer group does not exist."""


class TopicExistsError(TopicError):
    """A topic or stream of this name exists, or is still being deleted."""


class InvalidTopicError(TopicError):
    """The topic name is invalid or reserved."""


class InvalidPartitionsError(TopicError):
    """The topic cannot have this number of partitions."""


class InvalidTopicConfigError(TopicError):
    """A topic configuration has an unknown name or an invalid value."""


class TopicLimitError(TopicError):
    """The namespace cannot hold more topics or partitions."""


class OldBrokerError(TopicError):
    """A feature cannot be enabled, because a running broker is too old to support it."""
