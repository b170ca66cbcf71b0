"""Creates and deletes all topics of a request together, and reports each topic's outcome (spec broker §2.1)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from ..errors import BookKeeperError, RecordTooLarge, StreamError
from ..streams.retention.policies import decode_policy
from .catalog import Topics
from .configs import Settings
from .deletions import Report
from .errors import TopicNotFoundError
from .topic import Configs, State, Topic

TOPICS_AT_ONCE = 128
"""The most topics that share a transaction and a receipt."""


class NewTopic(NamedTuple):
    name: str
    partitions: int
    configs: Configs | None = None
    replication_factor: int | None = None


class TopicRequests(Topics):
    """The topics of a namespace, for a server. No call raises a topic's error, and each topic is reported once."""

    async def defaults(self) -> Settings:
        """Return the namespace's settings. Return none if they are unreadable or invalid, which a creation reports."""
        with suppress(BookKeeperError):
            decode_policy(stored := await self._context.defaults.own(), self._context.path)
            return stored
        return {}

    async def create_all(
        self, wanted: Sequence[NewTopic], report: Callable[[str, Topic | BookKeeperError], None], dry_run: bool = False
    ) -> None:
        """Create topics with distinct names, as `create` does one."""
        planned, factors = dict[str, Topic](), dict[str, int]()

        async def create(names: Sequence[str]) -> None:
            topics = [planned[name] for name in names]
            declared = {topic.id: factors[topic.id] for topic in topics if topic.id in factors}
            for name, outcome in (await self._create(topics, declared, dry_run)).items():
                report(name, outcome)

        for start in range(0, len(wanted), TOPICS_AT_ONCE):
            planned.clear()
            for name, partitions, configs, factor in wanted[start : start + TOPICS_AT_ONCE]:
                try:
                    topic = await self._planned(name, partitions, configs, factor)
                    factors |= {} if factor is None else {topic.id: factor}
                    planned[name] = topic
                except BookKeeperError as error:
                    report(name, error)
            await _apart_if_refused([*planned], create, report)

    async def delete_all(self, wanted: Mapping[str, str | None], report: Report) -> None:
        """Delete topics by valid name and perhaps by id, as `delete` does one."""
        begun: list[Topic] = []

        async def begin(names: Sequence[str]) -> None:
            found = await self._begin_deletions({name: wanted[name] for name in names})
            for name in names:
                if (topic := found.get(name)) is not None:
                    begun.append(topic)
                else:
                    report(name, None if name in found else TopicNotFoundError(f"there is no topic {name}"))

        await _apart_if_refused([*wanted], begin, report)
        await self._finish_deletions(begun, report)

    async def finish_all(self, topics: Sequence[Topic], report: Report) -> None:
        """Complete the pending changes and deletions of listed topics."""

        async def finish(names: Sequence[str]) -> None:
            await self._changes.finish(names)
            for name in names:
                report(name, None)

        await _apart_if_refused([topic.name for topic in topics if topic.state is State.CHANGING], finish, report)
        await self._finish_deletions([topic for topic in topics if topic.state is State.DELETING], report)

    async def _finish_deletions(self, topics: Sequence[Topic], report: Report) -> None:
        unreported = {topic.name: topic for topic in topics}

        def report_once(name: str, error: BookKeeperError | None) -> None:
            if unreported.pop(name, None) is not None:
                report(name, error)

        async def finish(names: Sequence[str]) -> None:
            await self._deletions.finish([unreported[name] for name in names if name in unreported], report_once)

        await _apart_if_refused([*unreported], finish, report_once)


async def _apart_if_refused(
    names: Sequence[str], step: Callable[[Sequence[str]], Awaitable[None]], fail: Callable[[str, BookKeeperError], None]
) -> None:
    """Apply a repeatable step to topics. If one of them may be the cause of an error, continue with both halves."""
    try:
        if 0 < len(names) <= TOPICS_AT_ONCE:
            await step(names)
        if len(names) <= TOPICS_AT_ONCE:
            return
    except BookKeeperError as error:
        if len(names) == 1 or not isinstance(error, StreamError | RecordTooLarge):
            for name in names:
                fail(name, error)
            return
    await _apart_if_refused(names[: len(names) // 2], step, fail)
    await _apart_if_refused(names[len(names) // 2 :], step, fail)
