"""Checks the streams of a cluster. Reads only."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from ... import Namespace, RetentionMode, StreamEmptyError, open_namespace
from ...client.client import BookKeeper
from ...errors import (
    ConfigurationError,
    NoSuchLedgerOnMetadataError,
    StreamMetadataError,
)
from ...streams.catalog.layout import STREAM_SETTINGS
from ...streams.catalog.settings import decode_settings, settings_path
from ...streams.namespaces.discovery import find_namespaces
from ...streams.reading.queries import last_record
from ...streams.reading.segment_list import retained
from ...streams.retention.policies import decode_policy
from ...streams.segments.windows import NEWEST
from ...streams.stream import Stream
from ...topics.catalog import Topics
from ..findings import Finding, Severity
from ..wording import counted, examples
from .archives import archive_findings
from .attempts import TIMEOUT_SECONDS, attempt
from .certificates import certificate_findings
from .each_stream import Predicate, StreamCheck, check_streams
from .orphans import orphan_findings
from .topics import outdated_formats, topic_findings


async def stream_findings(client: BookKeeper, max_lag: int, *, open_ledgers: bool) -> list[Finding]:
    """Check the namespaces in the cluster's metadata store for topic problems, and lost or invisible records."""

    async def check_all() -> list[Finding]:
        async with asyncio.timeout(10 * TIMEOUT_SECONDS):
            paths = await find_namespaces(client.context.driver.tree)
        return [each for path in paths for each in await attempt(f"the namespace {path}", check(path), None)]

    async def check(path: str) -> list[Finding]:
        try:
            namespace = await asyncio.wait_for(open_namespace(path, client=client), TIMEOUT_SECONDS)
        except ConfigurationError:
            return []  # it belongs to another cluster
        async with namespace:
            return await _namespace_findings(namespace, max_lag, open_ledgers)

    return await attempt("the streams", check_all(), None)


async def _namespace_findings(namespace: Namespace, max_lag: int, open_ledgers: bool) -> list[Finding]:
    path = namespace.path

    found = await attempt(f"the topics in {path}", topic_findings(namespace, max_lag), None)
    found += await attempt(f"the certificates of the brokers in {path}", certificate_findings(namespace))
    found += await attempt(f"the orphaned ledgers of {path}", orphan_findings(namespace))
    found += await attempt(f"the formats of {path}", outdated_formats(namespace))
    found += await check_streams(namespace, _stream_checks(namespace, open_ledgers))
    found += await attempt(f"the offloaded streams in {path}", archive_findings(namespace), None)
    return found + await attempt(f"the retention limits in {path}", _unused_limits(namespace), None)


def _stream_checks(namespace: Namespace, open_ledgers: bool) -> list[StreamCheck]:
    path = namespace.path

    async def stuck() -> Predicate | None:
        return (lambda stream: stream.abandoned().stuck()) if open_ledgers else None

    async def lacking() -> Predicate:
        return _lacks_ledger

    async def gaps() -> Predicate | None:
        compacted = await _compacted_partitions(namespace)
        return partial(_ends_in_gap, compacted) if compacted else None

    async def unmerged() -> Predicate | None:
        return None if await namespace.context.defaults.merging_enabled() else _would_merge

    return [
        StreamCheck(f"the writers in {path}", stuck, partial(_hidden_records, path)),
        StreamCheck(f"the open segments in {path}", lacking, partial(_missing_ledgers, path)),
        StreamCheck(f"the compacted partitions in {path}", gaps, partial(_missing_last_records, path)),
        StreamCheck(f"the merging of segments in {path}", unmerged, partial(_merging_disabled, path)),
    ]


async def _lacks_ledger(stream: Stream) -> bool:
    """Return whether the ledger of an open segment does not exist."""
    for segment in await stream.segments.listed(NEWEST):
        if not segment.completed:
            try:
                await stream.context.ledgers.fresh_metadata(segment.ledger_id)
            except NoSuchLedgerOnMetadataError:
                # An empty segment is removed before its ledger, and may have been since the listing.
                return segment in await stream.segments.listed(NEWEST)
    return False


async def _compacted_partitions(namespace: Namespace) -> set[str]:
    topics = await Topics(namespace).stored()
    return {stream for topic in topics.values() if topic.compaction_enabled for stream in topic.streams}


async def _ends_in_gap(compacted: set[str], stream: Stream) -> bool:
    """Return whether compaction has removed the last record of a partition: an aborted one, or any in 0.3.0."""
    if stream.name not in compacted:
        return False
    written = [each for each in retained(await stream.segments.listed(NEWEST)) if each.records]
    if not written or written[-1].survivors is None:
        return False
    try:
        last = await last_record(stream.history)
    except StreamEmptyError:
        return True
    return last.sequence_id < written[-1].sequence_id + written[-1].records - 1


async def _unused_limits(namespace: Namespace) -> list[Finding]:
    """Report the policies whose retention has a limit, but is off. Releases up to 0.7.0 stored that by default."""
    tree, path = namespace.context.tree, namespace.path
    listing = await tree.children(STREAM_SETTINGS.below(path))
    names = [None, *map(STREAM_SETTINGS.stream_of, listing.names if listing else ())]
    paths = [settings_path(path, name) for name in names]
    found = []
    for name, record, node in zip(names, paths, await tree.get_many(paths), strict=True):
        with suppress(StreamMetadataError):  # maintenance reports an invalid policy
            retention = decode_policy(decode_settings(node, record), record).retention
            if retention is not None and retention.has_limit and retention.mode is RetentionMode.NONE:
                found.append(name or "the default policy")
    if not found:
        return []
    what = f"these policies in {path} have a retention limit, but delete nothing: {examples(found)}"
    advice = (
        f"to apply a limit, run `bookkeeper stream policy STREAM --retention auto --namespace {shlex.quote(path)}`, "
        "with --default in place of STREAM for the default policy"
    )
    return [Finding("retention-limit-unused", Severity.NOTE, what, advice)]


async def _would_merge(stream: Stream) -> bool:
    """Return whether a stream would merge its segments if the namespace allowed it."""
    policy = await stream.settings.policy()
    return policy.compaction is not None if policy.merging is None else policy.merging.segment_bytes > 0


def _merging_disabled(path: str, names: Sequence[str]) -> Finding:
    what = (
        f"merging is not enabled in {path}, so the segments of {counted(len(names), 'stream')} grow in "
        f"number with age: {examples(names)}"
    )
    advice = (
        "once no broker, application or job of release 0.3.0 or earlier uses the namespace, run "
        f"`bookkeeper stream enable-merging --namespace {shlex.quote(path)}`"
    )
    return Finding("merging-disabled", Severity.NOTE, what, advice)


def _missing_last_records(path: str, names: Sequence[str]) -> Finding:
    return Finding(
        "partition-ends-in-gap",
        Severity.NOTE,  # an ordinary abort causes it, and no record is at risk
        f"compaction has removed the last record of {counted(len(names), 'partition')} in {path}, so groups of "
        f"kafka-go show a lag until the next record: {examples(names)}",
        "produce one record to each of these partitions, such as a tombstone for an unused key: pipe that key to "
        f"`bookkeeper stream append STREAM --keys --tombstones --namespace {shlex.quote(path)}`",
    )


def _missing_ledgers(path: str, names: Sequence[str]) -> Finding:
    return Finding(
        "segment-ledger-missing",
        Severity.DANGER,
        f"an open segment of {counted(len(names), 'stream')} in {path} has no ledger: {examples(names)}",
        "restore the ledger's metadata from a backup, or give its records up with "
        f"`bookkeeper stream recover --drop-missing STREAM --namespace {shlex.quote(path)}`",
    )


def _hidden_records(path: str, names: Sequence[str]) -> Finding:
    listed = examples(names)
    return Finding(
        "stream-records-hidden",
        Severity.WARNING,
        f"readers cannot see the last records of {counted(len(names), 'stream')} in {path} whose writer died: {listed}",
        f"run `bookkeeper stream maintain --namespace {shlex.quote(path)}`, which also says why if it cannot recover",
    )
