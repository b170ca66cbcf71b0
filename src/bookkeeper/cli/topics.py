"""The commands of `bookkeeper topic` and `bookkeeper group`. They work with or without a running broker."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Annotated, Any

import typer

from .. import Namespace, OffloadedFiles, TopicError
from ..errors import IncorrectParameterError, LockError, NotOwnerError
from ..namespace.tools.management import check_topic_deletion, topic_subscribers
from ..namespace.tools.topic_details import ACL_COLUMNS, Setting, compaction_obstacle, main_settings, visible_acls
from ..runtime import Runtime
from ..topics.configs import checked_configs, config_warnings
from ..topics.group_admin import GroupInfo, parse_reset_target
from ..topics.guards import warn_of_groups
from ..topics.members import Node
from ..topics.offsets import Progress
from ..topics.replicas import MAX_REPLICAS, min_quorums
from ..topics.topic import Topic, check_topic_name
from ..topics.topic_admin import offline_partitions
from ..topics.usage import Usage, topic_usage
from .options import Commands, ForceOption, JsonOption
from .output import (
    EXIT_USAGE,
    confirm,
    confirm_on_terminal,
    counted,
    fail,
    failing_on,
    one_line,
    print_json,
    print_line,
    print_notice,
    print_table,
)
from .stream.common import NamespaceOptions, OffloadedFilesOption, deletion_question, now_ms, print_rows
from .stream.space import MEASURE_SECONDS, explain_space, reasons_text, size_text, space_text
from .topic_records import TopicName, consume, produce
from .transactions import note_open_transactions

topic_app = Commands("Manage, read and write Kafka topics.")
group_app = Commands("List, inspect, reset and delete Kafka consumer groups.")

GroupName = Annotated[str, typer.Argument(metavar="GROUP", help="The consumers' group.id.")]
FactorOption = Annotated[
    int | None,
    typer.Option(
        min=1, max=MAX_REPLICAS, help="Replicas shown to Kafka's tools. More than 3 raise the quorums of new records."
    ),
]
ConfigOption = Annotated[
    list[str] | None,
    typer.Option("--config", metavar="KEY=VALUE", help="A configuration, such as retention.ms=60000. Repeatable."),
]


def _parsed(name: str, given: list[str] | None, reset: list[str] | None = None) -> dict[str, str | None]:
    """Validate a topic name and its KEY=VALUE configs, and return the configs. Keys in `reset` map to None."""
    configs: dict[str, str | None] = dict.fromkeys(reset or ())
    for text in given or ():
        key, equals, value = text.partition("=")
        if not equals:
            fail(f"--config expects KEY=VALUE, not {text!r}", EXIT_USAGE)
        configs[key.strip()] = value
    with failing_on(TopicError):
        check_topic_name(name)
        return checked_configs(configs)


def _own_configs(topic: Topic) -> dict[str, str]:
    return {key: value for key, value in sorted(topic.configs.items()) if value is not None}


def _configs_text(topic: Topic) -> str:
    return " ".join(map("=".join, _own_configs(topic).items()))


def _copies_text(topic: Topic) -> str:
    quorums = min_quorums(topic)
    if quorums is None:
        return ""
    return f"new records have at least {quorums.write_quorum} copies, and wait for {quorums.ack_quorum}"


def _report(topic: Topic, at: NamespaceOptions) -> None:
    size = f"topic {topic.name} in {at.namespace} has {counted(topic.partitions, 'partition')}"
    print_notice("; ".join(filter(None, [size, _copies_text(topic), _configs_text(topic)])))
    _report_compaction(topic, at)


def _report_compaction(topic: Topic, at: NamespaceOptions) -> None:
    if topic.awaits_compaction:
        obstacle = at.run(lambda namespace, _: compaction_obstacle(namespace, topic))
        command = f"bookkeeper topic enable-compaction {topic.name} --namespace {shlex.quote(at.namespace)}"
        condition = "" if obstacle is None else f"{obstacle} and "
        print_notice(f"it is not compacted until {condition}you run `{command}`")


@topic_app.command()
def create(
    name: TopicName,
    at: NamespaceOptions,
    partitions: Annotated[int, typer.Option(min=1, help="The number of partitions.")] = 1,
    config: ConfigOption = None,
    exist_ok: Annotated[bool, typer.Option("--exist-ok", help="Leave an existing topic as it is.")] = False,
    replication_factor: FactorOption = None,
) -> None:
    """Create a topic, and the namespace if necessary."""
    configs = _parsed(name, config)

    async def work(namespace: Namespace, _: Runtime) -> Topic:
        topics = namespace.topics
        return await topics.create(name, partitions, configs, exist_ok=exist_ok, replication_factor=replication_factor)

    _report(at.run(work, create=True, doing=f"creating {name}"), at)


@topic_app.command("list")
def list_topics(at: NamespaceOptions, as_json: JsonOption = False) -> None:
    """List the topics with their sizes before replication, including the streams that clients can use as topics."""

    async def work(namespace: Namespace, _: Runtime) -> tuple[list[Topic], list[Usage], dict[int, Node]]:
        topics = await namespace.topics.list()
        return topics, await topic_usage(namespace, topics, MEASURE_SECONDS), await namespace.topics.brokers()

    topics, usages, brokers = at.run(work)
    found = [(each, offline_partitions(each, brokers), usage) for each, usage in zip(topics, usages, strict=True)]
    if as_json:
        print_json([_describe(*each) for each in found])
        return
    rows = [
        (each.name, each.partitions, len(offline), _configs_text(each), size_text(used), reasons_text(used, live=False))
        for each, offline, used in found
    ]
    print_table(None, ("topic", "partitions", "offline", "configurations", "size", "of which"), rows)
    print_notice(f"brokers: {', '.join(node.address for node in brokers.values()) or 'none is running'}")


async def _usage(namespace: Namespace, topic: Topic) -> Usage:
    return (await topic_usage(namespace, [topic]))[0]


def _describe(topic: Topic, offline: Sequence[int], usage: Usage) -> dict[str, Any]:
    return {
        "topic": topic.name,
        "id": topic.id or None,
        "partitions": topic.partitions,
        "offline": offline,
        "configs": _own_configs(topic),
        "compacts": topic.compacts,
        "bytes": usage.as_json(),
    }


@topic_app.command("info")
def topic_info(name: TopicName, at: NamespaceOptions, as_json: JsonOption = False) -> None:
    """Show a topic's bytes, partitions, effective configurations, subscribers and ACLs."""
    info = at.run(lambda namespace, _: namespace.topics.info(name))
    topic, rows = info.topic, [asdict(each) for each in info.partitions]

    async def details(namespace: Namespace, _: Runtime) -> tuple[Usage, list[Setting], dict[str, Any]]:
        await note_open_transactions(namespace, name)
        acls = await visible_acls(namespace, name)
        more: dict[str, Any] = {
            "effective_configs": await namespace.topics.configs(name),
            "subscribers": list(await topic_subscribers(namespace, name)),
            "acls": None if acls is None else [dict(zip(ACL_COLUMNS, each, strict=True)) for each in acls],
        }
        return await _usage(namespace, topic), await main_settings(namespace, topic), more

    usage, settings, more = at.run(details)
    if as_json:
        print_json(_describe(topic, info.offline, usage) | {"records": info.records, "offsets": rows} | more)
        return
    bound = "at most " if topic.compaction_enabled else ""
    title = f"{name} has {bound}{counted(info.records, 'record')} in {counted(topic.partitions, 'partition')}"
    print_line("; ".join(filter(None, [title, _copies_text(topic), _configs_text(topic), space_text(usage)])))
    if info.missing:
        print_line(f"Deleted before they were offloaded: {counted(info.missing, 'record')}")
    print_table(None, list(rows[0]), [[_or_dash(value) for value in row.values()] for row in rows])
    print_table("Configurations", Setting._fields, settings)
    if more["acls"] is None:
        print_line("This profile's role may not read the ACLs.")
    elif more["acls"]:
        print_table("ACLs", ACL_COLUMNS, [list(each.values()) for each in more["acls"]])
    if more["subscribers"]:
        print_line(f"Subscribers: {one_line(', '.join(more['subscribers']))}")
    _report_compaction(topic, at)


topic_app.command()(consume)
topic_app.command()(produce)


def _or_dash(value: object) -> object:
    return "-" if value is None else value


@topic_app.command()
def alter(
    name: TopicName,
    at: NamespaceOptions,
    partitions: Annotated[
        int | None, typer.Option(min=1, help="Raise the number of partitions. Keys then map to other partitions.")
    ] = None,
    config: ConfigOption = None,
    reset: Annotated[
        list[str] | None, typer.Option(metavar="KEY", help="Reset a configuration to its default. Repeatable.")
    ] = None,
    replication_factor: FactorOption = None,
    offloaded_files: Annotated[
        OffloadedFiles | None,
        typer.Option("--offloaded-files", help="Keep offloaded files, or delete them with their records."),
    ] = None,
) -> None:
    """Add partitions to a topic, or change its configurations. A running broker applies the retention."""
    configs = _parsed(name, config, reset)
    if partitions is None and replication_factor is None and offloaded_files is None and not configs:
        fail("pass --partitions, --replication-factor, --offloaded-files, --config or --reset", EXIT_USAGE)
    at.target()

    async def work(namespace: Namespace, _: Runtime) -> Topic:
        return await namespace.topics.alter(
            name,
            partitions=partitions,
            configs=configs,
            replication_factor=replication_factor,
            offloaded_files=offloaded_files,
        )

    _report(topic := at.run(work, doing=f"altering {name}"), at)
    if offloaded_files is OffloadedFiles.DELETE:
        print_notice("retention, truncation and the topic's deletion now delete its offloaded files")
    if any(configs.get(key) not in (None, "-1") for key in ("retention.ms", "retention.bytes")):
        at.run(lambda namespace, _: explain_space(_usage(namespace, topic)))


@topic_app.command()
def subscribers(
    name: TopicName,
    at: NamespaceOptions,
    delete: Annotated[str | None, typer.Option("--delete", help="Delete this subscriber from all partitions.")] = None,
    force: ForceOption = False,
    as_json: JsonOption = False,
) -> None:
    """List a topic's subscribers, such as table jobs. Unlike for groups, retention keeps their unread records."""
    if delete is not None:
        confirm_on_terminal(f"Stop keeping the records of {name} in {at.target()} for {one_line(delete)}?", force)
    found = at.run(lambda namespace, _: topic_subscribers(namespace, name, delete=delete))
    if found or as_json:
        print_rows(("subscriber", "partitions"), [(who, len(each)) for who, each in found.items()], as_json)
    else:
        print_notice(f"topic {name} has no subscribers")


@topic_app.command("enable-compaction")
def enable_compaction(
    at: NamespaceOptions,
    names: Annotated[
        list[str] | None, typer.Argument(metavar="TOPIC", help="Default: all topics that wait for it.")
    ] = None,
    force: ForceOption = False,
) -> None:
    """Start compacting the topics that got cleanup.policy=compact while release 0.2.0 was in use.

    They then lose superseded records and refuse records without a key. Release 0.2.0 can no longer read them, or serve
    the namespace. Newer topics do not need this command.
    """
    target = at.target()
    if not (topics := at.run(lambda namespace, _: namespace.topics.awaiting_compaction(names or ()))):
        print_notice(f"no topic in {target} waits for compaction to be enabled")
        return
    for topic in topics:
        for warning in config_warnings(replace(topic, compaction_enabled=True)):
            print_notice(warning)
    listed = ", ".join(topic.name for topic in topics)
    confirm(f"Keep only the last record of each key in {listed} in {target}?", force)
    at.run(lambda namespace, _: namespace.topics.enable_compaction(topics), doing="enabling compaction")
    print_notice(f"compaction is enabled for {listed}")


@topic_app.command()
def delete(
    name: TopicName, at: NamespaceOptions, force: ForceOption = False, offloaded_files: OffloadedFilesOption = None
) -> None:
    """Delete a topic with its streams and records. The offsets that groups have committed for it become void.

    If it has offloaded files, choose what becomes of them.
    """
    _parsed(name, None)
    target = at.target()
    topic: str | Topic = name
    files = None
    if not force:
        topic, files = at.run(lambda namespace, _: check_topic_deletion(namespace, name, offloaded_files))
    at.run(lambda namespace, _: warn_of_groups(namespace, name))
    confirm(deletion_question(f"topic {name} in {target}", files), force)

    async def work(namespace: Namespace, _: Runtime) -> None:
        try:
            await namespace.topics.delete(topic, force=True, offloaded_files=offloaded_files)
        except (NotOwnerError, LockError) as error:
            fail(f"clients no longer see {name}, but a stream is still in use: {error}; stop its user and try again")

    at.run(work, doing=f"deleting {name}")
    print_notice(f"topic {name} is deleted from {target}")


@group_app.command("list")
def list_groups(at: NamespaceOptions, as_json: JsonOption = False) -> None:
    """List the consumer groups with their lag, and the records in partitions that they have not committed to."""
    groups = at.run(lambda namespace, _: namespace.groups.list())
    if as_json:
        print_json(
            [
                {"group": e.name, "members": e.members, "topics": e.topics, "lag": e.lag, "uncommitted": e.uncommitted}
                | ({"unreadable": e.unreadable} if e.unreadable else {})
                for e in groups
            ]
        )
    else:
        cells = [(each.name, each.members, each.lag, ",".join(each.topics), each.uncommitted) for each in groups]
        print_table(None, ("group", "members", "lag", "topics", "uncommitted"), cells)


@group_app.command("info")
def group_info(name: GroupName, at: NamespaceOptions, as_json: JsonOption = False) -> None:
    """Show a group's committed offset, lag and member for each partition. Members are those of the last rebalance."""

    async def describe(namespace: Namespace, _: Runtime) -> GroupInfo:
        await note_open_transactions(namespace, name, is_group=True)
        info = await namespace.groups.info(name)
        await note_open_transactions(namespace, *dict.fromkeys(row.topic for row in info.partitions))
        return info

    group = at.run(describe)
    progress, lag = group.partitions, group.lag
    if as_json:
        members = [
            {"id": each.member_id, "instance_id": each.instance_id, "client": each.client_id, "host": each.client_host}
            for each in group.members
        ]
        rows = [row._asdict() | {"member": row.member and row.member.member_id} for row in progress]
        print_json(
            {
                "group": name,
                "group_protocol": group.group_protocol,
                "generation": group.generation,
                "lag": lag,
                "members": members,
                "partitions": rows,
            }
        )
        return
    members_text = counted(len(group.members), "member")
    if group.members and group.group_protocol == "consumer":
        members_text += " with group.protocol=consumer"
    uncommitted = sum(row.end - row.start for row in progress if row.committed is None)
    rest = f"; partitions that it has not committed to hold {uncommitted:,} more" if uncommitted else ""
    print_line(f"{one_line(name)} has {members_text} and a lag of {counted(lag, 'record')}{rest}")
    cells = [(*row[:-1], row.member and f"{row.member.client_id} at {row.member.client_host}") for row in progress]
    print_table(None, Progress._fields, [list(map(_or_dash, row)) for row in cells])


@group_app.command("reset")
def reset_group(
    name: GroupName,
    to: Annotated[str, typer.Option(help="earliest, latest, an offset, an age such as '1h ago', or time:ISO-TIME.")],
    at: NamespaceOptions,
    topic: Annotated[str | None, typer.Option(help="Default: all topics that the group has committed to.")] = None,
    partition: Annotated[list[int] | None, typer.Option(help="A partition of --topic. Repeatable.")] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show the new offsets.")] = False,
    force: ForceOption = False,
    as_json: JsonOption = False,
) -> None:
    """Set the offsets at which a group resumes. Its consumers must be stopped."""
    with failing_on(IncorrectParameterError):
        start, target = parse_reset_target(to, now_ms), at.target()
    confirm(f"Reset group {one_line(name)} in {target} to {to}?", force or dry_run)
    offsets = at.run(lambda ns, _: ns.groups.reset(name, start, topic=topic, partitions=partition, dry_run=dry_run))
    print_rows(("topic", "partition", "offset"), [(*key, offset) for key, offset in offsets.items()], as_json)
    print_notice("nothing was changed" if dry_run else f"group {one_line(name)} is reset in {target}")


@group_app.command("delete")
def delete_group(name: GroupName, at: NamespaceOptions, force: ForceOption = False) -> None:
    """Delete a group with its offsets. Its consumers must be stopped."""
    target = at.target()
    confirm(f"Delete group {one_line(name)} in {target} and its offsets?", force)
    at.run(lambda namespace, _: namespace.groups.delete(name))
    print_notice(f"group {one_line(name)} is deleted from {target}")
