"""Re-replicates one ledger: copies missing entries, then updates its metadata (spec autorecovery-admin §4.3, §5.3).

- A fragment is repaired by choosing a bookie for each bad index, and moving the replica there (`mover`). One that only
  violates the placement policy is moved in the same way. A failed fragment does not stop the others.
- A target must have room for the copy (`space`). The last copy of an entry may use more of it than others, and only it
  may go to a bookie that is refilling.
- Of a tiered ledger only the names are replaced, by bookies that support tiering. They need no room.
- Fragments that can still grow are not moved (see `worker`).
- Every running member gets the entries that it lacks in place (`fill_gaps`). The mark cannot say which do: it may name
  a bookie's former id, or only one of several.
- After a copy failed on an unreadable entry, the next attempt reads that entry first. Otherwise every attempt would
  write the fragment's beginning to a healthy bookie again.
- An entry that its ensemble cannot supply is read from another bookie that the mark or the metadata names. After an
  interrupted move or a metadata restore, such a bookie may have the only copy.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Collection, Container, Mapping, Sequence
from functools import partial

from ..client.client import BookKeeper
from ..client.placement.usage import required_sizes
from ..client.reads.replicas import Replicas
from ..config import ServerConfiguration
from ..errors import (
    BKError,
    BookKeeperError,
    IncorrectParameterError,
    LockHeld,
    MetadataError,
    NoSuchLedgerOnMetadataError,
    NotEnoughBookiesError,
    ReadError,
    ServiceUnavailable,
    SessionLost,
)
from ..metadata.api import LedgerLock, MetadataDriver, Mode
from ..metadata.cluster_state.bookie_records import BookieRecords
from ..metadata.cluster_state.tier_record import is_tiered
from ..metadata.ledger_metadata import LedgerMetadata
from ..protocol.digest import master_key
from ..runtime import Runtime
from ..types import BookieId, LedgerState
from .bookie_cache import BookieCache
from .checker import Damage, LedgerChecker, digest_of
from .copying.copy import Copier
from .copying.pace import Pace
from .copying.yielding import Yielding
from .fragments import Fragment, bookies_of, fragments_of
from .gaps import GapFinder
from .locks import LockLostError, use_lock
from .mover import Mover
from .moves import Choose, differences, misplaced, possible_targets, targets
from .space import Space
from .stats import WorkerStats

log = logging.getLogger(__name__)


MAX_UNREADABLE = 50_000
"""Fragments whose unreadable entry is remembered."""

NO_TARGET_LOG_SECONDS = 600.0
"""A lack of targets usually affects every ledger of a lost bookie, so only one example is logged in this time."""


class Repair:
    """Finds and re-replicates the under-replicated fragments of ledgers."""

    def __init__(
        self,
        driver: MetadataDriver,
        client: BookKeeper,
        checker: LedgerChecker,
        *,
        pace: Pace,
        first_batch: int,
        flush_seconds: float,
        space: Space,
    ) -> None:
        self._driver = driver
        self._client = client
        self._context = client.context
        self._flush_seconds = flush_seconds
        self._checker = checker
        self._space = space
        self._pace = pace
        self._first_batch = first_batch
        self.bookie_cache = BookieCache(driver, client.context)
        self.yielding = Yielding(client.context.runtime, driver, self.bookie_cache)
        self.stats = WorkerStats()
        self._unreadable: OrderedDict[tuple[int, int], int] = OrderedDict()  # (ledger, fragment) -> entry
        self._no_target_logged_at = float("-inf")

    async def available(self) -> frozenset[BookieId]:
        """Read the currently registered bookies, writable or read-only, from the store. Raises `MetadataError`."""
        writable = await self._driver.discovery.list(Mode.WRITABLE)
        read_only = await self._driver.discovery.list(Mode.READ_ONLY)
        return writable.value | read_only.value

    async def announce_leaving(self, bookies: Collection[BookieId]) -> None:
        """Let the other machines take more copies if those of these stopped bookies leave too few, and the cluster
        allows that. Raises `MetadataError`."""
        if self._context.placement.machines.may_be_shared:
            for bookie in sorted(set(bookies) - await self.available()):
                await BookieRecords(self._driver).announce_leaving(bookie)
            self.bookie_cache.invalidate()

    async def read(self, ledger_id: int) -> tuple[LedgerMetadata, int]:
        """Return a ledger's current metadata and its last add confirmed, without fencing. Raises `BKError`."""
        record = await self._client.get_ledger_metadata(ledger_id, fresh=True)
        if record.closed:
            return record, record.last_entry_id
        async with self._client.open_ledger_as_admin(ledger_id) as reader:
            return await self._client.get_ledger_metadata(ledger_id), reader.last_add_confirmed

    def mover(self, lock: LedgerLock) -> Mover:
        """Create a `Mover` for a locked ledger. The caller must run `fill_gaps` before it clears the ledger's mark."""
        return Mover(self._context, self.bookie_cache, lock, self.copy, self._flush_seconds)

    async def locked(self, ledger_id: int, work: Callable[[Mover], Awaitable[None]]) -> None:
        """Lock a ledger, run `work` with a `Mover`, and verify its moves again.

        The under-replication mark is cleared only if these moves alone set it. Raises `LockHeld`, `LockLostError`, and
        the errors of `Mover.confirm`.
        """

        async def confirmed() -> bool:
            mover = self.mover(lock)
            await work(mover)
            return await mover.confirm()

        lock = await self._driver.underreplication.acquire(ledger_id)
        await use_lock(self._context.runtime, lock, confirmed)

    async def settle(self, ledger_id: int) -> None:
        """Copy an under-replicated ledger's missing entries in place, and clear its mark if it is then complete. Raises
        `MetadataError`."""

        async def is_complete() -> bool:
            try:
                record, last_confirmed = await self.read(ledger_id)
            except NoSuchLedgerOnMetadataError:
                return True
            if record.state is LedgerState.IN_RECOVERY or await self.fill_gaps(record, last_confirmed, 0):
                return False
            return not await self.may_be_skipping(record)

        marks = self._driver.underreplication
        if await marks.info(ledger_id) is not None:
            try:
                await use_lock(self._context.runtime, await marks.acquire(ledger_id, with_mark=True), is_complete)
            except (ServiceUnavailable, SessionLost):
                raise
            except (LockHeld, LockLostError, BKError):
                pass  # the mark stays for autorecovery

    async def may_be_skipping(self, record: LedgerMetadata) -> bool:
        """Return whether a ledger's writer may still be skipping a failed bookie, because the ledger is not closed and
        its under-replication mark names a bookie of the current ensemble."""
        mark = None if record.closed else await self._driver.underreplication.info(record.ledger_id)
        return mark is not None and any(bookie in mark.replicas for bookie in record.last_ensemble[1])

    async def damages(self, metadata: LedgerMetadata, last_confirmed: int, percentage: int) -> list[Damage]:
        """Return a ledger's under-replicated fragments. Raises `MetadataError`."""
        return await self._checker.check(metadata, last_confirmed, await self.bookie_cache.available(), percentage)

    async def fill_gaps(self, record: LedgerMetadata, last_confirmed: int, percentage: int) -> list[Damage]:
        """Copy to each running bookie of a ledger's ensembles the entries that it should have but lacks.

        Returns the damage that remains; the mark may be removed only if there is none. Raises `MetadataError`.
        """
        found = await self.damages(record, last_confirmed, percentage)
        if is_tiered(record):
            return found
        left = await self._fill_all(record, last_confirmed, percentage, found)
        if _doubtful(left) - _doubtful(found):  # a check ends at a gap, which may have hidden a damaged copy
            left = await self._fill_all(record, last_confirmed, percentage, left)
        return left

    async def _fill_all(
        self, record: LedgerMetadata, last_confirmed: int, percentage: int, damages: list[Damage]
    ) -> list[Damage]:
        silent = {bookie for damage in damages for bookie in damage.silent}
        mark = await self._driver.underreplication.info(record.ledger_id)
        suspects = {bookie for damage in damages for bookie in damage.bookies}.union(mark.replicas if mark else ())
        failed_reads = sorted(_doubtful(damages))
        finder = GapFinder(Replicas(self._context, record, digest_of(record)))
        unfilled: dict[Fragment, set[int]] = {}
        copied = 0
        for fragment in fragments_of(record, last_confirmed):
            for index, bookie in enumerate(fragment.ensemble):
                if silent and bookie not in suspects and await self.bookie_cache.is_java(bookie):
                    continue  # its entries must all be read, which can wait while the mark stays anyway
                if bookie not in silent:
                    doubtful = [entry_id for holder, entry_id in failed_reads if holder == bookie]
                    try:
                        copied += await self._fill(record, fragment, index, finder, silent, doubtful)
                        continue
                    except BookKeeperError as error:
                        self._failed(fragment, error)
                unfilled.setdefault(fragment, set()).add(index)
        if copied:
            log.info("ledger %d: copied %d missing entries in place", record.ledger_id, copied)
            self.stats.NUM_FULL_OR_PARTIAL_LEDGERS_REPLICATED += 1
            damages = await self.damages(record, last_confirmed, percentage)
        for damage in damages:
            unfilled.setdefault(damage.fragment, set()).update(damage.bad)
        reads = {damage.fragment: damage.failed_reads for damage in damages}
        return [
            Damage(fragment, frozenset(bad), frozenset(silent.intersection(fragment.ensemble)), reads.get(fragment, ()))
            for fragment, bad in sorted(unfilled.items(), key=lambda item: item[0].first)
        ]

    async def _fill(
        self,
        record: LedgerMetadata,
        fragment: Fragment,
        index: int,
        finder: GapFinder,
        silent: Collection[BookieId],
        doubtful: Sequence[int],
    ) -> int:
        """Copy the entries of a fragment that one bookie lacks to it, and return how many there were.

        If its copy of a `doubtful` entry is damaged, all its copies are read. That entry may also be merely missing,
        as the latest one is on every attempt while a writer skips the bookie.
        """
        bookie, copied = fragment.ensemble[index], 0
        is_java = await self.bookie_cache.is_java(bookie)
        verify = is_java or await finder.any_damaged(bookie, doubtful)
        avoided = [bookie, *silent]
        is_growing = not record.closed and fragment.first == record.last_ensemble[0]
        if is_growing and (await self.yielding.spared(record)).isdisjoint(fragment.ensemble):  # else they are queued
            others = [each for each in await self._holders(record) if each not in (*fragment.ensemble, *silent)]
            peers = [each for each in fragment.ensemble if each not in avoided]
            fragment = await finder.with_tail(fragment, await self._listable(peers), await self._listable(others))
        async for missing in finder.missing(fragment, index, verify=verify):
            if bookie not in await self.bookie_cache.writable():
                raise BookKeeperError(f"{bookie} lacks entry {missing[0]} and is not writable")
            await self.copy(record, fragment.part(missing[0], missing[-1]), {index: bookie}, avoided, set(missing))
            copied += len(missing)
        return copied

    async def _listable(self, bookies: Sequence[BookieId]) -> list[BookieId]:
        """Filter out Java bookies, whose default engine never responds to a request for a list of entries."""
        return [each for each in bookies if not await self.bookie_cache.is_java(each)]

    async def repair(self, mover: Mover, record: LedgerMetadata, damages: Sequence[Damage]) -> int:
        """Re-replicate those damaged fragments that can no longer grow, and return how many succeeded. Logs
        failures."""
        repaired = 0
        before = await self.bookie_cache.available()
        for damage in damages:
            if not damage.fragment.settled:
                continue
            if damage.silent & (await self.bookie_cache.available() - before):
                continue  # its bookie returned while earlier fragments were copied, so it needs a new check
            writable = await self.bookie_cache.writable() - damage.silent
            try:
                chosen = await self._possible_targets(record, damage, writable)
                record = await self._move(mover, record, damage, chosen)
                repaired += 1
            except BookKeeperError as error:
                self._failed(damage.fragment, error)
        self.stats.NUM_FULL_OR_PARTIAL_LEDGERS_REPLICATED += bool(repaired)
        return repaired

    async def _move(
        self, mover: Mover, record: LedgerMetadata, damage: Damage, chosen: Mapping[int, BookieId]
    ) -> LedgerMetadata:
        with self._space.reserved(chosen.values(), _replica_size(record, damage.fragment)):
            return await mover.move(record, {damage.fragment: chosen}, damage.bookies)

    def _failed(self, fragment: Fragment, error: BookKeeperError) -> None:
        """Count and log a fragment's failed repair. Re-raises a `MetadataError`."""
        if isinstance(error, MetadataError):
            raise error
        self.stats.fragments_failed += 1
        self.stats.exceptions[type(error).__name__] += 1
        if isinstance(error, NotEnoughBookiesError):
            now = self._context.runtime.now()
            if now < self._no_target_logged_at + NO_TARGET_LOG_SECONDS:
                return
            self._no_target_logged_at = now
        log.warning(
            *("ledger %d: the fragment at entry %d cannot be repaired now: %s", fragment.ledger_id),
            *(fragment.first, error),
        )

    async def adhere(self, mover: Mover, record: LedgerMetadata) -> bool:
        """Move a closed ledger's fragments that violate the placement policy, where suitable bookies exist.

        Returns False if a possible move failed. Raises `MetadataError`.
        """
        placement = self._context.placement
        await self.bookie_cache.writable()
        found = misplaced(record, placement.adherence)
        failed = done = 0
        for fragment in found:
            try:
                ensemble = placement.replace_to_adhere(fragment.quorums, fragment.ensemble, record.custom_metadata)
            except (NotEnoughBookiesError, IncorrectParameterError) as error:
                log.info("ledger %d has no better placement at present: %s", fragment.ledger_id, error)
                continue
            new, size = set(ensemble).difference(fragment.ensemble), _replica_size(record, fragment)
            refilling = await self._refilling(sorted(new))
            if lacking := refilling or await self._space.lacking(sorted(new), size, self._space.limits.repair):
                log.info("ledger %d stays misplaced: %s lacks space", fragment.ledger_id, ", ".join(lacking))
                continue
            try:
                with self._space.reserved(new, size):
                    record = await mover.move(record, {fragment: differences(fragment, ensemble)})
                done += 1
            except BookKeeperError as error:
                self._failed(fragment, error)
                failed += 1
        self.stats.NUM_NOT_ADHERING_PLACEMENT_LEDGERS_REPLICATED += bool(done)
        return not failed

    async def targets(
        self, record: LedgerMetadata, damage: Damage, excluded: Collection[BookieId] = ()
    ) -> dict[int, BookieId]:
        """Choose replacements for a fragment's bad bookies, except `excluded`. Raises `NotEnoughBookiesError`."""
        await self.bookie_cache.writable()  # refreshes the placement policy's bookies and groups
        pick = partial(targets, damage.fragment, damage.bad)
        return await self._with_room(record, damage.fragment, pick, self._space.limits.last_copy, excluded)

    async def _possible_targets(
        self, record: LedgerMetadata, damage: Damage, writable: Collection[BookieId]
    ) -> dict[int, BookieId]:
        fragment, limits = damage.fragment, self._space.limits
        is_last = fragment.fewest_copies(set(fragment.ensemble).difference(damage.bookies)) <= 1
        pick = partial(possible_targets, fragment, damage.bad, writable=writable)
        return await self._with_room(record, fragment, pick, limits.last_copy if is_last else limits.repair)

    async def _with_room(
        self,
        record: LedgerMetadata,
        fragment: Fragment,
        pick: Callable[[Choose], dict[int, BookieId]],
        limit: float,
        excluded: Collection[BookieId] = (),
    ) -> dict[int, BookieId]:
        """Choose target bookies whose disks a fragment's copy does not fill beyond the fraction `limit`.

        Raises `NotEnoughBookiesError` and `MetadataError`.
        """
        await self._context.placement.machines.locate(fragment.ensemble)  # placement knows only those with cookies
        if is_tiered(record):
            return await self._with_tiering(record, pick, excluded)
        crowded: list[BookieId] = []
        refilling: list[BookieId] = []
        while True:
            try:
                chosen = pick(self._choice(record, [*excluded, *crowded, *refilling]))
            except NotEnoughBookiesError as error:
                if refilling:
                    raise NotEnoughBookiesError(f"{', '.join(refilling)} must first refill its own entries") from error
                if not crowded:
                    raise
                raise NotEnoughBookiesError(
                    f"the copy would fill {', '.join(crowded)} beyond {limit:.1%}; free space, or add a bookie"
                ) from error
            new = [bookie for bookie in chosen.values() if bookie not in (*fragment.ensemble, *crowded, *refilling)]
            waiting = [] if limit > self._space.limits.repair else await self._refilling(new)
            # This comes last, so that no other copy plans with the same space before the caller reserves it.
            lacking = await self._space.lacking(new, _replica_size(record, fragment), limit)
            if not lacking and not waiting:
                return chosen
            crowded += lacking
            refilling += waiting

    async def _with_tiering(
        self, record: LedgerMetadata, pick: Callable[[Choose], dict[int, BookieId]], excluded: Collection[BookieId]
    ) -> dict[int, BookieId]:
        """Choose targets that can serve a tiered ledger. Raises `NotEnoughBookiesError` and `MetadataError`."""
        older: list[BookieId] = []
        while True:
            try:
                chosen = pick(self._choice(record, [*excluded, *older]))
            except NotEnoughBookiesError as error:
                if not older:
                    raise
                raise NotEnoughBookiesError(f"{', '.join(older)} cannot read from the bucket; upgrade it") from error
            new = [bookie for bookie in chosen.values() if bookie not in older]
            unable = [bookie for bookie in new if not await self.bookie_cache.supports_tiering(bookie)]
            if not unable:
                return chosen
            older += unable

    async def _refilling(self, bookies: Collection[BookieId]) -> list[BookieId]:
        return [bookie for bookie in bookies if await self.bookie_cache.is_refilling(bookie)]

    async def replaceable(self, record: LedgerMetadata, damage: Damage) -> list[BookieId]:
        """Return a fragment's bad bookies for which a replacement with enough space exists. Raises `MetadataError`."""
        try:
            chosen = await self._possible_targets(record, damage, ())
        except NotEnoughBookiesError:
            return []
        return [damage.fragment.ensemble[index] for index in chosen]

    async def probe(self, record: LedgerMetadata, damage: Damage, entry_ids: Sequence[int]) -> None:
        """Read entries of a damaged fragment. Raises `ReadError` for one that has no readable copy."""
        await self._copier(record).probe(damage.fragment, entry_ids, damage.bookies)

    def _choice(self, record: LedgerMetadata, excluded: Collection[BookieId] = ()) -> Choose:
        """Return a function that chooses a replacement bookie by the placement policy."""

        def choose(ensemble: Sequence[BookieId], index: int, others: Sequence[BookieId]) -> BookieId:
            return self._context.placement.replace(
                record.quorums, record.custom_metadata, ensemble, index, [*others, *excluded]
            )

        return choose

    async def repair_fragment(
        self, mover: Mover, record: LedgerMetadata, damage: Damage, excluded: Sequence[BookieId] = ()
    ) -> LedgerMetadata:
        """Move a complete fragment's bad replicas to other bookies, none of `excluded`, and return the new metadata.

        Raises `NotEnoughBookiesError`, and the errors of `Mover.move`.
        """
        return await self._move(mover, record, damage, await self.targets(record, damage, excluded))

    async def rewrite(self, record: LedgerMetadata, fragment: Fragment, index: int, first: int, last: int) -> None:
        """Copy the confirmed entries `first` to `last` again to the bookie at an ensemble index. Changes no metadata.

        Raises `ReadError` if no other bookie has one of them, and the target's `BKError` if it rejects one.
        """
        bookie = fragment.ensemble[index]
        await self._copier(record).copy(fragment.part(first, last), {index: bookie}, [bookie])

    def _copier(self, record: LedgerMetadata) -> Copier:
        replicas = Replicas(self._context, record, digest_of(record))
        key = master_key(record.password or b"")
        return Copier(
            self._context, replicas, key, self._pace, self._first_batch, self.stats, self._space, self.yielding
        )

    async def copy(
        self,
        record: LedgerMetadata,
        fragment: Fragment,
        chosen: Mapping[int, BookieId],
        avoided: Sequence[BookieId] = (),
        only: Container[int] | None = None,
    ) -> None:
        """Copy a fragment's entries to the bookies chosen for some ensemble indexes. `only` restricts the entries.

        Raises `ReadError` for an entry without a readable copy, and the `BKError` of a target.
        """
        copier, key = self._copier(record), (fragment.ledger_id, fragment.first)
        failed_at = self._unreadable.pop(key, None) if only is None else None
        tried: set[tuple[int, BookieId]] = set()
        while True:
            try:
                if failed_at is not None and any(fragment.needs(index, failed_at) for index in chosen):
                    await copier.probe(fragment, [failed_at], avoided)
                return await copier.copy(fragment, chosen, avoided, only)
            except ReadError as error:
                if (failed_at := error.entry_id) is None:
                    raise
                indexes = [index for index in chosen if fragment.needs(index, failed_at)]
                holder = await self._holder_of(record, failed_at)
                if holder is None or not indexes or (indexes[0], holder) in tried:
                    if only is None:
                        self._unreadable[key] = failed_at
                    if len(self._unreadable) > MAX_UNREADABLE:
                        self._unreadable.popitem(last=False)
                    raise
                tried.add((indexes[0], holder))
                fragment = fragment.with_bookies({indexes[0]: holder})

    async def _holders(self, record: LedgerMetadata) -> list[BookieId]:
        """Return the running bookies in an under-replicated ledger's ensembles or mark, which may hold its entries."""
        mark = await self._driver.underreplication.info(record.ledger_id)
        named = () if mark is None else (*mark.replicas, *bookies_of(record))
        return sorted((await self.bookie_cache.available()).intersection(named))

    async def _holder_of(self, record: LedgerMetadata, entry_id: int) -> BookieId | None:
        """Return a running bookie outside an entry's write set that has the entry, or None."""
        replicas = Replicas(self._context, record, digest_of(record))
        for bookie in await self._holders(record):
            if bookie not in replicas.bookies(entry_id) and (await replicas.one(bookie, entry_id)).ok:
                return bookie
        return None


def _doubtful(damages: Sequence[Damage]) -> set[tuple[BookieId, int]]:
    """Return the bookies and entries of the failed reads in fragments that can still grow.

    A damaged copy is normally moved off its bookie. Under a writer it can only be rewritten.
    """
    growing = (damage for damage in damages if not damage.fragment.settled)
    return {(each.fragment.ensemble[index], entry_id) for each in growing for index, entry_id in each.failed_reads}


def _replica_size(record: LedgerMetadata, fragment: Fragment) -> int:
    """Estimate the bytes of one replica of a fragment. An open ledger's length is unknown, so that is a lower bound."""
    size = dict(zip(record.ensembles, required_sizes(record), strict=True)).get(fragment.first, 0)
    return size if record.closed else max(size, 1)


def repair_with(
    runtime: Runtime,
    config: ServerConfiguration,
    driver: MetadataDriver,
    client: BookKeeper,
    time_share: float = 1.0,
    *,
    pace: Pace | None = None,
) -> Repair:
    """Create the object that re-replicates ledgers. `pace` overrides the configured rate and `time_share`."""
    context = client.context
    return Repair(
        driver,
        client,
        LedgerChecker(runtime, context, in_flight=config.inFlightReadEntryNumInLedgerChecker),
        pace=pace or Pace(runtime, config.replicationRateByBytes, time_share),
        first_batch=config.rereplicationEntryBatchSize,
        flush_seconds=config.flushInterval / 1000,
        space=Space(config, client),
    )
