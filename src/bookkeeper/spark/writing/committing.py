"""The driver side of the Spark sink: commits a batch by atomically adding the tasks' segments to their streams.

This step is called publishing (spec streams §17.6). It also records the batch as the sink's last commit, so that a
batch repeated after a driver crash is recognised. Empty batches are recorded too. Otherwise a restored checkpoint could
reuse such a batch's number unnoticed, and write later rows twice.

An error ends the query, so transient errors are retried here; publishing is idempotent. Small segments are merged once,
beforehand, so that every attempt publishes the same ledgers. After a failure Spark aborts the batch, which deletes the
tasks' ledgers, except any that were published after all.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from typing import NamedTuple

from ... import EpochConflictError, Namespace, PublishKey, SegmentDraft, TxidOrderError
from ...errors import BookKeeperError, NotOwnerError, ServiceUnavailable, StreamConflictError, StreamNotFoundError
from ...streams.catalog.naming import stream_name
from ...streams.catalog.sinks import sink_path
from ...streams.catalog.staging import run_path
from ...streams.dlsn import DLSN
from ...streams.formats.sink_marker import Decision, decide
from ...streams.formats.sink_marker import State as PublishState
from ...streams.publishing.publisher import Publisher
from ...streams.rows.types import DataType
from ...streams.stream import Stream
from ..errors import JobError
from .merging import Drafts, merge_small
from .record_encoder import check_schema, make_keyed
from .replay import Identity, difference
from .sink_options import MergePolicy
from .tasks import Batch, TaskResult

log = logging.getLogger(__name__)

RETRY_SECONDS = 1.0
"""Seconds between two attempts to commit."""

DEFAULT_MERGE = MergePolicy()

TOPIC_OVERWRITE = "a topic cannot be overwritten: use the mode append or update, or write to a stream"

TRANSIENT_ERRORS = (ServiceUnavailable, NotOwnerError, StreamConflictError)
"""Errors after which a commit is retried: a metadata outage, a locked stream, or a concurrent update."""


def check(messages: Sequence[TaskResult | None], epoch: int) -> Batch | None:
    """Return the batch that the commit messages belong to, or None without messages.

    Raises `JobError` if a message is missing, duplicated or from another batch.
    """
    written = [message for message in messages if message is not None]
    if len(written) < len(messages):
        raise JobError("a task of the batch returned no commit message")
    if not written:
        return None
    batch = written[0].batch
    if batch.epoch != epoch or any(message.batch != batch for message in written):
        raise JobError(f"the tasks wrote for different batches, or not for {epoch}")
    if len({message.partition for message in written}) < len(written):
        raise JobError("two tasks wrote the same partition")
    return batch


def check_order(drafts: Drafts) -> None:
    """Raise `TxidOrderError` if transaction ids decrease from one Spark partition to the next."""
    for name, some in drafts.items():
        for before, after in pairwise(some):
            if before.last_txid is not None and after.first_txid is not None and after.first_txid < before.last_txid:
                raise TxidOrderError(
                    f"stream {name}: a partition begins with transaction id {after.first_txid}, and one before it ends "
                    f"with {before.last_txid}: sort all rows by txid, as with orderBy"
                )


def drafts_of(messages: Sequence[TaskResult | None]) -> dict[str, list[SegmentDraft]]:
    """Return, for each stream, the uncommitted segments that Spark tasks wrote, ordered by Spark partition."""
    found: dict[str, list[SegmentDraft]] = {}
    for message in sorted((each for each in messages if each is not None), key=lambda each: each.partition):
        for stream, draft in message.drafts:
            found.setdefault(stream, []).append(SegmentDraft.from_json(draft))
    return found


async def commit(
    namespace: Namespace,
    epoch: int,
    messages: Sequence[TaskResult | None],
    *,
    fingerprint: str | None = None,
    reset: bool = False,
    create_streams: bool = True,
    overwrite: bool = False,
    overwrite_unread: bool = False,
    merge: MergePolicy = DEFAULT_MERGE,
    timeout: float = 600.0,
    skip: bool = False,
    target: tuple[str, DataType | None] | None = None,
) -> None:
    """Make the segments that a batch's tasks wrote visible in their streams, unless the batch is already committed.

    - `overwrite`: in the same transaction, truncate the streams that receive rows.
    - `overwrite_unread`: do so even if a subscriber has not read their records.
    - `merge`: limits for merging small segments first.
    - `skip`: if this epoch (batch number) is already committed, skip the batch without checking that its data matches.
    - `target`: for a write to a single stream, the stream's name and row schema. Used even if the batch has no rows.

    Retries transient errors for `timeout` seconds, and then raises the last one. Also raises `EpochConflictError`,
    `StagingLostError`, `EndOfStreamError`, `StreamNotFoundError`, `TxidOrderError`, `UnsafeOperationError` and
    `JobError`.
    """
    batch = check(messages, epoch)
    if batch is None:
        return
    if overwrite and any(each.topics for each in filter(None, messages)):
        raise JobError(TOPIC_OVERWRITE)
    drafts: Drafts = drafts_of(messages)
    check_order(drafts)
    if (run := _staging_path(messages)) is not None:
        drafts = await merge_small(namespace, run, drafts, merge)
    runtime = namespace.client.context.runtime
    deadline = runtime.now() + timeout
    while True:
        try:
            left = max(deadline - runtime.now(), RETRY_SECONDS)
            attempt = _Attempt(reset, create_streams, overwrite, overwrite_unread, left, skip, target)
            key = await _publish_key(namespace, batch, fingerprint, messages, attempt) if batch.counted else None
            await _publish(namespace, drafts, key, messages, attempt)
            break
        except TRANSIENT_ERRORS as error:
            if runtime.now() + RETRY_SECONDS >= deadline:
                raise
            log.warning("sink %s, epoch %d: retrying the commit: %s", batch.sink, epoch, error)
            await asyncio.sleep(RETRY_SECONDS)
    try:
        await end_runs(namespace, messages)
    except BookKeeperError as error:
        log.warning("sink %s, epoch %d: cleanup of unpublished ledgers is deferred: %s", batch.sink, epoch, error)


class _Attempt(NamedTuple):
    """The settings of one attempt to commit a batch to its streams."""

    reset: bool
    create: bool
    overwrite: bool
    overwrite_unread: bool
    lock_timeout: float
    skip: bool
    target: tuple[str, DataType | None] | None


async def _publish_key(
    namespace: Namespace,
    batch: Batch,
    fingerprint: str | None,
    messages: Sequence[TaskResult | None],
    attempt: _Attempt,
) -> PublishKey:
    """Return the idempotency key for committing a batch: its sink id, batch number (epoch) and content fingerprint.

    A replay reuses the stored fingerprint. Raises `EpochConflictError` if the epoch was committed with other data.
    """
    sums: Counter[str] = Counter()
    counts: Counter[str] = Counter()
    origin = None
    for message in filter(None, messages):
        sums.update(message.sums)
        counts.update(message.counts)
        origin = message.origin
    identity = Identity(fingerprint, sums, fingerprint is not None and batch.query is None, counts, origin)
    key = PublishKey(batch.sink, batch.epoch, str(identity), batch.query)
    marker = await namespace.last_published(batch.sink)
    if marker is not None and marker.state is PublishState.PUBLISHING:
        await Publisher(namespace.context).finish(batch.sink, attempt.lock_timeout)
        marker = await namespace.last_published(batch.sink)
    if marker is None or decide(marker, replace(key, fingerprint=None), reset=attempt.reset) is not Decision.DONE:
        return key
    why = None if attempt.skip else await difference(namespace, marker, identity)
    if why is None:
        log.warning("sink %s: skipping epoch %d, which is already published", batch.sink, batch.epoch)
        return replace(key, fingerprint=marker.fingerprint)
    if attempt.reset and batch.query is None:
        return replace(key, fingerprint=f"{identity} reset={batch.run}")
    if batch.query is None:
        remedy = "Use a separate sinkId for each write, a higher epoch, or sinkIdReset=true"
    elif marker.query is None:
        remedy = "Set sinkIdReset=true to take the sink over"
    else:
        remedy = "If the checkpoint was restored, use the newest one, or a new sinkId, which may repeat rows"
    raise EpochConflictError(
        f"sink {batch.sink} has published epoch {batch.epoch} with other data: {why}. {remedy}. To discard this batch "
        f"as a replay, set skipEpoch={batch.epoch}"
    )


async def _publish(
    namespace: Namespace,
    drafts: Drafts,
    key: PublishKey | None,
    messages: Sequence[TaskResult | None],
    attempt: _Attempt,
) -> None:
    if key is not None and any(message is not None and message.skipped for message in messages):
        marker = await namespace.last_published(key.sink)
        if marker is None or decide(marker, key, reset=attempt.reset) is not Decision.DONE:
            raise EpochConflictError(
                f"sink {key.sink}: the marker of published epoch {key.epoch} changed during the write"
            )
        await Publisher(namespace.context).confirm(key.sink, marker)
        return
    await _prepare_streams(namespace, drafts, messages, attempt)
    if attempt.overwrite and key is not None and key.query is not None:
        await _empty_stale_streams(namespace, drafts, key, attempt)
    if key is None and not drafts:
        return
    run = _staging_path(messages) if drafts else None
    done = await namespace.publish_segments(
        drafts,
        key,
        staging=run,
        reset=attempt.reset,
        supersede=attempt.overwrite,
        force=attempt.overwrite_unread,
        lock_timeout=attempt.lock_timeout,
    )
    log.info("%s: %s", key or "a batch", "already published" if done.already else done.streams)


async def _prepare_streams(
    namespace: Namespace, drafts: Drafts, messages: Sequence[TaskResult | None], attempt: _Attempt
) -> None:
    """Create a batch's target streams, and store their schemas and codecs before any row is visible."""
    # Tasks differ in their types if the schema changed while they ran.
    types = list(dict.fromkeys(pair for each in filter(None, messages) for pair in each.types.items()))
    topics = {name: topic for each in filter(None, messages) for name, topic in each.topics.items()}
    for topic, row in dict.fromkeys((topics[name], row) for name, row in types if name in topics):
        if row is not None:  # all partitions of a topic get the schema
            types = list(dict.fromkeys([*types, *((name, row) for name in topics if topics[name] == topic)]))
    typed = {name for name, row in types if row is not None}
    for name, row in types:
        if row is None and name in typed:
            raise JobError(f"stream {name} would get both typed rows and values of rawColumn; use two streams")
        await check_schema(namespace, name, row)
    if attempt.target is not None and attempt.target[1] is not None and not types:
        types.append((attempt.target[0], await check_schema(namespace, *attempt.target)))
    for name in (*drafts, *sorted({name for name, _ in types} - set(drafts))) if attempt.create else ():
        if name not in topics:  # a deleted topic must not come back as plain streams
            await namespace.create(name, exist_ok=True)
    for name, row in types:
        if row is not None:
            await namespace.context.settings(name).evolve_schema(row)
    for name in sorted({name for each in filter(None, messages) for name in each.keyed}):
        await make_keyed(namespace, name)


async def _empty_stale_streams(namespace: Namespace, drafts: Drafts, key: PublishKey, attempt: _Attempt) -> None:
    """In output mode `complete`, truncate the sink's streams for which the new batch has no rows.

    This runs before the commit, so a retry after a crash repeats it. The truncation positions are read before checking
    that the batch is still uncommitted, so that an outdated Spark driver cannot truncate a later batch.
    """
    marker = await namespace.last_published(key.sink)
    names = set(marker.streams if marker is not None and marker.query == key.query else ())
    if attempt.target is not None:
        names = {stream_name(attempt.target[0])}
    ends = []
    for name in sorted(names - set(map(stream_name, drafts))):
        with suppress(StreamNotFoundError):
            ends.append((await Stream.load(namespace.context, name), await namespace.context.logs.max_segment(name)))
    if ends and decide(await namespace.last_published(key.sink), key, reset=attempt.reset) is Decision.PUBLISH:
        for stream, last in ends:
            if last:
                await stream.recover(attempt.lock_timeout)  # open segments cannot be truncated
                end = DLSN(last + 1, 0, 0)
                if not attempt.overwrite_unread:
                    await stream.refuse_overwrite_of_unread(end)
                await stream.truncate(end)


def _staging_path(messages: Sequence[TaskResult | None]) -> str | None:
    """Return the metadata path under which a batch's tasks registered their uncommitted segments. Return None if no
    task wrote any, or if a task skipped its rows because the batch was already committed."""
    written = [message for message in messages if message is not None]
    if any(message.skipped for message in written):
        return None
    return next((message.run for message in written if message.run is not None), None)


async def end_runs(namespace: Namespace, messages: Sequence[TaskResult | None], batch: Batch | None = None) -> None:
    """Delete the uncommitted ledgers that tasks wrote. Pass `batch` to find them even if no task reported back."""
    runs = {(each.batch.sink, each.run) for each in messages if each is not None and each.run is not None}
    if batch is not None:
        sink = sink_path(namespace.path, batch.sink)
        runs.add((batch.sink, run_path(sink, batch.epoch, batch.run)))
    for name, path in sorted(runs):
        await namespace.give_up_staging(name, path)
