"""`Namespace.groups`: inspects, resets and deletes Kafka consumer groups (spec broker §5.3).

A change is made as the group's coordinator would make it: under the lock of its partition of the offsets topic, after
replaying that log. A coordinator stores each generation before its members learn their assignments, so a group without
stored members has no consumer that could overwrite the change.
"""

from __future__ import annotations

import asyncio
import builtins
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from functools import partial

from ..errors import IncorrectParameterError, NotOwnerError, UnsafeOperationError
from ..runtime.concurrency import gather_bounded
from ..streams.operations import Streams
from ..streams.reading.starts import EARLIEST, Latest, SequenceId, StartAt, parse_start
from ..streams.stream import Stream
from .catalog import CONCURRENT_STREAMS, LOCK_SECONDS, Topics
from .consumer import checked_partitions, offsets_from
from .errors import GroupNotFoundError
from .groups import (
    Change,
    CommittedOffset,
    StoredGroup,
    StoredMember,
    TopicPartition,
    commit_change,
    encode_change,
    partition_of_group,
    read_groups,
    removal_change,
    replay,
)
from .offsets import (
    VISIBLE_AFTER_SECONDS,
    Failures,
    Progress,
    epoch_of,
    group_progress,
    groups_lag,
    uncommitted_offsets,
)
from .topic import OFFSETS_TOPIC, Topic
from .topic_admin import topic_not_found

log = logging.getLogger(__name__)

ResetTarget = StartAt | str | int


def parse_reset_target(given: ResetTarget, now_ms: Callable[[], int]) -> StartAt:
    """Parse where a group resumes. Negative numbers are refused, because they have other meanings in Kafka."""
    with suppress(IncorrectParameterError):
        if isinstance(to := parse_start(given, now_ms), Latest | SequenceId | datetime):
            return to
        if to == EARLIEST:
            return EARLIEST
    raise IncorrectParameterError(
        f"cannot reset to {given!r}: expected earliest, latest, an offset, an age such as '1h ago' or a time"
    )


@dataclass(frozen=True, slots=True)
class GroupSummary:
    """A consumer group as listed by `GroupAdmin.list`."""

    name: str
    members: int
    topics: Sequence[str]
    """The existing topics that it has committed to, and those assigned to its members."""
    lag: int
    """The unconsumed records in the partitions that it has committed to."""
    uncommitted: int = 0
    """The records in the other partitions of its topics. `auto.offset.reset` decides whether it reads them."""
    unreadable: Sequence[TopicPartition] = ()
    """Its partitions whose offsets cannot be read now. The counts omit them."""


@dataclass(frozen=True, slots=True)
class GroupInfo:
    """A consumer group's members and offsets, returned by `GroupAdmin.info`."""

    name: str
    generation: int
    members: Sequence[StoredMember]
    """The members after the last rebalance. They may have died since, if no broker runs."""
    partitions: Sequence[Progress]
    lag: int
    """The unconsumed records in the partitions that it has committed to."""
    group_protocol: str = "classic"
    """The members' `group.protocol`."""


async def summarize_groups(
    namespace: Streams, groups: Mapping[str, StoredGroup], topic: str | None = None
) -> list[GroupSummary]:
    """Return the lag of each group, in one topic or in all."""
    failures: Failures = {}
    lags = await groups_lag(namespace, groups, failures)
    others = await uncommitted_offsets(namespace, groups, lags, failures)
    for (name, index), error in sorted(failures.items()):
        log.warning("the groups' lag omits partition %d of %s: %s", index, name, error)
    unreadable = {name: failures.keys() & {*group.offsets, *group.owners} for name, group in groups.items()}
    return [
        GroupSummary(
            name,
            len(group.members),
            sorted({key[0] for key in (*lags[name], *group.owners, *unreadable[name])}),
            sum(each.lag for key, each in lags[name].items() if topic in (None, key[0])),
            sum(end - start for key, (start, end) in others[name].items() if topic in (None, key[0])),
            tuple(sorted(unreadable[name])),
        )
        for name, group in groups.items()
    ]


class GroupAdmin:
    """The Kafka consumer groups of a namespace. No call needs a running broker."""

    def __init__(self, namespace: Streams) -> None:
        self._namespace = namespace
        self._catalog = Topics(namespace)

    async def list(self) -> builtins.list[GroupSummary]:
        """Return all groups by name."""
        return await summarize_groups(self._namespace, await read_groups(self._namespace))

    async def info(self, name: str) -> GroupInfo:
        """Return a group's committed offset, lag and member for each partition. Raises `GroupNotFoundError`."""
        group = self._existing(name, (await read_groups(self._namespace, name)).get(name))
        partitions = await group_progress(self._namespace, group)
        lag = sum(row.lag or 0 for row in partitions)
        return GroupInfo(name, group.generation, group.members, partitions, lag, group.group_protocol)

    async def reset(
        self,
        name: str,
        to: ResetTarget,
        *,
        topic: str | None = None,
        partitions: Iterable[int] | None = None,
        dry_run: bool = False,
    ) -> dict[TopicPartition, int]:
        """Set a stopped group's offsets, all or none, and return them by topic and partition.

        - `to`: `"earliest"`, `"latest"`, an offset, or a time, which selects the first record at or after it.
        - `topic`: the topic to reset. Default: every topic that the group has committed to.
        - `partitions`: the partitions of `topic` to reset. Default: all.
        - `dry_run`: only check the request and return the offsets.

        Raises `UnsafeOperationError` if the group has members; `GroupNotFoundError`, `TopicNotFoundError`;
        `IncorrectParameterError`, also for an offset outside a partition; `NotOwnerError` if the group's coordinator
        does not release its lock.
        """
        to = parse_reset_target(to, self._namespace.context.runtime.wall_ms)
        if partitions is not None and topic is None:
            raise IncorrectParameterError("partitions are given without a topic: name their topic")
        chosen = await self._partitions(await self._read_stopped(name), topic, partitions)
        context = self._namespace.context
        epoch = epoch_of(await context.client.context.driver.next_ledger_id())
        now_ms = (await context.ledgers.clock.bounds()).latest
        found = await gather_bounded(partial(self._offset, to), chosen, CONCURRENT_STREAMS)
        offsets = {
            (each.name, index): CommittedOffset(offset, each.id, epoch, "", now_ms)
            for (each, index), offset in zip(chosen, found, strict=True)
        }
        if not dry_run:
            await self._store(name, commit_change(name, offsets))
        return {key: committed.offset for key, committed in offsets.items()}

    async def delete(self, name: str) -> None:
        """Delete a stopped group with its offsets.

        Raises `UnsafeOperationError` if the group has members; `GroupNotFoundError`; `NotOwnerError` as for `reset`.
        """
        await self._read_stopped(name)
        await self._store(name, removal_change(name))

    async def _partitions(
        self, group: StoredGroup, name: str | None, indexes: Iterable[int] | None
    ) -> builtins.list[tuple[Topic, int]]:
        """Return the partitions that a reset applies to."""
        if name is None:
            ids = {committed.topic_id for committed in group.offsets.values()}
            if not (topics := [each for each in await self._catalog.find(group.topics) if each.id in ids]):
                raise IncorrectParameterError("the group has no offsets in any existing topic: name the topic to reset")
            return [(topic, index) for topic in topics for index in range(topic.partitions)]
        await self._catalog.adopt([name])
        if (topic := await self._catalog.get(name)) is None:
            raise topic_not_found(self._namespace, name)
        return [(topic, index) for index in checked_partitions(topic, indexes)]

    async def _offset(self, to: StartAt, partition: tuple[Topic, int]) -> int:
        topic, index = partition
        stream = await Stream.load(self._namespace.context, topic.stream(index))
        start, end = await offsets_from(stream, EARLIEST if isinstance(to, SequenceId) else to)
        if not start <= (offset := to.sequence_id if isinstance(to, SequenceId) else start) <= end:
            raise IncorrectParameterError(
                f"offset {offset} is not in {topic.name}/{index}: choose from {start} to {end}"
            )
        return offset

    async def _read_stopped(self, name: str) -> StoredGroup:
        """Read a group and check that it has no members, without disturbing its coordinator."""
        if (group := (await read_groups(self._namespace, name)).get(name)) is None or group.members:
            await asyncio.sleep(VISIBLE_AFTER_SECONDS)
            group = (await read_groups(self._namespace, name)).get(name)
        return self._stopped(name, group)

    async def _store(self, name: str, change: Change) -> None:
        """Lock a group's log, check again that the group has no members, and append a change."""
        log = (await self._catalog.stored())[OFFSETS_TOPIC]
        stream = log.stream(partition_of_group(name, log.partitions))
        try:
            writer = await self._namespace.open_writer(stream, lock_timeout=LOCK_SECONDS)
        except NotOwnerError as error:
            message = f"{error}; a broker of release 0.3.0 or earlier keeps that lock: upgrade it, or use Kafka's tools"
            raise NotOwnerError(message, error.owner) from None
        async with writer:
            self._stopped(name, (await replay(self._namespace, stream)).groups.get(name))
            await writer.append_batch(encode_change(change))

    def _stopped(self, name: str, group: StoredGroup | None) -> StoredGroup:
        if members := (group := self._existing(name, group)).members:
            raise UnsafeOperationError(
                f"group {name} is running, with {members[0].client_id} at {members[0].client_host} among its members: "
                "stop its consumers; a running broker removes a dead one after its session timeout"
            )
        return group

    def _existing(self, name: str, group: StoredGroup | None) -> StoredGroup:
        if group is None:
            shown, path = name.replace("\n", r"\n").replace("\t", r"\t"), self._namespace.path
            raise GroupNotFoundError(f"there is no group {shown} in {path}; see `bookkeeper group list`")
        return group
