"""Checks the offloaded streams of a namespace by their metadata. It opens no file: `stream verify` does that."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field

from ... import Namespace, OffloadedFiles, RetentionMode, StreamPolicy
from ...errors import StreamNotFoundError
from ...streams.archive.allowed import archive_address
from ...streams.catalog.offloads import offloaded_streams
from ...streams.stream import Stream
from ...topics.catalog import Topics
from ..findings import Finding, Severity
from ..wording import counted, examples
from .attempts import TIMEOUT_SECONDS


@dataclass
class _Found:
    """The streams with each kind of problem."""

    refused: dict[str, list[str]] = field(default_factory=dict)
    """By the address of an archive that is not allowed."""
    gaps: list[str] = field(default_factory=list)
    waiting: list[str] = field(default_factory=list)
    undecided: list[str] = field(default_factory=list)
    undeleted: list[str] = field(default_factory=list)


async def archive_findings(namespace: Namespace) -> list[Finding]:
    """Report offloaded records that cannot be read, and those that stay although the user may expect them to go."""
    context, found = namespace.context, _Found()
    if not (names := await offloaded_streams(context.tree, context.path)):
        return []
    catalog = Topics(namespace)
    topics = await catalog.stored()
    for name in sorted(names):
        with suppress(StreamNotFoundError):
            async with asyncio.timeout(TIMEOUT_SECONDS):
                stream = await Stream.load(context, name)
                topic = topics.get(name.partition("/")[0])
                if topic is not None and name in topic.streams:
                    policy = await catalog.policy(topic, topic.streams.index(name))
                else:
                    policy = await stream.settings.policy()
                await _examine(stream, policy, found)
    return _findings(namespace, found)


async def _examine(stream: Stream, policy: StreamPolicy, found: _Found) -> None:
    copies = await stream.offloads.load()
    refused = await stream.context.archives.refused(copy.uri for copy in copies.values())
    for archive in sorted(set(map(archive_address, refused))):
        found.refused.setdefault(archive, []).append(stream.name)
    found.gaps += [f"{stream.name} ({gap[0]} to {gap[-1]})" for gap in await stream.history.gaps()]
    async with aclosing(stream.offloads.hidden(stream.records.incarnation)) as hidden:
        has_hidden = await anext(hidden, None) is not None
    retention = policy.retention
    expires = bool(copies) and retention is not None and retention.mode is RetentionMode.AUTO
    if policy.offloaded_files is OffloadedFiles.DELETE:
        if has_hidden:
            found.undeleted.append(stream.name)
        return
    if policy.offloaded_files is None and (expires or has_hidden):
        found.undecided.append(stream.name)
    if expires and retention and await stream.truncation().awaiting_offload(retention, stream.history.wall_ms()):
        found.waiting.append(stream.name)


def _findings(namespace: Namespace, found: _Found) -> list[Finding]:
    path = namespace.path
    at = f"--namespace {shlex.quote(path)}"
    findings = [_refused(namespace, archive, names) for archive, names in found.refused.items()]
    if found.gaps:
        what = (
            f"retention has deleted records in {path} before they were offloaded. Kafka consumers skip their offsets, "
            f"and other readers report the loss: {examples(found.gaps)}"
        )
        advice = (
            "the records cannot be recovered. Once you no longer need the offloaded records before them, run "
            f"`bookkeeper stream truncate STREAM POSITION {at}` with the first position after the gap"
        )
        findings.append(Finding("offload-gap", Severity.WARNING, what, advice))
    if found.waiting:
        what = f"retention keeps expired segments of {_streams(found.waiting, path)}, until they are offloaded"
        advice = (
            "run the offload job for these streams again. If their offloaded records may expire too, run "
            f"`bookkeeper stream policy STREAM --offloaded-files delete {at}`"
        )
        findings.append(Finding("offload-overdue", Severity.WARNING, what, advice))
    if found.undecided:
        what = f"retention and truncation do not delete the offloaded files of {_streams(found.undecided, path)}"
        advice = f"run `bookkeeper stream policy STREAM --offloaded-files CHOICE {at}`, where CHOICE is keep or delete"
        findings.append(Finding("offloaded-files-undecided", Severity.NOTE, what, advice))
    if found.undeleted:
        what = f"the files of expired or truncated records still exist for {_streams(found.undeleted, path)}"
        advice = f"run `bookkeeper stream purge STREAM {at}`, which deletes them, or says why it cannot"
        findings.append(Finding("offloaded-files-undeleted", Severity.WARNING, what, advice))
    return findings


def _refused(namespace: Namespace, archive: str, names: Sequence[str]) -> Finding:
    return Finding(
        "archive-not-allowed",
        Severity.DANGER,
        f"no administrator has allowed the archive {archive}, so the records offloaded there cannot be read for "
        f"{_streams(names, namespace.path)}",
        f"if you trust that address, run `{namespace.context.archives.command_to_add(archive)}`",
    )


def _streams(names: Sequence[str], path: str) -> str:
    return f"{counted(len(names), 'stream')} in {path} ({examples(names)})"
