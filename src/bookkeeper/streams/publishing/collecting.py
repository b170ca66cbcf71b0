"""Deletes the ledgers that were staged for a stream but never became segments (spec streams §15.7).

A *run* is a set of ledgers written for one commit, such as a Spark batch. Each is registered by a metadata node, its
*token*. A token left in a committed or abandoned run names an unused ledger. The ledger is deleted first, then the
token, then the run. A run is abandoned once another run commits the same batch, or long after its last heartbeat.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import compress

from ...errors import StreamNotFoundError
from ...runtime.concurrency import AT_ONCE, gather_bounded
from ..catalog import staging
from ..catalog.records import child_names
from ..catalog.sinks import sink_names, sink_path
from ..catalog.staging import PART, STAGING, Run, RunState, load_run
from ..context import NamespaceContext
from ..errors import StagingLostError
from ..formats.sink_marker import Marker, State
from ..ledgers import marked_with
from .publisher import Publisher

log = logging.getLogger(__name__)

LOST_AFTER = 24 * 3600.0
"""Seconds without a heartbeat after which a run is abandoned."""


@dataclass(frozen=True, slots=True)
class Collected:
    """The result of cleaning up interrupted and abandoned sink writes."""

    finished: Sequence[str]
    """The sinks whose interrupted publish was finished."""
    given_up: Sequence[str]
    """The paths of the runs that were abandoned."""
    ledgers: Sequence[int]
    """The unpublished ledgers that were deleted."""


class Collector:
    """Cleans up after a namespace's sinks: finishes interrupted commits, and deletes ledgers of abandoned writes."""

    def __init__(self, context: NamespaceContext, lost_after: float = LOST_AFTER) -> None:
        """A job's uncommitted ledgers count as abandoned after `lost_after` seconds without a heartbeat."""
        self._tree = context.tree
        self._gate = context.gate
        self._namespace = context.path
        self._publisher = Publisher(context)
        self._delete_ledger = context.ledgers.delete
        self._clock = context.ledgers.clock
        self._lost_after_ms = lost_after * 1000
        self._finished: list[str] = []
        self._given_up: list[str] = []
        self._ledgers: list[int] = []

    async def collect(self, lock_timeout: float | None) -> Collected:
        """Finish every sink's interrupted commit, delete the sinks' unused ledgers, and return what was done. Raises
        `NotOwnerError` if a writer has locked a stream that such a commit must append to."""
        await self._gate.enter()
        sinks = await sink_names(self._tree, self._namespace)
        missing: StreamNotFoundError | None = None
        for sink in compress(sinks, await gather_bounded(self._has_runs, sinks, AT_ONCE)):
            try:
                if await self._publisher.finish(sink, lock_timeout):
                    self._finished.append(sink)
            except StreamNotFoundError as error:  # this lasts, so it must not hold up the other sinks
                missing = error
            await self.collect_sink(sink)
        if missing is not None:
            raise missing
        return Collected(self._finished, self._given_up, self._ledgers)

    async def _has_runs(self, sink: str) -> bool:
        """Return whether a sink needs a visit. An interrupted commit has a run too, which stores its parts."""
        listing = await self._tree.children(f"{sink_path(self._namespace, sink)}/{STAGING}")
        return bool(listing and listing.names)

    async def collect_sink(self, sink: str) -> None:
        """Delete the unused ledgers and the metadata left by one sink's finished or abandoned writes (staging runs)."""
        path = f"{sink_path(self._namespace, sink)}/{STAGING}"
        listing = await self._tree.children(path, fresh=True)
        for name in () if listing is None else listing.names:
            try:
                run = await load_run(self._tree, f"{path}/{name}")
            except StagingLostError:
                continue  # another client has deleted it
            marker, _ = await self._publisher.load(sink)
            if run.state is RunState.OPEN and not await self._give_up(run, marker):
                continue
            await self._clean_unless_publishing(run, marker)

    async def end_run(self, sink: str, path: str) -> None:
        """Abandon a sink's staged write unless it was committed, and delete its uncommitted ledgers. Idempotent."""
        if await staging.abandon_run(self._tree, path):
            self._given_up.append(path)
        try:
            run = await load_run(self._tree, path)
        except StagingLostError:
            return  # another client has deleted it
        if run.state is not RunState.OPEN:  # otherwise a job has begun it again
            marker, _ = await self._publisher.load(sink)
            await self._clean_unless_publishing(run, marker)

    async def _clean_unless_publishing(self, run: Run, marker: Marker | None) -> None:
        """Delete the unused ledgers and metadata of a sink's ended write (`run`), unless its commit is still in
        progress. `marker`, the record of the sink's latest commit, must have been read after `run`."""
        if marker is not None and marker.state is State.PUBLISHING and run.name in (marker.run, marker.staged):
            return  # its ledgers are still becoming segments
        await self._clean(run.path)

    async def _give_up(self, run: Run, marker: Marker | None) -> bool:
        """Mark a sink's write attempt as abandoned, so that its ledgers get deleted, if its heartbeat expired or its
        batch is already committed. Return whether the attempt was marked."""
        same = marker is not None and run.query == marker.query
        late = same and marker is not None and run.epoch <= marker.epoch
        return (late or await self._is_lost(run)) and await self._sweep(run)

    async def _is_lost(self, run: Run) -> bool:
        """Return whether a run's heartbeat has expired. One that was sent without knowing the time counts from now."""
        if self._lost_after_ms <= 0:
            return True
        if (now := await self._clock.bounds()).is_future(run.time):
            await staging.reset_heartbeat(self._tree, run, now.latest)
        return now.earliest - run.time > self._lost_after_ms

    async def _sweep(self, run: Run) -> bool:
        """Mark a staged write as abandoned, to allow its cleanup. Return False if it was changed concurrently."""
        is_abandoned = await staging.abandon_run(self._tree, run.path, expected=run.version)
        if is_abandoned:
            self._given_up.append(run.path)
        return is_abandoned

    async def _clean(self, run: str) -> None:
        """Delete the metadata of a committed or abandoned staged write, and its ledgers that never became segments."""
        for name in await child_names(self._tree, run, fresh=True):
            if name.startswith(PART):
                await staging.delete_part(self._tree, run, name)
                continue
            ledger_id = int(name)
            token = await self._tree.get(staging.token_path(run, ledger_id))
            if token is not None and await self._delete_ledger(ledger_id, marked_with(token.data)):
                self._ledgers.append(ledger_id)
                log.info("deleted ledger %d, which was not published", ledger_id)
            await staging.delete_token(self._tree, run, ledger_id)
        await staging.delete_run(self._tree, run)
