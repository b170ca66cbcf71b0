"""Truncates and compacts streams, and runs the maintenance of a namespace (spec streams §10, §15.4)."""

from __future__ import annotations

import logging
from functools import partial

from ...errors import (
    BookKeeperError,
    IncorrectParameterError,
    UnsafeOperationError,
)
from ..compaction.compactor import Compacted
from ..dlsn import DLSN
from ..maintenance import Maintained, lead
from ..maintenance import maintain as maintain_streams
from ..reading.starts import checked_position
from ..retention.choice import RetentionPolicy
from ..retention.truncation import Retained
from ..segments.orphans import GRACE_SECONDS
from ..sweeping import sweep
from .management import Management

log = logging.getLogger(__name__)


class Maintenance(Management):
    """The operations that remove old records and unused metadata."""

    async def truncate(self, name: str, before: DLSN | str, *, delete: bool = False, force: bool = False) -> Retained:
        """Hide the records before a position from all readers, including offloaded records.

        An open segment is not truncated: roll it first. The writer is not disturbed. An interrupted truncation is
        finished by the next `truncate` or `purge`.

        - `before`: the position of the first record to keep, or its text.
        - `delete`: also delete the fully truncated segments, except the newest completed one. Otherwise `purge` deletes
          them according to the retention policy.
        - `force`: also hide records that a subscriber has not acknowledged, and accept a position beyond the end. Such
          a position truncates every completed segment; later records are not affected.

        Without `force`, raises `UnsafeOperationError` for unacknowledged records or a position beyond the end. Also
        raises `StreamNotFoundError`, `StalePositionError`, and `SegmentFormatError` for an invalid position.
        """
        position = checked_position(before)
        stream = await self._writable(name)
        if not force:
            risk = await stream.truncation_risk(position)
            if risk is not None:
                raise UnsafeOperationError(f"{risk}. To truncate all the same, pass force=True")
        return await stream.truncate(position, delete=delete)

    async def purge(self, name: str, policy: RetentionPolicy | None = None) -> Retained:
        """Apply a retention policy to a stream once and return the result.

        `policy` defaults to the one stored by `set_policy`. If there is no policy, nothing is deleted. The result has
        the position before which readers get no records, and the segments that were deleted.

        Offloaded records expire only if the stored policy's `offloaded_files` is `DELETE`. Without that setting, a
        stream that has offloaded records keeps each ledger until that ledger is offloaded too.

        Ages are checked against the bookies' clocks, so nothing expires by age while no bookie responds. If the clock
        of a segment's writer was never verified, the segment's age counts from the first purge that sees it. Raises
        `StreamNotFoundError`, `StreamMetadataError`, `ArchiveError`.
        """
        stream = await self._writable(name)
        purged = await stream.purge(policy)
        # `purged.truncated` is where the ledgers now start. `begins` returns that position, or the start of the oldest
        # offloaded file if that is earlier.
        first_readable = await stream.files.begins(purged.truncated)
        return Retained(first_readable, purged.deleted)

    async def compact(self, name: str, *, force: bool = False) -> Compacted:
        """Apply a stream's compaction and merging policies once and return the result.

        - `force`: compact even if the share of bytes that were never compacted is below the policy's `min_dirty_ratio`.

        Only completed segments that all subscribers have read are compacted. Without a policy, this only deletes the
        ledgers that earlier calls replaced. Raises `StreamNotFoundError`, and the errors of reading and writing.
        """
        stream = await self._writable(name)
        return await stream.apply_compaction(force=force)

    async def enable_merging(self) -> None:
        """Allow this namespace's streams to merge small segments: compacted ones, and those with a `MergingPolicy`.

        Releases up to 0.3.0 cannot use a merged stream, so a namespace that they created needs this call once all
        clients are upgraded. Idempotent. Raises `Unsupported` while a broker of such a release is registered.
        """
        self.context.check_writable()
        await self.context.defaults.enable_merging()

    async def maintain(self, *, orphan_grace: float = GRACE_SECONDS) -> Maintained:
        """Run one round of maintenance over all streams of the namespace. Its steps are, in order:

        1. Finish Kafka's overdue transactions.
        2. Remove the records that deleted streams and topics have left in the metadata store.
        3. Store the list of archives, the places allowed for offloaded files, if an earlier release has left none.
        4. Recover the streams whose writer died, and then apply each stream's retention and compaction.
        5. Finish interrupted calls of `publish_segments`, and delete the ledgers that failed jobs and writers left.

        - `orphan_grace`: the minimum seconds between finding a crashed writer's unused ledger and deleting it in a
          later call. If this time is too short, a live writer can fail with `NotOwnerError`, but no record is lost.
        """
        _check_grace(orphan_grace)
        await self.context.gate.enter()  # after a restore of the metadata, wait until it has been rolled forward
        try:
            await self._finish_transactions()  # step 1
        except BookKeeperError as error:  # the remaining steps can still run
            log.warning("could not finish Kafka's overdue transactions: %s", error)
        await sweep(self.context, self._sweep_topics)  # step 2. `sweep` knows no topics, and calls back for those.
        await self.context.start_archive_list()  # step 3
        names = [name async for name in self.list(recursive=True)]
        return await maintain_streams(self.context, names, orphan_grace)  # steps 4 and 5

    async def _finish_transactions(self) -> None:
        """Finish Kafka's overdue transactions. Overridden by `Namespace`, which knows topics."""

    async def _sweep_topics(self) -> None:
        """Remove the records that deleted topics have left. Overridden by `Namespace`, which knows topics."""

    async def run_maintenance(self, *, interval: float = 60.0, orphan_grace: float = GRACE_SECONDS) -> None:
        """Call `maintain` until cancelled, with a pause of `interval` seconds after each round.

        Several processes may run this: one is elected, and another takes over if it fails.
        """
        _check_grace(orphan_grace)
        if not interval > 0:
            raise IncorrectParameterError(f"interval must be more than 0 seconds, not {interval}")
        # `lead` waits for the namespace's maintenance lock, and runs the rounds for as long as it holds that.
        await lead(self.context, partial(self.maintain, orphan_grace=orphan_grace), interval)


def _check_grace(seconds: float) -> None:
    if not seconds >= 0:  # which also refuses NaN
        raise IncorrectParameterError(f"orphan_grace must be at least 0 seconds, not {seconds}")
