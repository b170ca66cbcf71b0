"""Rolls a restored store forward, once all bookies have reported and before any writer starts.

1. **Survey** the ledgers that the store does not account for (`survey`).
2. **Decide** which publishes were committed (`sinks`), and which stream each label belongs to (`lineages`).
3. **Rename** the backup's streams that have lost or changed their names.
4. **Adopt** each stream's ledgers and segments (`chain`, `adoption`), then topics and the markers of sinks.
5. **Finish**: store the report and the ledgers that need no more protection, and let writers in.

Bookies delete nothing meanwhile, so an attempt that follows an interrupted one decides the same.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace

from ...client.client import BookKeeper
from ...errors import (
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
from ...metadata.api import MetadataDriver, Versioned
from ...metadata.restores import UNREPORTED_REMEDY, RestoreRecords
from ...metadata.roll_forward import BASELINE, FOUND, REPORT, SETTLED, RollForwardState
from ...metadata.tree import Check
from ...metadata.walking import gather_bounded
from ...types import BookieId
from ..errors import SegmentFormatError
from ..formats.binding import Binding, encode_binding
from ..formats.label import Kind, Label
from ..names.lock import LogLock
from ..names.namespaces import CLUSTER, NamespaceSettings, bind, resolve
from ..operations import Streams
from ..segments import receipts
from ..stream import Stream, rename_stream
from ..topics.transactions.restoring import complete_notices
from .adoption import Adoption, prepare_stream
from .baseline import BASELINE_FORMAT, Baseline
from .ledgers import HeldLedgers, UnknownPassword
from .lineages import Lineage, displace_older, find_lineages, was_deleted
from .report import REPORT_FORMAT, RestoredStream, RollForwardReport
from .sinks import committed_receipts, restore_sinks, stored_markers
from .survey import survey
from .topics import RestoredTopics

log = logging.getLogger(__name__)

STREAMS_AT_ONCE = 32
LOCK_SECONDS = 30.0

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
        await _Attempt(client, records, state, baseline, ledgers, without is not None).run()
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
        forced: bool,
    ) -> None:
        self._client = client
        self._tree = client.context.driver.tree
        self._records = records.rolling
        self._forced = forced
        self._state = state
        self._baseline = baseline
        self._ledgers = ledgers
        self._namespaces: dict[str, Streams] = {}
        self._unsettled: set[int] = set()

    async def run(self) -> None:
        self._state = await self._records.advance(self._state.value, self._state.version)  # stops a former holder
        candidates, baseline = await self._records.ids(FOUND), self._baseline
        found = await survey(self._ledgers, candidates)
        markers = await stored_markers(self._tree, found.labels)
        committed = committed_receipts(found, baseline, markers)
        lineages = find_lineages(baseline, found.labels, {each.ledger_id for each in committed})
        lineages = [each for each in lineages if not was_deleted(each, baseline)]
        displace_older(lineages)
        topics = await self._open_namespaces(lineages)
        await self._rename(lineages, [*topics.values()])
        due = [
            each for each in lineages if each.sightings or each.displaced or (each.saved and each.saved.open_ledgers)
        ]
        streams = [each for each in await gather_bounded(self._adopt, due, STREAMS_AT_ONCE) if each is not None]
        names = {path: await topics[path].restore() for path in sorted({each.namespace for each in due})}
        await restore_sinks(self._tree, self._ledgers, baseline, committed, markers)
        await self._restore_transactions(lineages)
        settled = found.drafts | {each.ledger_id for each in found.labels if self._is_decided(each)}
        settled = settled - self._unsettled | found.unneeded
        ledgers = [await self._ledgers.get(each) for each in sorted(candidates)]
        settled |= {each.id for each in ledgers if each.closed and each.id not in self._unsettled}
        report = RollForwardReport(
            tuple(replace(each, topic=names[each.namespace].get(each.name)) for each in streams),
            tuple(each.id for each in ledgers if each.stored is None and each.id not in settled),
            tuple(sorted(found.drafts & settled - {each.id for label in committed for each in label.ledgers})),
            tuple(sorted(self._ledgers.failed)),
            self._may_lack_receipts(),
        )
        await self._finish(report, settled, {path: new for path, each in topics.items() if (new := each.new_names())})

    def _may_lack_receipts(self) -> bool:
        age_ms = abs(self._client.context.runtime.wall_ms() - self._baseline.time_ms)
        return age_ms > receipts.certain_ms() or self._ledgers.may_miss_ledgers or self._ledgers.gave_up

    async def _restore_transactions(self, lineages: Sequence[Lineage]) -> None:
        """Rebuild the outcomes of Kafka's transactions. Only their readers wait for that, and brokers try again."""
        used = {
            each.namespace for each in lineages for one in each.sightings if any(s.transactional for s in one.segments)
        }
        for path, namespace in self._namespaces.items():
            if path in used or await self._tree.get(namespace.context.notices.root) is not None:
                await self._tree.make(namespace.context.notices.root)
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
        needs_review = bool(report.streams or (report.may_lack_commits and report.unpublished))
        done = RollForwardState(self._state.value.hold_ms, True, needs_review, [], asked, new_topics)
        await self._records.advance(done, self._state.version)
        log.log(
            logging.WARNING if needs_review else logging.INFO,
            "rolled %d streams of the restored metadata forward; review `bookkeeper metadata roll-forward`",
            len(report.streams),
        )

    async def _open_namespaces(self, lineages: Sequence[Lineage]) -> dict[str, RestoredTopics]:
        grouped, tree = defaultdict(list), self._tree
        for each in lineages:
            grouped[each.namespace].append(each)
        for path, some in grouped.items():
            self._namespaces[path] = Streams(self._client, tree, path, None, None, AsyncExitStack())
            if path in self._baseline.namespaces or any(each.saved for each in some):
                continue
            newest = max((each.sightings[-1] for each in some), key=lambda one: one.label.ledger_id)
            await NamespaceSettings(tree, path).put(
                newest.stream.defaults | await self._namespaces[path].context.defaults.own()
            )
            try:
                await resolve(tree, path)
            except NamespaceNotBoundError:
                await tree.make(f"{path}/{CLUSTER}")
                await tree.write(f"{path}/{CLUSTER}", (await self._client.context.driver.instance_id() or "").encode())
                await bind(tree, path, encode_binding(Binding.to(self._baseline.uri)))
        return {path: RestoredTopics(self._namespaces[path], some) for path, some in grouped.items()}

    async def _rename(self, lineages: Sequence[Lineage], topics: Sequence[RestoredTopics]) -> None:
        """Move streams to their side names, record that, and then move the renamed ones on. Names may be swapped."""
        saved = {each.saved_path: each for each in lineages if each.saved_path is not None}
        if (displaced := self._state.value.displaced) is None:
            for some in topics:
                await some.displace_partitions()
            for path, each in saved.items():
                if each.displaced or path != each.path:
                    await self._move(each, path.removeprefix(f"{each.namespace}/"), each.side_name)
            displaced = [path for path, each in saved.items() if each.displaced]
            state = replace(self._state.value, displaced=displaced, needs_review=True)
            self._state = await self._records.advance(state, self._state.version)
        for path in displaced:
            saved[path].displaced = True
        for path, each in saved.items():
            if path != each.path and not each.displaced:
                await self._move(each, each.side_name, each.name)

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
            await rename_stream(context, old, new, LOCK_SECONDS)
        except _LASTING as error:  # `Chain` then refuses to mix it with its successor
            log.warning("cannot rename stream %s to %s: %s", old, new, error)

    async def _adopt(self, lineage: Lineage) -> RestoredStream | None:
        """Roll one stream forward. Return None if it is as in the backup."""
        former = (lineage.saved_path or lineage.path).removeprefix(f"{lineage.namespace}/")
        unchanged = RestoredStream(lineage.namespace, lineage.home)
        result = replace(unchanged, new=lineage.saved is None, former_name=None if former == lineage.home else former)
        own = {each.stored_ledger_id or 0 for one in lineage.sightings for each in one.segments}
        try:
            stream = await prepare_stream(self._namespaces[lineage.namespace].context, lineage)
            adoption = Adoption(stream, lineage, self._ledgers, Check(self._records.state_path, self._state.version))
            await adoption.run()
        except _LASTING as error:
            if isinstance(error, UnknownPassword) and not self._forced:
                raise
            self._unsettled |= own
            return replace(result, problem=str(error))
        self._unsettled |= adoption.unsettled
        if adoption.gaps:  # an unused copy may have some of those records
            copies = [one.label.ledger_id for one in lineage.sightings if one.label.kind is Kind.COPY]
            self._unsettled.update([each for each in copies if not (await self._ledgers.get(each)).closed])
        records = sum(each.stored_records for each in adoption.restored)
        result = replace(result, segments=len(adoption.restored), records=records, gaps=tuple(adoption.gaps))
        return None if result == unchanged else result
