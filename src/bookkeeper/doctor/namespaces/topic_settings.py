"""Finds the topics whose settings have no effect. Releases up to 0.7.0 accepted them. Reads only."""

from __future__ import annotations

import shlex
from collections.abc import Collection

from ... import Namespace
from ...runtime.concurrency import gather_bounded
from ...streams.ledgers import Replication
from ...topics.bucket_state import has_bucket
from ...topics.catalog import CONCURRENT_STREAMS, Topics
from ...topics.configs import unsupported_configs
from ...topics.replicas import unmet_values
from ...topics.tier_settings import depends_on_bucket
from ...topics.topic import State, Topic
from ..findings import Finding, Severity
from ..wording import examples


async def ineffective_settings(namespace: Namespace, topics: Collection[Topic]) -> list[Finding]:
    factors = await Topics(namespace).factors.read()

    async def unmet(topic: Topic) -> list[str]:
        factor = factors.get(topic.id, 1)
        if not any(unmet_values(topic, factor, Replication())):  # spares the read of its policy
            return []
        actual = (await namespace.context.ledgers_of(topic.stream(0))).replication
        quorums = f"{actual.write_quorum} copies, acknowledged on {actual.ack_quorum}"
        return [f"{topic.name} has {value} but {quorums}" for value in unmet_values(topic, factor, actual)]

    ready = [topic for topic in topics if topic.state is State.READY]
    alter = f"bookkeeper topic alter TOPIC --namespace {shlex.quote(namespace.path)}"
    found = []
    too_few = [each for some in await gather_bounded(unmet, ready, CONCURRENT_STREAMS) for each in some]
    if too_few:
        what = f"topics in {namespace.path} get fewer copies than they show: {examples(too_few)}"
        advice = (
            f"set each value again, or a lower one, with `{alter} --replication-factor COUNT` or `{alter} --config "
            "min.insync.replicas=COUNT`. It then applies to new records"
        )
        found.append(Finding("topic-replicas-unmet", Severity.WARNING, what, advice))
    is_tiering = any(depends_on_bucket(topic.configs) for topic in ready) and await has_bucket(namespace.client)
    unsupported = [
        f"{topic.name} has {name}={topic.configs[name]}"
        for topic in ready
        for name in unsupported_configs(topic.configs, has_bucket=is_tiering)
    ]
    if unsupported:
        what = f"topics in {namespace.path} have configurations without effect: {examples(unsupported)}"
        advice = f"remove each with `{alter} --reset NAME`; docs/reference/topics.md says what applies instead"
        found.append(Finding("topic-configs-ignored", Severity.WARNING, what, advice))
    return found
