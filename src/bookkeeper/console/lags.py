"""The consumer groups of a namespace and their lag, from the offsets that the census has read."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from .. import Namespace
from ..runtime.concurrency import concurrently
from ..topics.groups import CommittedOffset, StoredGroup, StoredMember, read_log
from ..topics.offsets import Offsets
from ..topics.topic import Topic
from .meter import StreamMeter
from .parts import part


class PartitionLag(NamedTuple):
    """A group's progress in one partition."""

    topic: str
    partition: int
    member: StoredMember | None
    committed: int | None = None
    end: int | None = None
    lag: int | None = None
    """Without a commit, all retained offsets: `auto.offset.reset` decides whether the group reads them."""
    failure: str | None = None


class GroupLag(NamedTuple):
    """A group, and its progress in all partitions of the existing topics that it has committed to or is assigned."""

    stored: StoredGroup
    partitions: list[PartitionLag]


def total_lag(partitions: Iterable[PartitionLag]) -> dict[str, Any]:
    """Add up partitions. The lag is unknown if there are none, or if that of one is unknown."""
    partitions = list(partitions)
    lags = [each.lag for each in partitions if each.lag is not None]
    is_known = bool(partitions) and len(lags) == len(partitions)
    failures = (f"{each.topic}, partition {each.partition}: {each.failure}" for each in partitions if each.failure)
    return {
        "lag": sum(lags) if is_known else None,
        "uncommitted": sum(each.lag or 0 for each in partitions if each.committed is None),
        "failure": next(failures, None),
    }


class GroupLogs:
    """The groups in each log of the offsets topic. A log is replayed only after it has grown."""

    def __init__(self, namespace: Namespace) -> None:
        self.errors: dict[str, str] = {}
        """Why the groups of a log are missing, by the log's stream."""
        self._namespace = namespace
        self._replayed: dict[str, tuple[Offsets, dict[str, StoredGroup]]] = {}

    async def read(self, logs: Iterable[StreamMeter]) -> dict[str, StoredGroup]:
        """Return the groups of the readable logs, by name."""
        errors: dict[str, str] = {}
        replayed: dict[str, tuple[Offsets, dict[str, StoredGroup]]] = {}

        async def read_one(log: StreamMeter) -> None:
            offsets = log.offsets
            known = self._replayed.get(log.name)
            if offsets is None:
                errors[log.name] = log.error or "it has not been read yet"
            elif known is not None and known[0] == offsets and not log.is_outdated:
                replayed[log.name] = known
            elif "error" in (result := await part(read_log(self._namespace, log.name))):
                errors[log.name] = result["error"]
            else:
                replayed[log.name] = offsets, result["value"]

        await concurrently(map(read_one, logs))
        self.errors = errors
        self._replayed = replayed
        return dict(sorted(item for _, groups in replayed.values() for item in groups.items()))


async def group_lag(group: StoredGroup, topics: Mapping[str, Topic], meters: Mapping[str, StreamMeter]) -> GroupLag:
    """Compare a group's commits with the partitions' ends. Commits to a deleted topic are void, also if it is back."""
    owners = group.owners
    ids = {name: topics[name].id for name, _ in group.offsets if name in topics}
    commits = {key: stored for key, stored in group.offsets.items() if ids.get(key[0]) == stored.topic_id}
    partitions = []
    for name in sorted(topics.keys() & {name for name, _ in (*commits, *owners)}):
        for index, stream in enumerate(topics[name].streams):
            row = PartitionLag(name, index, owners.get((name, index)))
            partitions.append(await _with_lag(row, meters[stream], commits.get((name, index))))
    return GroupLag(group, partitions)


async def _with_lag(row: PartitionLag, meter: StreamMeter, commit: CommittedOffset | None) -> PartitionLag:
    offsets = meter.offsets
    if offsets is None:
        return row._replace(committed=commit and commit.offset, failure=meter.error)
    if commit is None:
        return row._replace(end=offsets.end, lag=offsets.end - offsets.start)
    progress = await meter.lag(commit)
    return row._replace(committed=progress.committed, end=progress.end, lag=progress.lag)
