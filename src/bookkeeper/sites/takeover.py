"""Gives a new site the bucket's recovery point, and unless it is a drill, the bucket itself (spec sites §5).

All that can refuse comes before the one write, which raises the generation in `head`. The point is then taken from
the `head` that was replaced. So the earlier site can publish no later one, and no deletion that it has decided on can
concern this one. An interrupted takeover is simply repeated.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace

from ..autorecovery.tiering.leader import QUIET_PERIODS
from ..bucket import keys
from ..bucket.bucket import Bucket, StoredHead
from ..bucket.head import Head
from ..errors import BucketUnavailable, ConfigurationError, UnsafeOperationError
from ..metadata.cluster_state.backup_file import SavedBucket
from ..metadata.cluster_state.tier_config import Position, Recovery, Tuning
from ..metadata.stores.id_blocks import BLOCK_BITS, unused_block
from ..restoring.access_copy import AccessCopy
from ..runtime import Runtime
from .access import load_access
from .splicing import LoadedPoint, load_point

WATCH_PERIODS = 1.25
"""For how many periods `head` is watched however old it looks, because either site's clock may be wrong."""
ENOUGH_MACHINES = 3
"""A site with more machines starts once this many run."""
LISTED_LEDGERS = 100
MAX_CONFLICTS = 20
LAST_SEQUENCE = (1 << 48) - 1


@dataclass(frozen=True, slots=True)
class SiteRequest:
    """What an operator has asked for."""

    url: str
    is_drill: bool = False
    force: bool = False
    """Whether to go on although the earlier site still runs, or the recovery point is incomplete."""


@dataclass(frozen=True, slots=True)
class Site:
    """All from which a new site's metadata is made."""

    point: LoadedPoint
    bucket: SavedBucket
    access: AccessCopy


async def take_over(runtime: Runtime, request: SiteRequest, machines: int, say: Callable[[str], None]) -> Site:
    """Prepare a site with this many machines. Raises `BucketError`, `ConfigurationError`, `UnsafeOperationError`."""
    bucket = Bucket(runtime, request.url.rstrip("/"), "")
    try:
        stored = await _find_head(bucket)
        point = await load_point(bucket, stored.head)
        await load_access(bucket, stored.head)
        if request.is_drill:
            return await _site(runtime, bucket, stored.head, point, machines, None)

        if not request.force:
            _refuse_incomplete(point)
            await _await_silence(runtime, bucket, stored.head, point.tuning, say)
        replaced, head = await _claim(runtime, bucket, stored, point, force=request.force)
        say(f"took {bucket.url} over, so the earlier site turns read-only if it ever runs again")
        if replaced.point != point.point:
            point = await load_point(bucket, replaced)
        return await _site(runtime, bucket, replaced, point, machines, head)
    finally:
        await bucket.close()


async def _find_head(bucket: Bucket) -> StoredHead:
    stored = await bucket.find_head()
    if stored is None:
        raise ConfigurationError(
            f"no cluster has used {bucket.url}, which lacks the object `{keys.HEAD}`; "
            "pass the URL that `bookkeeper tier status` showed, and check the endpoint"
        )
    if stored.head.point is None:
        raise UnsafeOperationError(
            f"{bucket.url} has no recovery point, because its cluster has not finished uploading its history; "
            "if that cluster still runs, wait for `bookkeeper tier flush` there"
        )
    bucket.instance_id = stored.head.instance_id
    return stored


def _refuse_incomplete(point: LoadedPoint) -> None:
    if point.incomplete:
        raise UnsafeOperationError(
            f"the recovery point may lack acknowledged entries of {len(point.incomplete):,} ledgers, such as "
            f"{point.incomplete[0]}, so transactions may be torn; if the earlier site cannot return, use --force"
        )


async def _await_silence(
    runtime: Runtime, bucket: Bucket, head: Head, tuning: Tuning, say: Callable[[str], None]
) -> None:
    """Return once `head` has been unchanged for long enough. Raises `UnsafeOperationError` if it changes."""
    if not head.disks:  # no site has run since the last takeover
        return
    age = max(0.0, (runtime.wall_ms() - head.time_ms) / 1000)
    seconds = max(QUIET_PERIODS * tuning.head_seconds - age, WATCH_PERIODS * tuning.head_seconds)
    say(f"watching the bucket for {seconds:.0f} s, to be sure that the earlier site has stopped; --force skips that")
    deadline = runtime.now() + seconds
    while (left := deadline - runtime.now()) > 0:
        await asyncio.sleep(min(left, tuning.round_seconds))
        if (await bucket.read_head()).head != head:
            raise _still_running(bucket)


def _still_running(bucket: Bucket) -> UnsafeOperationError:
    return UnsafeOperationError(
        f"the cluster that owns {bucket.url} is still running. Use --drill to test a recovery. To move, run "
        "`bookkeeper tier flush` there and stop it. --force makes it read-only, and gives up its latest writes"
    )


async def _claim(
    runtime: Runtime, bucket: Bucket, stored: StoredHead, point: LoadedPoint, *, force: bool
) -> tuple[Head, Head]:
    """Raise the generation. Return the `head` that was replaced, and the new one."""
    nonce = runtime.uuid()
    for _ in range(MAX_CONFLICTS):
        head = _successor(stored.head, nonce, runtime.wall_ms(), point)
        await bucket.write_head(head, stored)
        replaced, stored = stored.head, await bucket.read_head()
        if stored.head.nonce == nonce:
            return replaced, head
        if not force:
            raise _still_running(bucket)
    raise BucketUnavailable(f"the owner of {bucket.url} writes to it too often; stop that cluster, or try again")


def _successor(head: Head, nonce: str, now_ms: int, point: LoadedPoint) -> Head:
    assert head.point is not None
    generation, sequence = head.position
    return replace(
        head,
        position=Position(generation + 1, sequence + 1),
        nonce=nonce,
        time_ms=now_ms,
        disks={},
        abandoned=[*head.abandoned, (head.point.position, Position(generation, LAST_SEQUENCE))],
        site_generation=generation + 1,
        site_id_block=_unused_block(head, point, now_ms) + 1,  # a drill may be using the first
    )


def _unused_block(head: Head, point: LoadedPoint, now_ms: int) -> int:
    """Return a block of ledger ids that no earlier site has used, so that positions from there are recognised."""
    assert head.point is not None
    used = max(head.point.id_block, head.site_id_block)
    return unused_block(used << BLOCK_BITS, point.ledgers, now_ms)


async def _site(
    runtime: Runtime, bucket: Bucket, source: Head, point: LoadedPoint, machines: int, claimed: Head | None
) -> Site:
    """Describe the site that starts from the point in `source`. It is a drill unless it has `claimed` the bucket."""
    recovery = Recovery(
        cut_ms=point.point.time_ms,
        id_block=claimed.site_id_block if claimed else _unused_block(source, point, runtime.wall_ms()),
        machines=min(machines, ENOUGH_MACHINES),
        is_drill=claimed is None,
        incomplete=point.incomplete[:LISTED_LEDGERS],
    )
    saved = SavedBucket(
        url=bucket.url,
        position=(claimed or source).position,
        tuning=point.tuning,
        recovery=recovery,
        nonce=claimed.nonce if claimed else "",
    )
    return Site(point, saved, await load_access(bucket, source))
