"""Checks the streams of a cluster. Reads only."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from ... import Namespace, RetentionMode, StreamEmptyError, open_namespace
from ...client.client import BookKeeper
from ...errors import (
    BookKeeperError,
    ConfigurationError,
    MetadataError,
    NoSuchLedgerOnMetadataError,
    NotFoundError,
    StreamMetadataError,
)
from ...streams.catalog.layout import STREAM_SETTINGS
from ...streams.catalog.settings import decode_settings, settings_path
from ...streams.maintenance import RECOVERED_AT_ONCE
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

    async def report(finding: Callable[[str, Sequence[str]], Finding], names: Awaitable[list[str]]) -> list[Finding]:
        return [finding(path, found)] if (found := await names) else []

    async def gaps() -> list[str]:
        return await _streams_where(namespace, _ends_in_gap, await _compacted_partitions(namespace))

    found = await attempt(f"the topics in {path}", topic_findings(namespace, max_lag), None)
    found += await attempt(f"the certificates of the brokers in {path}", certificate_findings(namespace))
    found += await attempt(f"the orphaned ledgers of {path}", orphan_findings(namespace))
    found += await attempt(f"the formats of {path}", outdated_formats(namespace))
    # These grow with the number of streams, so they limit the time for each stream instead.
    if open_ledgers:
        found += await attempt(f"the writers in {path}", report(_hidden_records, _stuck(namespace)), None)
    lacking = _streams_where(namespace, _lacks_ledger)
    found += await attempt(f"the open segments in {path}", report(_missing_ledgers, lacking), None)
    found += await attempt(f"the compacted partitions in {path}", report(_missing_last_records, gaps()), None)
    found += await attempt(f"the offloaded streams in {path}", archive_findings(namespace), None)
    found += await attempt(f"the retention limits in {path}", _unused_limits(namespace), None)
    return found + await attempt(f"the merging of segments in {path}", _merging_disabled(namespace), None)


async def _streams_where(
    namespace: Namespace, holds: Callable[[Stream], Awaitable[object]], names: Sequence[str] | None = None
) -> list[str]:
    """Return the streams for which `holds` is true. If there are none, raises the first error of a stream."""

    async def check(name: str) -> object:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            return await holds(await Stream.load(namespace.context, name))

    if names is None:
        federated = namespace.context.federation is not None
        names = [] if federated else [name async for name in namespace.list(recursive=True)]
    found, errors = [], []
    for start in range(0, len(names), RECOVERED_AT_ONCE):
        some = names[start : start + RECOVERED_AT_ONCE]
        results = await asyncio.gather(*map(check, some), return_exceptions=True)
        for name, result in zip(some, results, strict=True):
            if isinstance(result, MetadataError | StreamMetadataError) and not isinstance(result, NotFoundError):
                errors.append(result)
            elif isinstance(result, BookKeeperError):
                continue  # the stream is gone, or other findings report the failure of its bookies
            elif isinstance(result, BaseException):
                raise result
            elif result:
                found.append(name)
    if errors and not found:
        raise errors[0]
    return found


async def _stuck(namespace: Namespace) -> list[str]:
    return await _streams_where(namespace, lambda stream: stream.abandoned().stuck())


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


async def _compacted_partitions(namespace: Namespace) -> list[str]:
    topics = await Topics(namespace).stored()
    return [stream for topic in topics.values() if topic.compaction_enabled for stream in topic.streams]


async def _ends_in_gap(stream: Stream) -> bool:
    """Return whether compaction has removed the last record of a partition: an aborted one, or any in 0.3.0."""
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


async def _merging_disabled(namespace: Namespace) -> list[Finding]:
    """Report the streams that would merge their segments if the namespace allowed it."""

    async def would_merge(stream: Stream) -> bool:
        policy = await stream.settings.policy()
        return policy.compaction is not None if policy.merging is None else policy.merging.segment_bytes > 0

    if await namespace.context.defaults.merging_enabled() or not (
        names := await _streams_where(namespace, would_merge)
    ):
        return []
    what = (
        f"merging is not enabled in {namespace.path}, so the segments of {counted(len(names), 'stream')} grow in "
        f"number with age: {examples(names)}"
    )
    advice = (
        "once no broker, application or job of release 0.3.0 or earlier uses the namespace, run "
        f"`bookkeeper stream enable-merging --namespace {shlex.quote(namespace.path)}`"
    )
    return [Finding("merging-disabled", Severity.NOTE, what, advice)]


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
