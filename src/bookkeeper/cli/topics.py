"""The commands of `bookkeeper topic` and `bookkeeper group`. They work with or without a running broker."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Annotated, Any

import typer

from .. import Namespace
from ..errors import LockError, NotOwnerError
from ..runtime import Runtime
from ..streams.internal import (
    MAX_REPLICAS,
    GroupNotFoundError,
    Node,
    Progress,
    StoredGroup,
    Topic,
    TopicError,
    TopicExistsError,
    TopicNotFoundError,
    Topics,
    check_topic_name,
    checked_configs,
    config_warnings,
    group_progress,
    groups_lag,
    partition_offsets,
    read_brokers,
    read_groups,
)
from .options import JsonOption, grouped
from .output import EXIT_USAGE, counted, fail, one_line, print_json, print_line, print_notice, print_table, sure
from .stream.common import ForceOption, NamespaceOptions

topic_app = typer.Typer(no_args_is_help=True, help="Create, list, inspect, alter and delete Kafka topics.")
group_app = typer.Typer(no_args_is_help=True, help="List Kafka consumer groups, and show their members and lag.")

TopicName = Annotated[str, typer.Argument(metavar="TOPIC", help="Topic name.")]
FactorOption = Annotated[
    int | None,
    typer.Option(
        min=1, max=MAX_REPLICAS, help="Replicas shown to Kafka's tools. The stream policy sets the real number."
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
    try:
        check_topic_name(name)
        return checked_configs(configs)
    except TopicError as error:
        fail(str(error), EXIT_USAGE)


def _own_configs(topic: Topic) -> dict[str, str]:
    return {key: value for key, value in sorted(topic.configs.items()) if value is not None}


def _configs_text(topic: Topic) -> str:
    return " ".join(map("=".join, _own_configs(topic).items()))


def _report(topic: Topic, at: NamespaceOptions) -> None:
    size = f"topic {topic.name} in {at.namespace} has {counted(topic.partitions, 'partition')}"
    print_notice("; ".join(filter(None, [size, _configs_text(topic)])))
    _report_compaction(topic, at)
    for warning in config_warnings(topic):
        print_notice(warning)


def _report_compaction(topic: Topic, at: NamespaceOptions) -> None:
    if topic.awaits_compaction:
        command = f"bookkeeper topic enable-compaction {topic.name} --namespace {shlex.quote(at.namespace)}"
        print_notice(f"it is not compacted until all brokers are newer than 0.2.0 and you run `{command}`")


async def _existing(namespace: Namespace, name: str) -> Topic:
    if (topic := await Topics(namespace).get(name)) is None:
        raise TopicNotFoundError(f"there is no topic {name} in {namespace.path}; see `bookkeeper topic list`")
    return topic


@topic_app.command()
@grouped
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
        topics = Topics(namespace)
        create_it = partial(topics.create, name, partitions, configs, replication_factor=replication_factor)
        try:
            return await create_it()
        except TopicExistsError:
            await topics.finish(name)  # an earlier command may have been interrupted
            if exist_ok:
                return await topics.get(name) or await create_it()
            raise

    _report(at.run(work, create=True, doing=f"creating {name}"), at)


@topic_app.command("list")
@grouped
def list_topics(at: NamespaceOptions, as_json: JsonOption = False) -> None:
    """List the topics, including the streams that clients can use as topics."""

    async def work(namespace: Namespace, _: Runtime) -> tuple[list[Topic], dict[int, Node]]:
        return await Topics(namespace).list(), await read_brokers(namespace)

    topics, brokers = at.run(work)
    if as_json:
        print_json([_describe(topic, brokers) for topic in topics])
        return
    rows = [(each.name, each.partitions, len(_offline(each, brokers)), _configs_text(each)) for each in topics]
    print_table(None, ("topic", "partitions", "offline", "configurations"), rows)
    print_notice(f"brokers: {', '.join(node.address for node in brokers.values()) or 'none is running'}")


def _offline(topic: Topic, brokers: Mapping[int, Node]) -> list[int]:
    """Return a topic's partitions that lack a live leader. While brokers are running, a stream that no Kafka client has
    used yet does not count as offline."""
    return topic.offline(brokers) if topic.id or not brokers else []


def _describe(topic: Topic, brokers: Mapping[int, Node]) -> dict[str, Any]:
    return {
        "topic": topic.name,
        "id": topic.id or None,
        "partitions": topic.partitions,
        "offline": _offline(topic, brokers),
        "configs": _own_configs(topic),
        "compacts": topic.compacts,
    }


@topic_app.command("info")
@grouped
def topic_info(name: TopicName, at: NamespaceOptions, as_json: JsonOption = False) -> None:
    """Show a topic's configurations, and each partition's stream, leader and offsets."""

    async def work(namespace: Namespace, _: Runtime) -> tuple[Topic, dict[int, Node], list[dict[str, Any]]]:
        topic, brokers = await _existing(namespace, name), await read_brokers(namespace)
        leaders = [node and node.address for node in map(brokers.get, topic.leaders)]
        rows = [
            {"partition": index, "stream": topic.stream(index), "leader": leaders[index], **offsets._asdict()}
            for index, offsets in enumerate(await partition_offsets(namespace, topic))
        ]
        return topic, brokers, rows

    topic, brokers, rows = at.run(work)
    records = sum(row["end"] - row["start"] for row in rows)
    if as_json:
        print_json(_describe(topic, brokers) | {"records": records, "offsets": rows})
        return
    bound = "at most " if topic.compaction_enabled else ""
    title = f"{name} has {bound}{counted(records, 'record')} in {counted(topic.partitions, 'partition')}"
    print_line("; ".join(filter(None, [title, _configs_text(topic)])))
    print_table(None, list(rows[0]), [[_or_dash(value) for value in row.values()] for row in rows])
    _report_compaction(topic, at)


def _or_dash(value: object) -> object:
    return "-" if value is None else value


@topic_app.command()
@grouped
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
) -> None:
    """Add partitions to a topic, or change its configurations. A running broker applies the retention."""
    configs = _parsed(name, config, reset)
    if partitions is None and replication_factor is None and not configs:
        fail("pass --partitions, --replication-factor, --config or --reset", EXIT_USAGE)
    at.target()

    async def work(namespace: Namespace, _: Runtime) -> Topic:
        topics, topic = Topics(namespace), await _existing(namespace, name)
        if partitions is not None and partitions != topic.partitions:
            topic = await topics.add_partitions(name, partitions)
        if replication_factor is not None:
            await topics.adopt([name])
            await topics.declare_replication_factor(await _existing(namespace, name), replication_factor)
        return await topics.configure(name, lambda _: configs) if configs else topic

    _report(at.run(work, doing=f"altering {name}"), at)


@topic_app.command("enable-compaction")
@grouped
def enable_compaction(
    at: NamespaceOptions,
    names: Annotated[
        list[str] | None, typer.Argument(metavar="[TOPIC]...", help="Default: all topics that wait for it.")
    ] = None,
    force: ForceOption = False,
) -> None:
    """Start compacting the topics that got cleanup.policy=compact while release 0.2.0 was in use.

    They then lose superseded records and refuse records without a key. Release 0.2.0 can no longer read them, or serve
    the namespace. Newer topics do not need this command.
    """
    target = at.target()

    async def choose(namespace: Namespace, _: Runtime) -> list[Topic]:
        if names:
            return [await _existing(namespace, name) for name in dict.fromkeys(names)]
        return [
            each for each in (await Topics(namespace).stored()).values() if each.awaits_compaction and each.partitions
        ]

    async def work(namespace: Namespace, _: Runtime) -> None:
        await Topics(namespace).enable_compaction(topics)

    if not (topics := at.run(choose)):
        print_notice(f"no topic in {target} waits for compaction to be enabled")
        return
    for topic in topics:
        for warning in config_warnings(replace(topic, compaction_enabled=True)):
            print_notice(warning)
    listed = ", ".join(topic.name for topic in topics)
    if not force and not sure(f"Keep only the last record of each key in {listed} in {target}?"):
        fail("nothing was changed")
    at.run(work, doing="enabling compaction")
    print_notice(f"compaction is enabled for {listed}")


@topic_app.command()
@grouped
def delete(name: TopicName, at: NamespaceOptions, force: ForceOption = False) -> None:
    """Delete a topic with its streams and records. The offsets that groups have committed for it become void."""
    _parsed(name, None)
    target = at.target()

    async def identify(namespace: Namespace, _: Runtime) -> str | None:
        await (topics := Topics(namespace)).adopt([name])
        return ((await topics.stored()).get(name) or await _existing(namespace, name)).id

    topic_id = None if force else at.run(identify)  # the answer is not meant for a later topic of this name
    if not force and not sure(f"Delete topic {name} in {target} and all its records?"):
        fail("nothing was changed")

    async def work(namespace: Namespace, _: Runtime) -> None:
        try:
            await Topics(namespace).delete(name, topic_id=topic_id)
        except (NotOwnerError, LockError) as error:
            fail(f"clients no longer see {name}, but a stream is still in use: {error}; stop its user and try again")

    at.run(work, doing=f"deleting {name}")
    print_notice(f"topic {name} is deleted from {target}")


@group_app.command("list")
@grouped
def list_groups(at: NamespaceOptions, as_json: JsonOption = False) -> None:
    """List the consumer groups with their topics and total lag."""

    async def work(namespace: Namespace, _: Runtime) -> list[dict[str, Any]]:
        groups = await read_groups(namespace)
        lags = await groups_lag(namespace, groups)
        return [
            {
                "group": name,
                "members": len(group.members),
                "topics": sorted({topic for topic, _ in (*lags[name], *group.owners)}),
                "lag": sum(each.lag for each in lags[name].values()),
            }
            for name, group in groups.items()
        ]

    rows = at.run(work)
    if as_json:
        print_json(rows)
    else:
        cells = [(row["group"], row["members"], row["lag"], ",".join(row["topics"])) for row in rows]
        print_table(None, ("group", "members", "lag", "topics"), cells)


@group_app.command("info")
@grouped
def group_info(
    name: Annotated[str, typer.Argument(metavar="GROUP", help="The consumers' group.id.")],
    at: NamespaceOptions,
    as_json: JsonOption = False,
) -> None:
    """Show a group's committed offset, lag and member for each partition. Members are those of the last rebalance."""

    async def work(namespace: Namespace, _: Runtime) -> tuple[StoredGroup, list[Progress]]:
        if (group := (await read_groups(namespace, name)).get(name)) is None:
            raise GroupNotFoundError(
                f"there is no group {one_line(name)} in {namespace.path}; see `bookkeeper group list`"
            )
        return group, await group_progress(namespace, group)

    group, progress = at.run(work)
    lag = sum(row.lag or 0 for row in progress)
    if as_json:
        members = [
            {"id": each.member_id, "instance_id": each.instance_id, "client": each.client_id, "host": each.client_host}
            for each in group.members
        ]
        rows = [row._asdict() | {"member": row.member and row.member.member_id} for row in progress]
        print_json({"group": name, "generation": group.generation, "lag": lag, "members": members, "partitions": rows})
        return
    members_text = counted(len(group.members), "member")
    uncommitted = sum(row.end - row.start for row in progress if row.committed is None)
    rest = f"; partitions that it has not committed to hold {uncommitted:,} more" if uncommitted else ""
    print_line(f"{one_line(name)} has {members_text} and a lag of {counted(lag, 'record')}{rest}")
    cells = [(*row[:-1], row.member and f"{row.member.client_id} at {row.member.client_host}") for row in progress]
    print_table(None, Progress._fields, [list(map(_or_dash, row)) for row in cells])
