"""Stages ledgers outside a stream, and publishes them as its segments exactly once (spec streams §15.7).

A *sink* is the name under which a job publishes numbered batches, its *epochs*. The job writes a batch's ledgers in a
*staging run*, which tracks them so that those of a failed job can be deleted. A *draft* describes one closed ledger.

A job may also give a *query* id, such as that of its Spark query, which tells it from other jobs that use the sink's
name. A batch's *fingerprint* identifies its input, so that a replay with other data is detected.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Mapping, Sequence

from ...errors import (
    BookKeeperError,
    IncorrectParameterError,
)
from ..catalog.naming import stream_name
from ..catalog.sinks import sink_names, sink_path
from ..catalog.staging import begin_run, open_run, run_path
from ..formats.sink_marker import Marker, PublishKey
from ..publishing.collecting import LOST_AFTER, Collected, Collector
from ..publishing.drafts import SegmentDraft
from ..publishing.publisher import Published, Publisher
from ..publishing.removal import delete_sink
from ..publishing.staged import Staging
from .policies import Policies

log = logging.getLogger(__name__)


class Publishing(Policies):
    """The operations of sinks."""

    async def stage(self, sink: str, epoch: int, *, query: str | None = None, run: str | None = None) -> Staging:
        """Start a staging run: a set of ledgers to be appended to streams together, as batch `epoch` of a sink.

        - `query`: the id of the job that owns the sink, as in its `PublishKey`.
        - `run`: a unique alphanumeric name; callers that pass the same name join the same run. Default: a random name.

        Raises `StagingLostError` if the named run has ended.
        """
        is_named_by_caller = run is not None
        if run is None:
            run = Publisher(self.context).new_run()  # only a random name: nothing is stored yet
        path = run_path(sink_path(self.path, sink), epoch, run)

        # A run whose last heartbeat is too old counts as abandoned, and its ledgers are deleted. The cluster's clock
        # gives a range for the current time. Use its upper end, so that the run never seems older than it is.
        now = await self.context.ledgers.clock.bounds()
        first_heartbeat_ms = now.latest
        await begin_run(self.context.tree, path, query, first_heartbeat_ms, exist_ok=is_named_by_caller)
        return await self.join_staging(path)  # the creator gets its `Staging` as any other process does

    async def give_up_staging(self, sink: str, path: str) -> None:
        """Abandon a sink's staged write unless it was committed, and delete its uncommitted ledgers. Idempotent."""
        await Collector(self.context).end_run(sink, path)

    async def last_published(self, sink: str) -> Marker | None:
        """Return the metadata of a sink's latest commit, even if unfinished, or None. Raises `StreamMetadataError`."""
        marker, _ = await Publisher(self.context).load(sink)
        return marker

    async def sinks(self) -> AsyncGenerator[str, None]:
        """Yield in ascending order the names of the sinks: the identities under which jobs publish segments."""
        for name in await sink_names(self.context.tree, self.path):
            yield name

    async def delete_sink(self, sink: str, *, lock_timeout: float | None = 30.0) -> None:
        """Forget a sink whose job will never run again. Its published records stay, and its staging runs are abandoned.

        A batch that the job repeats afterwards is stored twice. An interrupted commit is finished first, with
        `lock_timeout` and the errors of `publish_segments`. Raises `IncorrectParameterError` for an unknown sink, and
        `StreamConflictError` if the sink is written meanwhile.
        """
        self.context.check_writable()
        await delete_sink(self.context, sink, lock_timeout)

    async def join_staging(self, path: str) -> Staging:
        """Join another process's staging run, to write ledgers for it. Raises `StagingLostError` if it has ended."""
        await open_run(self.context.tree, path)  # called only to raise if the run has ended
        context = self.context
        return Staging(context.tree, context.runtime, path, context.ledgers_of, context.ledgers.clock, self.codec)

    async def publish_segments(
        self,
        drafts: Mapping[str, Sequence[SegmentDraft]],
        key: PublishKey | None = None,
        *,
        staging: Staging | str | None = None,
        reset: bool = False,
        supersede: bool = False,
        force: bool = False,
        lock_timeout: float | None = 30.0,
    ) -> Published:
        """Append closed ledgers to streams as segments, all or none and exactly once.

        Returns the first and last new segment of each stream, and whether an earlier call had already published them.
        With a `key`, the call then deletes the unused ledgers of the sink's finished and abandoned staging runs.

        - `drafts`: the new segments of each stream, in order. If empty, the call only records the `key`.
        - `key`: a sink name and batch number (epoch) that make the call idempotent. Without a key, a repeated call is
          recognised only while its segments are in the stream.
        - `staging`: the `Staging` that tracks the ledgers, or its path. Its ledgers not in `drafts` are deleted.
        - `reset`: let another query take the sink over with its own epochs. If `key` has no query id, `reset` also
          allows what is otherwise a conflict: a lower epoch, or the latest epoch with another fingerprint.
        - `supersede`: atomically truncate the streams' existing records. `purge` or `truncate` deletes their ledgers.
        - `force`: with `supersede`, also truncate records that a subscriber has not acknowledged.
        - `lock_timeout`: seconds to wait for each stream's writer to leave; None waits indefinitely.

        Segments without transaction ids get the current time, or the stream's highest id if that is higher. A publish
        too large for one metadata transaction becomes visible in parts; after a crash, the sink's next publish or
        `collect_staged` finishes it.

        After `ServiceUnavailable` the outcome is unknown: repeat the call with the same key. Raises without publishing:
        `EpochConflictError`, `TxidOrderError`, `EndOfStreamError`, `NotOwnerError`, `StagingLostError`,
        `StreamNotFoundError`, `SegmentLimitError`, `IncorrectParameterError` (a ledger differs from its draft, or
        `drafts` names one stream twice, as `a` and `/a`), `RecordTooLarge` (too many segments without a key or with
        `supersede`), `Unsupported` (old segments that cannot be truncated), `UnsafeOperationError` (unacknowledged
        records without `force`).
        """
        drafts_by_stream = _by_canonical_name(drafts)
        staging_path = staging if staging is None or isinstance(staging, str) else staging.path
        published = await Publisher(self.context).publish(
            drafts_by_stream,
            key,
            staging_path,
            reset=reset,
            lock_timeout=lock_timeout,
            supersede=supersede,
            force=force,
        )
        if key is not None:
            await self._delete_unpublished_ledgers(key.sink)
        return published

    async def _delete_unpublished_ledgers(self, sink: str) -> None:
        """Delete the unused ledgers of a sink's finished and abandoned staging runs, after a publish.

        A failure is only logged: the publish has succeeded, and the next one or `collect_staged` tries again.
        """
        try:
            await Collector(self.context).collect_sink(sink)
        except BookKeeperError as error:
            log.warning("sink %s: could not delete unpublished ledgers: %s", sink, error)

    async def collect_staged(self, *, lost_after: float = LOST_AFTER, lock_timeout: float | None = 30.0) -> Collected:
        """Finish interrupted `publish_segments` calls, and delete the uncommitted ledgers that jobs have abandoned.

        A job's ledgers count as abandoned after `lost_after` seconds without a heartbeat. Raises `NotOwnerError` if a
        writer holds a target stream for longer than `lock_timeout` seconds.
        """
        return await Collector(self.context, lost_after).collect(lock_timeout)


def _by_canonical_name(drafts: Mapping[str, Sequence[SegmentDraft]]) -> dict[str, tuple[SegmentDraft, ...]]:
    """Key drafts by their stream's name without a leading slash. Raises for an invalid or a repeated name."""
    drafts_by_stream: dict[str, tuple[SegmentDraft, ...]] = {}
    for given_name, stream_drafts in drafts.items():
        canonical_name = stream_name(given_name)
        if canonical_name in drafts_by_stream:
            raise IncorrectParameterError(
                f"{canonical_name} and /{canonical_name} are the same stream: pass its drafts under one name"
            )
        drafts_by_stream[canonical_name] = tuple(stream_drafts)
    return drafts_by_stream
