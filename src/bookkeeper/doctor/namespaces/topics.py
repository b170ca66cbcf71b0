"""Checks the topics and consumer groups of a namespace. Reads only."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Collection, Iterator, Mapping

from ... import Namespace
from ...metadata.cluster_state.format_level import FORMAT_LEVEL, read_format_level
from ...runtime.concurrency import gather_bounded
from ...streams.stream import Stream
from ...topics.acls import AUTHORIZER_ADVICE, Acls, read_stored
from ...topics.catalog import CONCURRENT_STREAMS, Topics
from ...topics.configs import compaction_policy
from ...topics.groups import StoredGroup, TopicPartition, read_groups
from ...topics.guards import is_declared, is_shadow
from ...topics.members import read_brokers
from ...topics.offsets import Failures, Lag, Offsets, groups_lag, uncommitted_offsets
from ...topics.topic import DIRECTORY, NO_LEADER, OFFSETS_TOPIC, Origin, Topic
from ...topics.topic import State as TopicState
from ..findings import Finding, Severity
from ..wording import counted, examples
from .attempts import attempt, unchecked
from .serving import serving_findings
from .topic_settings import ineffective_settings

LAG_TIMEOUT_SECONDS = 20.0

TRANSACTION_SECONDS = 60.0
"""An older transaction is reported. It is a warning if it should have ended that long ago."""

ASSIGNMENT_SECONDS = 2.0
"""Partitions are reported as offline only if the controller has not assigned them within this time."""

VISIBILITY_SECONDS = 1.0
"""The delay before rechecking a commit past a partition's end: consumers see records before stream readers do."""


async def topic_findings(namespace: Namespace, max_lag: int) -> list[Finding]:
    """Check a namespace's topics and consumer groups. Raises `MetadataError`."""
    catalog, path = Topics(namespace), namespace.path
    found = await attempt(f"the enforcement of ACLs in {path}", _unenforced_acls(namespace))
    found += await attempt(f"the address ranges of ACLs in {path}", _unconfirmed_ranges(namespace))
    if not (topics := await catalog.stored()):
        return found
    brokers = await read_brokers(namespace)
    if brokers and any(topic.offline(brokers) for topic in topics.values()):
        await asyncio.sleep(ASSIGNMENT_SECONDS)
        topics, brokers = await catalog.stored(), await read_brokers(namespace)
    found += [*_offline(path, topics.values(), brokers), *_states(path, topics.values())]
    found += await attempt(f"the brokers of {path}", serving_findings(namespace, topics, brokers))
    found += await attempt(f"the transactions in {path}", _oldest_transaction(namespace))
    found += await attempt(f"the partitions in {path}", _missing(namespace, catalog, topics.values()))
    found += await attempt(f"the names of the topics in {path}", _shadows(namespace, topics.values()))
    found += await attempt(f"the settings of the topics in {path}", ineffective_settings(namespace, topics.values()))
    groups = _group_findings(namespace, topics, max_lag)
    return found + await attempt(f"the lag of the consumer groups in {path}", groups, LAG_TIMEOUT_SECONDS)


async def _group_findings(namespace: Namespace, topics: Mapping[str, Topic], max_lag: int) -> list[Finding]:
    groups, path = await read_groups(namespace), namespace.path
    lags = await groups_lag(namespace, groups, failures := Failures())
    found = [*_lagging(path, groups, lags, await uncommitted_offsets(namespace, groups, lags, failures), max_lag)]
    found += await _ahead(namespace, groups, lags)
    found += await _behind_compaction(namespace, topics, lags)
    if failures:
        name, index = min(failures)
        subject = f"the lag of the consumer groups in {path} for partition {index} of {name}"
        found.append(
            unchecked(subject + f" and {len(failures) - 1:,} others" * (len(failures) > 1), failures[name, index])
        )
    return found


async def outdated_formats(namespace: Namespace) -> list[Finding]:
    """Report a namespace with Kafka's metadata in a cluster that needs `metadata upgrade`."""
    store = namespace.client.context.driver
    level = await read_format_level(store.tree, await store.cluster_directory())
    if level >= FORMAT_LEVEL:
        return []
    if await namespace.context.tree.get(f"{namespace.path}/{DIRECTORY}") is None:
        return []
    finding = Finding(
        "formats-outdated",
        Severity.WARNING,
        f"{namespace.path} has the formats of an earlier release, so this release starts no broker there, and changes "
        "no topic, ACL or user",
        "once no broker, application, job or tool of release 0.6.0 or earlier uses the cluster, run "
        "`bookkeeper metadata upgrade`",
    )
    return [finding]


async def _oldest_transaction(namespace: Namespace) -> list[Finding]:
    old = [each for each in await namespace.transactions.list() if each.age > TRANSACTION_SECONDS]
    if not old:
        return []
    overdue = [each for each in old if each.state != "open" or each.age > each.timeout + TRANSACTION_SECONDS]
    first = (overdue or old)[0]
    what = (
        f"the transaction of {first.transactional_id!r} in {namespace.path} has been {first.state} for "
        f"{first.age:.0f} s, and readers of {examples([*first.partitions, *first.groups])} wait for it"
    )
    if len(old) > 1:
        what += f"; {_command('transaction list', namespace.path)} shows {len(old) - 1:,} more"
    if first.state == "open":
        abort = _command(f"transaction abort {shlex.quote(first.transactional_id)}", namespace.path)
        advice = f"its timeout is {first.timeout:.0f} s; if its producer will not commit it, run {abort}"
    else:
        maintain = _command("stream maintain", namespace.path)
        advice = (
            f"close any other writer of those partitions, and see the brokers' logs; without a broker, run {maintain}"
        )
    return [Finding("transaction-open", Severity.WARNING if overdue else Severity.NOTE, what, advice)]


def _command(words: str, path: str) -> str:
    return f"`bookkeeper {words} --namespace {shlex.quote(path)}`"


def _offline(path: str, topics: Collection[Topic], brokers: Collection[int]) -> Iterator[Finding]:
    if brokers:
        if offline := [topic.stream(index) for topic in topics for index in topic.offline(brokers)]:
            what = f"{counted(len(offline), 'partition')} in {path} without a running leader: {examples(offline)}"
            advice = "see the log of the oldest broker, which assigns partitions, and restart it"
            yield Finding("partitions-offline", Severity.DANGER, what, advice)
        return
    # Existing streams, and topics that no broker has ever led, are usable without one.
    created = [topic for topic in topics if not topic.adopted and topic.name != OFFSETS_TOPIC]
    if count := sum(topic.partitions for topic in created):
        served = any(leader != NO_LEADER for topic in created for leader in topic.leaders)
        yield Finding(
            "partitions-offline",
            Severity.WARNING if served else Severity.NOTE,
            f"no broker serves {path}, so Kafka clients cannot use {counted(count, 'partition')} of "
            f"{examples(topic.name for topic in created)}",
            f"start one with {_command('broker', path)}",
        )


def _states(path: str, topics: Collection[Topic]) -> Iterator[Finding]:
    if compacted := [topic.name for topic in topics if topic.awaits_compaction and topic.partitions]:
        yield Finding(
            "topics-compacted",
            Severity.NOTE,
            f"topics in {path} got cleanup.policy=compact under release 0.2.0, and are not compacted: "
            + examples(compacted),
            "once all brokers and readers are upgraded, and only each key's last record is needed, run "
            + _command("topic enable-compaction", path),
        )
    if pending := [f"{topic.name} ({topic.state})" for topic in topics if topic.state is not TopicState.READY]:
        yield Finding(
            "topics-pending",
            Severity.NOTE,
            f"changes of topics in {path} are not finished: {examples(pending)}",
            "a running broker finishes them, or repeat the command. A deletion waits for the streams' native writers "
            "and subscribers",
        )


async def _missing(namespace: Namespace, catalog: Topics, topics: Collection[Topic]) -> list[Finding]:
    streams = [(topic, stream) for topic in topics if topic.origin is Origin.CREATED for stream in topic.streams]
    roots = await namespace.context.tree.get_many(
        [namespace.context.logs.paths(stream).segments for _, stream in streams]
    )
    now = await catalog.stored()  # a deletion changes the list first
    gone = [
        stream
        for (topic, stream), root in zip(streams, roots, strict=True)
        if root is None and now.get(topic.name) == topic
    ]
    if not gone:
        return []
    return [
        Finding(
            "partitions-missing",
            Severity.DANGER,
            f"the streams of {counted(len(gone), 'partition')} in {namespace.path} were deleted: {examples(gone)}",
            f"create an empty partition with {_command('stream create STREAM', namespace.path)} "
            f"and {_command('stream policy STREAM --codec kv1', namespace.path)}, or delete the topic",
        )
    ]


async def _shadows(namespace: Namespace, topics: Collection[Topic]) -> list[Finding]:
    async def candidates(topic: Topic) -> list[str]:
        listing = await namespace.context.tree.children(f"{namespace.path}/{topic.name}")
        below = [f"{topic.name}/{each}" for each in (listing.names if listing else ())]
        return [name for name in (topic.name, *below) if is_shadow(topic, name)]

    ready = [topic for topic in topics if topic.state is TopicState.READY]
    names = [name for some in await gather_bounded(candidates, ready, CONCURRENT_STREAMS) for name in some]
    roots = await namespace.context.tree.get_many([namespace.context.logs.paths(name).segments for name in names])
    if not (streams := [name for name, root in zip(names, roots, strict=True) if root is not None]):
        return []
    what = f"streams in {namespace.path} are named like a topic or partition, but no consumer reads them: "
    advice = (
        f"stop their writers, and run {_command('stream rename STREAM NEW', namespace.path)}. If the records are meant "
        "for the topic, copy them as docs/upgrade/shadowed-topics.md shows"
    )
    declared = {topic.name for topic in ready if is_declared(topic)}  # other streams may not be meant as topics at all
    severity = Severity.WARNING if any(each.partition("/")[0] in declared for each in streams) else Severity.NOTE
    return [Finding("topics-shadowed", severity, what + examples(streams), advice)]


async def _unenforced_acls(namespace: Namespace) -> list[Finding]:
    brokers, acls = await read_brokers(namespace), await Acls(namespace).read()
    unprotected = [node.address for node in brokers.values() if not node.acls]
    if not unprotected or not (acls or len(unprotected) < len(brokers)):
        return []
    what = f"{namespace.path} uses ACLs, but these brokers let every client do everything: {examples(unprotected)}"
    advice = f"restart them with {AUTHORIZER_ADVICE}"
    return [Finding("acls-not-enforced", Severity.WARNING, what, advice)]


async def _unconfirmed_ranges(namespace: Namespace) -> list[Finding]:
    stored, path = await read_stored(Acls(namespace)), namespace.path
    if not (acls := sorted(stored.unconfirmed)):
        return []
    inert, effects = stored.inert, ("upgraded brokers enforce it", "matches no client")
    described = (
        f"{acl.permission_type.label} {acl.operation.label} on {acl.resource_type.label} {acl.resource_name!r} for "
        f"{acl.principal!r} from {acl.host!r} ({effects[acl in inert]})"
        for acl in acls
    )
    options = "--principal PRINCIPAL --operation OPERATION --topic TOPIC --host RANGE"
    return [
        Finding(
            "acl-ranges-unconfirmed",
            Severity.WARNING,
            f"release 0.3.0 stored {counted(len(acls), 'ACL')} in {path} with an address range, and ignored it: "
            + examples(described),
            f"once all brokers are upgraded, review them with {_command('acl list', path)}. Add each wanted one again, "
            f"as in {_command(f'acl add {options}', path)}, and remove the others, as in "
            f"{_command(f'acl remove {options}', path)}",
        )
    ]


def _lagging(
    path: str,
    groups: Mapping[str, StoredGroup],
    lags: Mapping[str, Mapping[TopicPartition, Lag]],
    uncommitted: Mapping[str, Mapping[TopicPartition, Offsets]],
    max_lag: int,
) -> Iterator[Finding]:
    totals = {name: sum(each.lag for each in lags[name].values()) for name in groups}
    more = {name: sum(end - start for start, end in uncommitted[name].values()) for name in groups}
    behind = sorted((name for name in groups if totals[name] or more[name]), key=lambda name: -totals[name])
    if behind:
        described = (
            f"{name} by {counted(totals[name], 'record')} ({counted(len(groups[name].members), 'member')})"
            + (f" and up to {more[name]:,} in partitions without a commit" if more[name] else "")
            for name in behind
        )
        far = totals[behind[0]] >= max_lag
        yield Finding(
            "consumer-lag",
            Severity.WARNING if far else Severity.NOTE,
            f"consumer groups in {path} are behind: {examples(described)}",
            f"start or add consumers; {_command('group info NAME', path)} shows each partition" if far else "",
        )
    missed = {name: sum(each.missed for each in lags[name].values()) for name in groups}
    if losers := [f"{name} ({counted(count, 'record')})" for name, count in missed.items() if count]:
        yield Finding(
            "consumer-records-missed",
            Severity.WARNING,
            f"records in {path} were deleted before these groups consumed them: {examples(losers)}",
            "their consumers continue as auto.offset.reset says. Lengthen the retention, or delete unused groups",
        )


async def _ahead(
    namespace: Namespace, groups: Mapping[str, StoredGroup], lags: Mapping[str, Mapping[TopicPartition, Lag]]
) -> list[Finding]:
    suspects = {name: groups[name] for name in groups if any(lag.committed > lag.end for lag in lags[name].values())}
    if not suspects:
        return []
    await asyncio.sleep(VISIBILITY_SECONDS)
    ahead = [
        f"{name} in {topic}:{partition} (at {lag.committed}, end {lag.end})"
        for name, partitions in (await groups_lag(namespace, suspects)).items()
        for (topic, partition), lag in partitions.items()
        if lag.committed > lag.end
    ]
    what = f"groups in {namespace.path} have committed past a partition's end, and may skip new records: "
    reset = _command("group reset NAME --topic TOPIC --to time:TIME", namespace.path)
    advice = f"if records were lost, stop each group, and run {reset} with an ISO time before its first unread record"
    return [Finding("consumer-past-end", Severity.WARNING, what + examples(ahead), advice)] if ahead else []


async def _behind_compaction(
    namespace: Namespace, topics: Mapping[str, Topic], lags: Mapping[str, Mapping[TopicPartition, Lag]]
) -> list[Finding]:
    """Find the groups that have read part of a compacted partition, and continue where tombstones have expired."""
    now_ms, behind = namespace.context.runtime.wall_ms(), []
    for group, partitions in lags.items():
        for (name, index), lag in partitions.items():
            if lag.start < lag.committed < lag.end and name in topics and (policy := compaction_policy(topics[name])):
                history = (await Stream.load(namespace.context, topics[name].stream(index))).history
                if any(
                    each.cleaned.time_ms + policy.delete_retention * 1000 < now_ms
                    for each in await history.at_sequence_id(lag.committed)
                    if each.cleaned and lag.committed < each.sequence_id + each.records
                ):
                    behind.append(group)
                    break
    what = f"groups in {namespace.path} are behind by more than delete.retention.ms, and may miss deletions: "
    advice = "unless they have just started, rebuild their state from the earliest offset, and raise that setting"
    return [Finding("consumer-deletions-missed", Severity.NOTE, what + examples(behind), advice)] if behind else []
