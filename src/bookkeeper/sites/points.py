"""Publishes one recovery point after another, as long as one history owns the bucket (spec sites §3).

A point is published by naming it in `head`, in place of the point that it builds on. So two leaders never interleave,
and a site that has been taken over publishes nothing.
"""

from __future__ import annotations

import asyncio
import logging
import math
from contextlib import suppress
from dataclasses import dataclass, replace
from operator import attrgetter

from ..autorecovery.tiering.context import TierContext
from ..bucket import keys
from ..bucket.head import Head, Point
from ..bucket.manifest import CutLedger, encode_manifest
from ..errors import BucketError, DamagedObject, NotBucketOwner, ReadError, text_of
from ..metadata.cluster_state.tier_config import Position, TierConfig
from ..metadata.cluster_state.tier_record import tier_record
from ..metadata.stores.id_blocks import BLOCK_BITS
from ..runtime.concurrency import gather_bounded
from .backups import StoredBackup
from .cutting import Cut, Cutter
from .packing import OWN_OBJECTS_AT_ONCE, Packer
from .tracking import Ledgers, Tracked

log = logging.getLogger(__name__)

PATIENCE_PERIODS = 10
"""For how many periods a complete point is kept in place of newer, incomplete ones."""
HISTORY_PARTS = 16
"""Closed ledgers with more bytes than this many parts are left to the workers, while those make progress."""


class Superseded(BucketError):
    """What the leader knows of the bucket's recovery points is outdated, so it must start again."""


class IncompleteCut(BucketError):
    """A cut may lack acknowledged entries."""


@dataclass(frozen=True, slots=True)
class Basis:
    """A backup, with what was known before it began."""

    backup: StoredBackup
    uploaded: dict[int, str]
    """As from `Ledgers.uploaded`."""
    flushes: int


class Points:
    """The points of one leader. Calls raise `BucketError` and `MetadataError`, and must not overlap."""

    def __init__(self, tier: TierContext, config: TierConfig) -> None:
        self.ledgers = Ledgers(tier.driver.ledgers)
        self._tier = tier
        self._history = _history_of(config)
        self._tuning = config.tuning
        self._cutter = Cutter(tier, self.ledgers)
        self._published: Point | None = None
        self._attempted: Point | None = None  # its write of `head` may have taken effect
        self._manifest = b""
        self._ends: dict[int, int] = {}
        self._cut_at = -math.inf
        self._incomplete_since: float | None = None

    async def start(self) -> None:
        """Read all ledgers, and continue from the published point if that is of this store's history."""
        point = self._published = (await self._tier.bucket.read_head()).head.point
        await self.ledgers.scan()
        generation, imported = self._history
        if point is not None and point.position.generation == generation and point.position > imported:
            with suppress(DamagedObject):  # all is then stored again
                entries = (await self._tier.bucket.read_manifest(point.manifest, point.manifest_size)).values()
                self.ledgers.resume(entries)
                self._ends = _ends_of([*entries])

    async def config(self) -> TierConfig:
        """Return the current configuration. Raises `Superseded` if it is of another history, or inactive."""
        config = await self._tier.read_config()
        if not config.is_active or _history_of(config) != self._history or await self._tier.restores.awaits_import():
            raise Superseded("the bucket's ownership has changed")
        if config.tuning != self._tuning:
            raise Superseded("the periods have changed")
        return config

    # --- taking a point ---

    async def await_history(self) -> None:
        """After a long time without cuts, let the workers upload the closed ledgers, which a cut would store twice."""
        now, tuning = self._tier.runtime.now, self._tuning
        patience = PATIENCE_PERIODS * tuning.head_seconds
        if now() < self._cut_at + patience:
            return
        waiting = await self._without_upload({*self.ledgers.tracked, *await self.ledgers.list_new()})
        progressed_at = now()
        while sum(waiting.values()) > HISTORY_PARTS * tuning.part_bytes and now() < progressed_at + patience:
            await asyncio.sleep(tuning.round_seconds)
            await self.config()
            left = await self._without_upload(set(waiting))
            if len(left) < len(waiting):
                progressed_at = now()
            waiting = left

    async def _without_upload(self, ledger_ids: set[int]) -> dict[int, int]:
        """Return the lengths of those among these ledgers that are closed, and of which the bucket has nothing."""
        found = filter(None, (await self.ledgers.read(ledger_ids)).values())
        closed = [self.ledgers.note(metadata) for metadata in found if metadata.closed]
        absent = [each for each in closed if not each.next_entry and tier_record(each.metadata) is None]
        return {each.id: each.metadata.length for each in absent}

    async def take(self, basis: Basis) -> tuple[Cut, Point, list[CutLedger]]:
        """Take a cut, and store all that it needs except `head`. Raises `IncompleteCut` to keep the published point."""
        tier = self._tier
        self.ledgers.settle(basis.uploaded)
        position = (await tier.owner.confirm()).position
        cut = await self._cutter.find_ends(self._tuning)
        id_block = await tier.driver.restores.next_id() >> BLOCK_BITS
        entries = await self._cutter.store(cut, position, self._tuning)
        self._cut_at = tier.runtime.now()
        self._check_complete(cut, entries, await self.config())

        token, size = await self._store_manifest(entries, position)
        backup = basis.backup
        return cut, Point(cut.time_ms, position, token, size, backup.token, backup.size, id_block), entries

    def _check_complete(self, cut: Cut, entries: list[CutLedger], config: TierConfig) -> None:
        """Let an incomplete cut pass only if its problems last, and other ledgers have grown."""
        if not cut.problems:
            self._incomplete_since = None
            return
        now = self._tier.runtime.now()
        if self._incomplete_since is None:
            self._incomplete_since = now
        is_lasting = now >= self._incomplete_since + PATIENCE_PERIODS * self._tuning.head_seconds
        grown = {ledger_id for ledger_id, end in _ends_of(entries).items() if end > self._ends.get(ledger_id, -1)}
        if not (config.incomplete_ledgers or (is_lasting and grown.difference(cut.problems))):
            raise IncompleteCut(describe_problems(cut))

    async def _store_manifest(self, entries: list[CutLedger], position: Position) -> tuple[str, int]:
        """Return the token and the size of a manifest with these entries. An idle cluster keeps the one that it has."""
        data = encode_manifest(entries)
        if self._published is not None and data == self._manifest:
            return self._published.manifest, len(data)
        token = keys.new_token(position, self._tier.runtime.random("point tokens"))
        await self._tier.bucket.create(keys.point_key(token, keys.MANIFEST), data)
        return token, len(data)

    async def publish(self, cut: Cut, point: Point, entries: list[CutLedger], basis: Basis) -> None:
        own = self._published, self._attempted, point

        def with_point(head: Head) -> Head:
            if head.point not in own or head.position.generation != self._history[0]:
                raise Superseded("another process has published a recovery point")
            return replace(head, point=point)

        def as_published(config: TierConfig) -> TierConfig:
            if _history_of(config) != self._history:
                raise NotBucketOwner("the bucket's ownership has changed")
            flushed = config.flushed if cut.problems else max(config.flushed, basis.flushes)
            return replace(config, point_ms=point.time_ms, incomplete_ledgers=len(cut.problems), flushed=flushed)

        self._attempted = point
        await self._tier.owner.change(with_point)
        self._published = point
        self._manifest = encode_manifest(entries)
        self._ends = _ends_of(entries)
        await self._tier.config.update(as_published)

    # --- between points ---

    async def empty_packs(self, cut: Cut, position: Position, deadline: float) -> None:
        """Move the oldest entries out of their packs. That is spread over the hour, and ends by the `deadline`."""
        runtime, tuning = self._tier.runtime, self._tuning
        now_ms = runtime.wall_ms()
        longest_ms = 1000 * tuning.pack_periods * tuning.head_seconds
        with_rows = [each for each in self.ledgers.tracked.values() if each.rows]
        due = [each for each in with_rows if abs(now_ms - each.packed_ms) >= longest_ms]
        due.sort(key=attrgetter("packed_ms"))
        share = math.ceil(len(with_rows) / tuning.pack_periods)
        packer = Packer(self._tier, position, tuning, cut.avoided)

        async def move(ledger: Tracked) -> None:
            try:
                await packer.move_out_of_packs(ledger)
            except ReadError as error:  # the packs stay until the ledger is uploaded or deleted
                log.info("ledger %d stays in packs: %s", ledger.id, text_of(error))
                ledger.packed_ms = now_ms
            except DamagedObject as error:
                log.warning("the entries of ledger %d must be stored again: %s", ledger.id, text_of(error))
                ledger.drop_from(0)

        async def move_if_time(ledger: Tracked) -> None:
            if runtime.now() < deadline:
                await move(ledger)

        await gather_bounded(move, due[:share], OWN_OBJECTS_AT_ONCE)  # even if cuts follow without a pause
        await gather_bounded(move_if_time, due[share : 2 * share], OWN_OBJECTS_AT_ONCE)


def describe_problems(cut: Cut) -> str:
    first = cut.problems[min(cut.problems)]
    more = len(cut.problems) - 1
    return f"the cut is incomplete: {first}" + (f"; likewise {more:,} more" if more else "")


def _history_of(config: TierConfig) -> tuple[int, Position]:
    """Return what changes whenever the store's ledgers may differ from those of the published point."""
    return config.position.generation, config.imported


def _ends_of(entries: list[CutLedger]) -> dict[int, int]:
    return {each.metadata.ledger_id: each.metadata.last_entry_id for each in entries}
