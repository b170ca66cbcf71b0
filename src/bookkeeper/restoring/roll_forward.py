"""Rolls a restored store forward, once all bookies have reported and before any writer starts.

1. **Survey** the ledgers that the store does not account for (`survey`), or places on the wrong bookies.
2. **Decide** which publishes were committed (`sinks`), and which stream each label belongs to (`lineages`).
3. **Remove and rename** the backup's streams that were deleted (`removal`), or have lost or changed their names.
4. **Adopt** each stream's settings, ledgers, segments and truncation (`settings`, `chain`, `adoption`), then topics,
   ACLs, users (`access`), subscribers and the markers of sinks.
5. **Finish**: store the report and the ledgers that need no more protection, and let writers in.

Bookies delete nothing meanwhile, so an attempt that follows an interrupted one decides the same.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace

from ..client.client import BookKeeper
from ..errors import (
    BookKeeperError,
    InvalidStreamNameError,
    MetadataError,
    NamespaceNotBoundError,
    NoSuchLedger,
    StreamConflictError,
    StreamMetadataError,
    StreamNotFoundError,
    StreamStateError,
    Unsupported,
)
from ..metadata.api import MetadataDriver, Versioned
from ..metadata.cluster_state.format_level import LEVEL_WITH_RECEIPTS
from ..metadata.cluster_state.restores import BUCKET_REMEDY, UNREPORTED_REMEDY, RestoreRecords
from ..metadata.cluster_state.roll_forward import ACCESS, BASELINE, FOUND, MOVED, REPORT, SETTLED, RollForwardState
from ..metadata.cluster_state.tier_config import Recovery
from ..metadata.members import HasNodes
from ..metadata.tree import Check
from ..runtime.concurrency import gather_bounded
from ..streams.catalog import receipts
from ..streams.catalog.locks import LogLock
from ..streams.catalog.namespaces import resolve
from ..streams.catalog.restores import request_rebuild_of_transactions, restore_binding
from ..streams.catalog.settings import NamespaceSettings
from ..streams.dlsn import DLSN
from ..streams.errors import SegmentFormatError
from ..streams.formats.binding import Binding, encode_binding
from ..streams.formats.label import Action, Kind, Label
from ..streams.ledgers import MARK, is_marked
from ..streams.operations import Streams
from ..streams.publishing.targets import follow_rename
from ..streams.retention.policies import StreamPolicy
from ..streams.stream import Stream, rename_stream
from ..topics.acls import AclList
from ..topics.credentials import Credentials
from ..topics.quotas import QuotaList
from ..topics.transactions.restoring import complete_notices
from ..types import BookieId
from .access import restore_acls, restore_users, revoke_copied_acls, revoke_copied_users
from .access_copy import ACCESS_COPY_FORMAT, AccessCopy
from .adoption import Adoption
from .baseline import BASELINE_FORMAT, Baseline, SavedStream
from .expiring import find_expiring
from .ledgers import HeldLedgers, UnknownPassword
from .lineages import Lineage, displace_older, find_lineages, was_deleted
from .quotas import restore_quotas
from .removal import LOCK_SECONDS, DeferredLedgers, remove_stream
from .report import REPORT_FORMAT, Notes, RestoredStream, RollForwardReport, SiteReport
from .settings import prepare_stream, restore_defaults
from .sinks import committed_receipts, restore_sinks, stored_markers
from .site import adopt_copied_list, find_ends, note_sinks, retire_producers
from .subscribers import RestoredSubscribers
from .survey import survey
from .topics import RestoredTopics

log = logging.getLogger(__name__)

STREAMS_AT_ONCE = 32

_LASTING = (
    InvalidStreamNameError, SegmentFormatError, StreamConflictError, StreamMetadataError, StreamNotFoundError,
    StreamStateError, Unsupported,
)  # fmt: skip
"""Errors of one stream that another attempt would not overcome. They must not keep the other streams closed."""


async def roll_forward(
    client: BookKeeper, *, passwords: Sequence[bytes] = (), without: Collection[BookieId] | None = None
) -> None:
    """Roll the store forward if that is due, or wait for the client that does.

    Raises `MetadataError` while a bookie has not reported or does not respond. An operator can name bookies to go on
    `without`, which also skips the streams whose password is unknown, and entries that stay unreadable.
    """
    driver, runtime = client.context.driver, client.context.runtime
    records = RestoreRecords(driver.unwrapped, await driver.instance_id())
    if await _bookies(driver.unwrapped, records, without or ()) is None:
        return
    lock = LogLock(driver.tree, runtime, records.rolling.lock_path, runtime.hostname())
    await lock.acquire(None)
    try:
        state, bookies = await records.roll_forward_state(), await _bookies(driver.unwrapped, records, without or ())
        if state is None or bookies is None:
            return
        baseline = BASELINE_FORMAT.decode(await records.rolling.get(BASELINE), BASELINE)
        known = [*passwords, b""]
        for ledger_id in baseline.password_ledgers:
            with suppress(NoSuchLedger):
                known.append((await driver.ledgers.read(ledger_id)).value.password or b"")
        ledgers = HeldLedgers(client, bookies, [*dict.fromkeys(known)], without)
        ledgers.failed.update(without or ())
        gone = set(baseline.bookies).difference(bookies).union(ledgers.failed, await records.bookies.refilling())
        ledgers.may_have_lost_ledgers = len(gone) > 1
        tier = await records.tier.read()
        recovery = tier.recovery if tier else None
        await _Attempt(client, records, state, baseline, ledgers, recovery, forced=without is not None).run()
    finally:
        await lock.release()


async def read_report(records: RestoreRecords) -> RollForwardReport | None:
    """Return the result of rolling forward, which is kept until garbage collection resumes."""
    if (state := await records.roll_forward_state()) is None or not state.value.done:
        return None
    return REPORT_FORMAT.decode(await records.rolling.get(REPORT), REPORT)


async def absent_bookies(driver: MetadataDriver, records: RestoreRecords) -> list[BookieId]:
    """Return the bookies that have not reported, or are down."""
    if (status := await records.status()) is None:
        return []
    return status.unreported + [each for each in status.reports if not await driver.registration.is_registered(each)]


async def _bookies(
    driver: MetadataDriver, records: RestoreRecords, without: Collection[BookieId]
) -> list[BookieId] | None:
    """Return the bookies to ask, or None if there is nothing to do."""
    if (status := await records.status()) is None or status.rolling is None or status.rolling.done:
        return None
    if awaited := [each for each in status.unreported if each not in without]:
        raise MetadataError(
            "the metadata store was restored, and bookies that may hold newer segments have not reported "
            f"({', '.join(awaited)}); {UNREPORTED_REMEDY}"
        )
    if status.awaits_bucket:
        raise MetadataError(
            f"the metadata store was restored, and the bucket may hold uploads that it lacks; {BUCKET_REMEDY}"
        )
    needed, known = (await driver.discovery.list_all()).value.difference(without), [*status.reports, *status.unreported]
    return [each for each in known if each in needed or await driver.registration.is_registered(each)]


class _Attempt:
    """One attempt, by the holder of the lock."""

    def __init__(
        self,
        client: BookKeeper,
        records: RestoreRecords,
        state: Versioned[RollForwardState],
        baseline: Baseline,
        ledgers: HeldLedgers,
        recovery: Recovery | None,
        *,
        forced: bool,
    ) -> None:
        """`recovery` is given if the cluster has started from the bucket."""
        self._recovery = recovery
        self._copy = AccessCopy()
        self._client = client
        self._tree = client.context.driver.tree
        self._records = records.rolling
        self._forced = forced
        self._state = state
        self._baseline = baseline
        self._ledgers = ledgers
        self._namespaces: dict[str, Streams] = {}
        self._unsettled: set[int] = set()
        self._unneeded: set[int] = set()
        self._starts: dict[Lineage, DLSN] = {}
        self._notes = Notes()

    async def run(self) -> None:
        self._state = await self._records.advance(self._state.value, self._state.version)  # stops a former holder
        candidates, baseline = await self._records.ids(FOUND), self._baseline
        if await self._records.has(ACCESS):
            self._copy = ACCESS_COPY_FORMAT.decode(await self._records.get(ACCESS), ACCESS)
        await gather_bounded(self._ledgers.relocate, sorted(await self._records.ids(MOVED)), STREAMS_AT_ONCE)
        found = await survey(self._ledgers, candidates)
        markers = await stored_markers(self._tree, found.labels)
        committed = committed_receipts(found, baseline, markers)
        lineages = find_lineages(baseline, found.labels, {each.ledger_id for each in committed})
        lineages = [each for each in lineages if not (was_deleted(each, baseline) or await self._is_alias(each))]
        displace_older(lineages)
        decisions: dict[str, list[Label]] = defaultdict(list)
        for label in (each for each in found.labels if each.decision):
            decisions[label.namespace].append(label)
        topics = await self._open_namespaces(lineages, decisions)
        await self._rename(lineages, [*topics.values()])
        streams = [*filter(None, await gather_bounded(self._restore_stream, lineages, STREAMS_AT_ONCE))]
        changed = {*decisions, *(each.namespace for each in streams), *(e.namespace for e in lineages if e.sightings)}
        if self._recovery is not None:
            changed |= self._copy.namespaces.intersection(topics)
        names = {
            path: await self._restore_namespace(topics[path], path, lineages, found.labels) for path in sorted(changed)
        }
        await self._revoke_copied(found.labels)
        await restore_sinks(self._tree, self._ledgers, baseline, committed, markers)
        await self._restore_transactions(lineages)
        site = None if self._recovery is None else await self._finish_site(self._recovery, lineages)
        settled = found.drafts | {each.ledger_id for each in found.labels if self._is_decided(each)}
        settled = (settled | self._unneeded) - self._unsettled | found.unneeded
        ledgers = [await self._ledgers.get(each) for each in sorted(candidates)]
        settled |= {each.id for each in ledgers if each.closed and each.id not in self._unsettled}
        report = RollForwardReport(
            tuple(replace(each, topic=names[each.namespace].get(each.name)) for each in streams),
            tuple(each.id for each in ledgers if each.stored is None and each.id not in settled),
            tuple(sorted(found.drafts & settled - {each.id for label in committed for each in label.ledgers})),
            tuple(sorted(self._ledgers.failed)),
            self._may_lack_receipts(),
            tuple(sorted(self._notes.repeated, key=lambda text: (not text.startswith("deleted"), text))),
            tuple(sorted(self._notes.doubts)),
            tuple(sorted(self._notes.uncertain)),
            self._may_lack_decisions(found.labels),
            tuple(sorted(self._namespaces)),
            site,
        )
        aside = any(each.displaced and not each.ends for each in lineages)  # no ACL was written for a side name
        closed = {path: new for path, each in topics.items() if (new := each.new_names())}
        await self._finish(report, settled, closed if report.may_lack_decisions or aside else {})
        for ledger in ledgers:  # only now, because another attempt would have to read them again
            if ledger.id in settled:
                await ledger.delete_if_unclaimed()

    async def _is_alias(self, lineage: Lineage) -> bool:
        """Return whether only old receipts know a stream, and their segments belong to another stream of the backup."""
        if lineage.saved or not all(each.label.decision for each in lineage.sightings):
            return False
        ledgers = [await self._ledgers.get(each.ledger_id) for one in lineage.sightings for each in one.completed()]
        return any(each.stored and each.held for each in ledgers)

    async def _restore_namespace(
        self, topics: RestoredTopics, path: str, lineages: Sequence[Lineage], labels: Sequence[Label]
    ) -> dict[str, str]:
        """Repeat the decisions that concern no single stream. Return each partition's topic."""
        namespace, baseline, notes = self._namespaces[path], self._baseline, self._notes
        own = [each for each in labels if each.namespace == path]
        await gather_bounded(self._keep_receipt, [each for each in own if each.decision], STREAMS_AT_ONCE)
        with notes.unless_damaged(f"the default settings of {path}"):
            await restore_defaults(namespace.context, own, baseline, notes)
        await self._restore_access(namespace, own, grants=await self._may_grant(labels))
        await RestoredSubscribers(namespace.context, lineages, self._starts, baseline).restore(own, notes)
        return await topics.restore(notes)

    async def _restore_access(self, namespace: Streams, labels: Sequence[Label], *, grants: bool) -> None:
        """Repeat the changes of ACLs, users and quotas. A new site takes the bucket's lists instead, if it has them."""
        baseline, notes = self._baseline, self._notes
        copy = self._copy if self._recovery else AccessCopy()
        with notes.unless_damaged(f"the ACLs of {namespace.path}"):  # brokers grant nothing from a damaged list
            if not await adopt_copied_list(AclList(namespace), copy):
                await restore_acls(namespace, labels, baseline, notes, grants=grants)
        with notes.unless_damaged(f"the users of {namespace.path}"):
            if not await adopt_copied_list(Credentials(namespace), copy):
                await restore_users(namespace, labels, baseline, notes)
        with notes.unless_damaged(f"the quotas of {namespace.path}"):
            if not await adopt_copied_list(QuotaList(namespace), copy):
                await restore_quotas(namespace, labels, baseline, notes, trusted=grants)

    async def _finish_site(self, recovery: Recovery, lineages: Sequence[Lineage]) -> SiteReport:
        ends = []
        for path, namespace in sorted(self._namespaces.items()):
            await retire_producers(namespace)
            await note_sinks(namespace, self._notes)
            names = [each.home for each in lineages if each.namespace == path and not each.ends]
            ends += await find_ends(namespace, names)
        return SiteReport(recovery.cut_ms, recovery.is_drill, recovery.incomplete, tuple(ends))

    async def _revoke_copied(self, labels: Sequence[Label]) -> None:
        """Take away the access that a machine's copy of the ACLs and users lacks, whatever became of the receipts."""
        copy = self._copy
        if self._recovery is not None:  # `_restore_access` has adopted the whole copy
            return
        trusted = labels if copy.lists and await self._may_grant(labels) else ()
        for path in sorted(copy.namespaces):
            if path not in self._namespaces and path not in self._baseline.namespaces:
                continue  # it no longer exists, so nobody has access to it
            namespace = self._namespaces.get(path) or self._open_namespace(path)
            own = [each for each in trusted if each.namespace == path]
            with self._notes.unless_damaged(f"the ACLs of {path}"):
                await revoke_copied_acls(namespace, copy, own, self._baseline, self._notes)
            with self._notes.unless_damaged(f"the users of {path}"):
                await revoke_copied_users(namespace, copy, self._baseline, self._notes)

    async def _may_grant(self, labels: Sequence[Label]) -> bool:
        """Return whether no receipt can be missing or forged."""
        return not (self._may_lack_decisions(labels) or await self._may_have_writers())

    async def _keep_receipt(self, label: Label) -> None:
        """Give a receipt its metadata and another day, because the same backup may be restored again."""
        ledger, own = await self._ledgers.get(label.ledger_id), label.ledgers[0]
        kept = self._namespaces[label.namespace].context.receipts(StreamPolicy())
        if not ledger.closed:
            await kept.enlist(ledger.id, own.custom[MARK].encode("latin-1"), expired=False)
            with suppress(UnknownPassword):
                await ledger.adopt(own, await ledger.end())

    def _may_lack_decisions(self, labels: Sequence[Label]) -> bool:
        """Return whether older releases may have been in use, or several bookies are gone or have lost data."""
        baseline, ledgers = self._baseline, self._ledgers
        if self._may_lack_receipts() or baseline.format_level < LEVEL_WITH_RECEIPTS:
            return True
        recent = (each for each in labels if each.ledger_id >= baseline.first_id and not each.decision)
        return any(each.stamp is None for one in recent for each in one.streams) or ledgers.may_have_lost_ledgers

    async def _may_have_writers(self) -> bool:
        """Return whether a profile with the role `write` could have made receipts. The restored store cannot tell
        whether there was one, because both the upgrade and the profile may be newer than the backup."""
        driver = self._client.context.driver.unwrapped
        return isinstance(driver, HasNodes) and await driver.is_run_by_nodes()

    def _may_lack_receipts(self) -> bool:
        end_ms = self._recovery.cut_ms if self._recovery else self._client.context.runtime.wall_ms()
        age_ms = abs(end_ms - self._baseline.time_ms)
        return age_ms > receipts.certain_ms() or self._ledgers.may_miss_ledgers or self._ledgers.gave_up

    async def _restore_transactions(self, lineages: Sequence[Lineage]) -> None:
        """Rebuild the outcomes of Kafka's transactions. Only their readers wait for that, and brokers try again."""
        used = {
            each.namespace for each in lineages for one in each.sightings if any(s.transactional for s in one.segments)
        }
        for path, namespace in self._namespaces.items():
            if path in used or await self._tree.get(namespace.context.notices.root) is not None:
                await request_rebuild_of_transactions(self._tree, path)
                try:
                    await complete_notices(namespace)
                except BookKeeperError as error:
                    log.warning("cannot yet restore the outcomes of the transactions in %s: %s", path, error)

    def _is_decided(self, label: Label) -> bool:
        """A namespace that the backup lacks may live in another store, and use a copy there."""
        return label.kind is not Kind.COPY or label.namespace in self._baseline.namespaces

    async def _finish(self, report: RollForwardReport, settled: set[int], new_topics: dict[str, list[str]]) -> None:
        await self._records.add_ids(SETTLED, settled)
        await self._records.put(REPORT, REPORT_FORMAT.encode(report))
        asked: list[str] = [each for each in self._ledgers.bookies if each not in self._ledgers.failed]
        needs_review = bool(
            report.streams
            or report.site
            or report.repeated
            or report.doubts
            or report.uncertain
            or self._unneeded
            or (report.may_lack_commits and report.unpublished)
            or (report.may_lack_decisions and await self._has_expired_records())
        )
        done = RollForwardState(self._state.value.hold_ms, True, needs_review, [], asked, new_topics)
        await self._records.advance(done, self._state.version)
        log.log(
            logging.WARNING if needs_review else logging.INFO,
            "rolled %d streams of the restored metadata forward; review `bookkeeper metadata roll-forward`",
            len(report.streams),
        )

    async def _has_expired_records(self) -> bool:
        return any([await find_expiring(each, ()) for each in self._namespaces.values()])

    def _open_namespace(self, path: str) -> Streams:
        namespace = Streams(self._client, self._tree, path, None, None, AsyncExitStack())
        namespace.context.decisions.enabled = False
        namespace.context.ledgers = DeferredLedgers(namespace.context, self._unneeded)
        self._namespaces[path] = namespace
        return namespace

    async def _open_namespaces(
        self, lineages: Sequence[Lineage], decisions: dict[str, list[Label]]
    ) -> dict[str, RestoredTopics]:
        grouped, tree = defaultdict(list, {path: list[Lineage]() for path in decisions}), self._tree
        for each in lineages:
            grouped[each.namespace].append(each)
        for path in self._baseline.namespaces if self._recovery else ():
            grouped.setdefault(path, [])
        for path, some in grouped.items():
            context = self._open_namespace(path).context
            if path in self._baseline.namespaces or any(each.saved for each in some):
                continue
            newest = max((each.sightings[-1] for each in some), key=lambda one: one.label.ledger_id, default=None)
            await NamespaceSettings(tree, path).put(
                (newest.stream.defaults if newest else {}) | await context.defaults.own()
            )
            try:
                await resolve(tree, path)
            except NamespaceNotBoundError:
                instance_id = await self._client.context.driver.instance_id()
                await restore_binding(tree, path, encode_binding(Binding.to(self._baseline.uri)), instance_id or "")
        return {
            path: RestoredTopics(self._namespaces[path], some, decisions.get(path, ()), self._baseline)
            for path, some in grouped.items()
        }

    async def _rename(self, lineages: Sequence[Lineage], topics: Sequence[RestoredTopics]) -> None:
        """Remove streams or move them aside, record that, and then move the renamed ones on. Names may be swapped."""
        saved = {each.saved_path: each for each in lineages if each.saved_path is not None}
        if (displaced := self._state.value.displaced) is None:
            for some in topics:
                await some.displace_partitions()
            await gather_bounded(self._remove, [each for each in saved.values() if each.ends], STREAMS_AT_ONCE)
            for path, each in saved.items():
                if (each.displaced or path != each.path) and not each.ends:
                    await self._move(each, path.removeprefix(f"{each.namespace}/"), each.side_name)
            displaced = [path for path, each in saved.items() if each.displaced]
            state = replace(self._state.value, displaced=displaced, needs_review=True)
            self._state = await self._records.advance(state, self._state.version)
        for path in displaced:
            saved[path].displaced = True
        for path, each in saved.items():
            if path != each.path and not (each.displaced or each.ends):
                await self._move(each, each.side_name, each.name)

    @property
    def _guard(self) -> Check:
        return Check(self._records.state_path, self._state.version)

    async def _remove(self, lineage: Lineage) -> None:
        name = (lineage.saved_path or "").removeprefix(f"{lineage.namespace}/")
        try:
            await remove_stream(self._namespaces[lineage.namespace].context, name, self._guard)
        except _LASTING as error:
            self._notes.doubts.add(f"cannot delete stream {name} in {lineage.namespace} again: {error}")

    async def _restore_stream(self, lineage: Lineage) -> RestoredStream | None:
        title, saved = f"stream {lineage.name} in {lineage.namespace}", lineage.saved
        if lineage.ends:
            own = {each.stored_ledger_id for one in lineage.sightings for each in one.segments}
            for ledger_id in sorted(each for each in own if each is not None):  # the backup may have their metadata
                await self._namespaces[lineage.namespace].context.ledgers.delete(ledger_id, is_marked)
            if any(each.label.decision and not each.label.decision.topic for each in lineage.decided(Action.DELETION)):
                self._notes.repeated.add(f"deleted {title}")
            return None
        if lineage.sightings and lineage.sightings[-1] in lineage.decided(Action.DELETION, committed=False):
            self._notes.doubts.add(f"a deletion of {title} was interrupted, so it is kept; delete it if it is unwanted")
        if saved and not (
            lineage.sightings or lineage.displaced or saved.open_ledgers or await self._lacks_start(saved)
        ):
            return None
        return await self._adopt(lineage)

    async def _lacks_start(self, saved: SavedStream) -> bool:
        """Return whether bookies may have deleted the oldest ledger of an idle stream."""
        if saved.oldest is None:
            return self._baseline.stamps is None and saved.completed > 0
        ledger = await self._ledgers.get(saved.oldest[1])
        return ledger.stored is None or len(ledger.held) < ledger.stored.value.write_quorum or not ledger.has_all(0)

    async def _move(self, lineage: Lineage, old: str, new: str) -> None:
        context = self._namespaces[lineage.namespace].context
        if not await context.logs.exists(old):
            return
        with suppress(StreamNotFoundError, StreamMetadataError):  # the latter: this rename was interrupted
            if not (created := await Stream.load(context, new)).records.max_segment.value and new == lineage.name:
                await created.delete(await created.lock(LOCK_SECONDS))  # by a writer that waits for the restore
            else:
                return
        if await context.offloads(old).load():  # such a stream cannot be renamed, so it was deleted
            log.warning("stream %s was deleted after the backup, so it is restored without its offloaded files", old)
            await context.offloads(old).clear()
        try:
            await rename_stream(context, old, new, LOCK_SECONDS, follow_rename)
        except _LASTING as error:  # `Chain` then refuses to mix it with its successor
            log.warning("cannot rename stream %s to %s: %s", old, new, error)

    async def _adopt(self, lineage: Lineage) -> RestoredStream | None:
        """Roll one stream forward. Return None if it is as in the backup."""
        former = (lineage.saved_path or lineage.path).removeprefix(f"{lineage.namespace}/")
        unchanged = RestoredStream(lineage.namespace, lineage.home)
        result = replace(unchanged, new=lineage.saved is None, former_name=None if former == lineage.home else former)
        own = {each.stored_ledger_id or 0 for one in lineage.sightings for each in one.segments}
        try:
            stream = await prepare_stream(
                self._namespaces[lineage.namespace].context, lineage, self._baseline, self._notes
            )
            adoption = Adoption(stream, lineage, self._ledgers, self._guard, self._baseline)
            await adoption.run()
        except _LASTING as error:
            if isinstance(error, UnknownPassword) and not self._forced:
                raise
            self._unsettled |= own
            return replace(result, problem=str(error))
        self._unsettled |= adoption.unsettled
        self._unneeded |= adoption.unneeded
        self._starts[lineage] = adoption.start
        if adoption.was_truncated:
            self._notes.repeated.add(f"truncated stream {lineage.home} in {lineage.namespace} before {adoption.start}")
        if adoption.gaps:  # an unused copy may have some of those records
            copies = [one.label.ledger_id for one in lineage.sightings if one.label.kind is Kind.COPY]
            self._unsettled.update([each for each in copies if not (await self._ledgers.get(each)).closed])
        records = sum(each.stored_records for each in adoption.restored)
        result = replace(result, segments=len(adoption.restored), records=records, gaps=tuple(adoption.gaps))
        return None if result == unchanged else result
