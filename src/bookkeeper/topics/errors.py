"""Errors of operations on topics."""

from __future__ import annotations

from ..errors import AlreadyExistsError, InvalidArgumentError, NotFoundError, StreamError


class TopicError(StreamError):
    """Base class of topic errors."""


class TopicNotFoundError(TopicError, NotFoundError):
    """The topic does not exist."""


class GroupNotFoundError(TopicError, NotFoundError):
    """The consumer group does not exist."""


class TopicExistsError(TopicError, AlreadyExistsError):
    """A topic or stream of this name exists, or is still being deleted."""


class InvalidTopicError(TopicError, InvalidArgumentError):
    """The topic name is invalid or reserved."""


class InvalidPartitionsError(TopicError, InvalidArgumentError):
    """The topic cannot have this number of partitions."""


class InvalidTopicConfigError(TopicError, InvalidArgumentError):
    """A topic configuration has an unknown name or an invalid value."""


class InvalidReplicationFactorError(InvalidTopicConfigError):
    """The replication factor is out of range, or the cluster has too few bookies for it."""


class TopicLimitError(TopicError):
    """The namespace cannot hold more topics or partitions."""


class OldBrokerError(TopicError):
    """A feature cannot be enabled, because a running broker is too old to support it."""
