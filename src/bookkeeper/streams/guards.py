"""The checks that stream operations leave to the topics, which are built on top of them."""

# ruff: noqa: ARG002

from __future__ import annotations

from .retention.policies import StreamPolicy
from .stream import Stream
from .writing.writer import StreamWriter


class Guards:
    """Allows everything, as a restore needs. `Namespace` uses a subclass that knows the topics."""

    async def advice(self, stream: str) -> str | None:
        """Return what to use instead of a missing stream, if its name suggests that a topic is meant."""
        return None

    async def check_name(self, stream: str) -> None:
        """Raise if no new stream may have this name."""

    async def check_removal(self, stream: str) -> None:
        """Raise if a stream must not be deleted or renamed."""

    async def checked_policy(self, stream: str, policy: StreamPolicy) -> StreamPolicy:
        """Return the policy to store for a stream, or raise if it must not have this one."""
        return policy

    async def with_topic_limits(self, stream: str, own: StreamPolicy) -> StreamPolicy:
        """Return a stream's stored policy, with the retention that brokers apply if it is a topic's partition."""
        return own

    def attach(self, stream: Stream, writer: StreamWriter) -> None:
        """Watch the records of a new writer."""

    async def note_reader(self, stream: Stream) -> None:
        """Warn if a stream's reader would miss records."""
