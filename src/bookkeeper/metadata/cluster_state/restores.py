"""Suspends garbage collection and ledger recovery after a restore of the metadata store (spec safety MF-9).

The record `hold` in the cluster directory exists while garbage collection is suspended. Each bookie then reports in its
witness (`bookie_records`) which of its ledgers the restored metadata does not protect.

A hold with `suspect_from` is only a suspicion, and covers only the ledgers that the bookies report. Release 0.2.0
ignores that field, and so holds everything.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field, replace

from ...errors import CorruptMetadata, MetadataError, NoSuchBookie, NoSuchRecord, RecordChanged, RecordExists
from ...record_format import RecordFormat
from ...types import BookieId
from ..api import MetadataDriver, Version, Versioned
from ..tree import Check, Delete
from .bookie_records import BookieRecords, Witness, directory_of
from .roll_forward import RollForwardRecords, RollForwardState
from .tier_config import StoredTierConfig

SURVEYING = -1
"""The `Witness.hold_ms` of a bookie that has detected a restore, and has not reported yet."""

UNREPORTED_REMEDY = (
    "start those bookies, or run `bookkeeper shell cookie_delete BOOKIE` for one that is gone for good. Only if they "
    "are Java bookies, which never report: run `bookkeeper metadata roll-forward --force`, save what "
    "`bookkeeper doctor` lists, then run `bookkeeper metadata resume-gc --force`, which deletes it"
)

BUCKET_REMEDY = (
    "autorecovery imports them by itself, and `bookkeeper tier status` shows what hinders it. Only if the bucket is "
    "gone for good: run `bookkeeper tier disable --abandon`"
)


@dataclass(frozen=True, slots=True)
class Hold:
    """Suspends garbage collection on the bookies until nothing is at risk, or the operator removes this record."""

    reason: str
    time_ms: int
    suspect_from: list[int] = field(default_factory=list)
    """If a restore is only suspected: the values of the id counter above which ledgers without metadata were found."""


@dataclass(frozen=True, slots=True)
class HoldStatus:
    """A suspension of garbage collection, with each bookie's report of the ledgers that are at risk."""

    hold: Versioned[Hold]
    reports: dict[BookieId, Witness]
    unreported: list[BookieId]
    id_warning: str | None = None
    rolling: RollForwardState | None = None
    """None if this restore does not roll forward."""
    awaits_bucket: bool = False
    """Whether the uploads in the cluster's bucket have yet to be imported. It may hold a ledger's only copy."""

    @property
    def suspected(self) -> bool:
        return bool(self.hold.value.suspect_from)

    def risks(self) -> list[str]:
        """Describe the data that garbage collection could destroy if it were resumed now."""
        found = [f"{bookie} has not reported (it is down, or runs another version)" for bookie in self.unreported]
        if self.awaits_bucket:
            found.append("the uploads in the bucket have not been imported")
        for bookie, report in self.reports.items():
            for count, ids, what in (
                (report.orphan_count, report.orphans, "without metadata"),
                (report.unlisted_count, report.unlisted, "whose metadata does not list it"),
            ):
                if count:
                    more = f" and {count - len(ids):,} more (see its log)" if count > len(ids) else ""
                    found.append(f"{bookie} holds ledgers {what}: ids {', '.join(map(str, ids))}{more}")
        return found


_HOLD = RecordFormat(Hold, "garbage collection hold", optional=["suspect_from"])


class RestoreRecords:
    """Suspends and resumes one cluster's garbage collection after a restore. All calls raise `MetadataError`."""

    def __init__(self, driver: MetadataDriver, instance_id: str | None) -> None:
        self._driver = driver
        self._tree = driver.tree
        self._directory = directory_of(driver, instance_id)
        self._path = f"{self._directory}/hold"
        self.bookies = BookieRecords(driver, self._directory)
        self.rolling = RollForwardRecords(driver.tree, self._directory)
        self.tier = StoredTierConfig(driver.tree, self._directory)

    async def hold(self) -> Versioned[Hold] | None:
        """Return the garbage collection hold, or None if there is none or a restore is only suspected."""
        found = await self.hold_or_suspicion()
        return None if found is None or found.value.suspect_from else found

    async def hold_or_suspicion(self) -> Versioned[Hold] | None:
        """Read the garbage collection hold, even if a restore is only suspected. An unreadable one is a full hold."""
        if (node := await self._tree.get(self._path, fresh=True)) is None:
            return None
        hold = _HOLD.decode_or_none(node.data, warn_about=self._path) or Hold("its record cannot be parsed", 0)
        return Versioned(hold, node.version)

    async def roll_forward_state(self) -> Versioned[RollForwardState] | None:
        """Return the progress of rolling forward, or None if the current hold, if any, does not ask for that."""
        if (state := await self.rolling.state()) is None or (hold := await self.hold()) is None:
            return None
        return state if state.value.hold_ms == hold.value.time_ms else None

    async def awaits_roll_forward(self) -> bool:
        """Return whether streams may lack their newest segments, because a restore has yet to roll forward."""
        state = await self.roll_forward_state()
        return state is not None and not state.value.done

    async def suspend_gc(self, hold: Hold) -> None:
        """Suspend garbage collection: create the hold, or widen an existing one that is only a suspicion."""
        while True:
            with suppress(RecordExists, RecordChanged, NoSuchRecord):  # another process made progress
                if (found := await self.hold_or_suspicion()) is None:
                    await self._tree.make(self._directory)
                    await self._tree.create(self._path, _HOLD.encode(hold))
                    return
                old = found.value
                wider = sorted({*old.suspect_from, *hold.suspect_from}) if hold.suspect_from else []
                if old.suspect_from and wider != old.suspect_from:
                    later = max(hold.time_ms, old.time_ms + 1)  # so that every bookie reports again
                    await self._tree.write(self._path, _HOLD.encode(Hold(hold.reason, later, wider)), found.version)
                return

    async def announce_survey(self, bookie: BookieId, stored: Versioned[Witness] | None) -> Versioned[Witness]:
        """Record that a bookie is about to report its ledgers at risk, so that `end_if_safe` waits for it even if it
        has no cookie."""
        witness = Witness(stored.value.sequence if stored else 0, SURVEYING)
        version = await self.bookies.write_witness(bookie, witness, stored.version if stored else None)
        await self._tree.write(self._directory, b"")
        return Versioned(witness, version)

    async def end_if_safe(self, hold: Hold) -> bool:
        """Resume garbage collection if every bookie reports nothing at risk. Returns whether this call ended `hold`."""
        directory = await self._tree.get(self._directory, fresh=True)
        if directory is None or (status := await self.status()) is None or status.hold.value != hold or status.risks():
            return False
        if status.rolling is not None and status.rolling.needs_review:
            return False
        with suppress(RecordChanged, NoSuchRecord):
            no_new_survey = Check(self._directory, directory.version)
            await self._tree.commit([no_new_survey, Delete(self._path, status.hold.version)])
            await self.rolling.clear()
            return True
        return False

    async def resume_gc(self, expected: Version) -> None:
        await self._tree.delete(self._path, expected)
        await self.rolling.clear()

    async def status(self) -> HoldStatus | None:
        """Return the garbage collection hold and the bookies' reports, or None without a hold or a suspicion."""
        hold = await self.hold_or_suspicion()
        if hold is None:
            return None
        rolling = await self.roll_forward_state()
        status = HoldStatus(hold, {}, [], self._driver.restores.id_warning, rolling.value if rolling else None)
        reporting = await self.bookies.with_witness()
        members = (await self._driver.discovery.list_all()).value
        for bookie in sorted(members | reporting):  # a bookie that joined after the backup has no cookie
            witness = await self.bookies.witness(bookie)
            if witness is not None and witness.value.hold_ms == hold.value.time_ms:
                status.reports[bookie] = witness.value
            elif bookie in members or (witness is not None and witness.value.hold_ms == SURVEYING):
                status.unreported.append(bookie)
        if status.suspected:
            return status
        tier = await self.tier.read()  # after the reports, because a bookie restores a missing one before it reports
        return replace(status, awaits_bucket=tier is not None and tier.awaits_import(hold.value.time_ms))

    async def awaits_import(self) -> bool:
        """Return whether a restore may have removed tier records that the bucket has yet to supply."""
        hold = await self.hold()
        tier = await self.tier.read()
        return tier is not None and tier.awaits_import(hold.value.time_ms if hold else None)

    async def check_recoverable(self, ledger_id: int) -> None:
        """Raise `MetadataError` if a restore may have outdated the ledger's ensemble, so that recovery could close it
        before acknowledged entries.

        Any bookie that has not reported may hold such entries. A suspicion waits only for those that are about to.
        """
        status = await self.status()
        if status is None:
            return
        for bookie, report in status.reports.items():
            if ledger_id in report.diverged:
                raise MetadataError(
                    f"cannot recover ledger {ledger_id}: bookie {bookie} holds entries that the restored metadata does "
                    "not list, so recovery could drop acknowledged entries; run `bookkeeper doctor`"
                )
        if status.suspected:
            if awaited := [bookie for bookie in status.unreported if await self._will_report(bookie)]:
                raise MetadataError(
                    f"cannot recover ledger {ledger_id} yet: {', '.join(awaited)} must first check for a restore of "
                    "the metadata store; try again in a few seconds"
                )
        elif status.unreported:
            raise MetadataError(
                f"cannot recover ledger {ledger_id} yet: the metadata store was restored, and bookies that may hold "
                f"newer entries have not reported ({', '.join(status.unreported)}); {UNREPORTED_REMEDY}"
            )
        elif status.awaits_bucket:
            raise MetadataError(
                f"cannot recover ledger {ledger_id} yet: the metadata store was restored, and the bucket may hold "
                f"uploads that it lacks; {BUCKET_REMEDY}"
            )

    async def _will_report(self, bookie: BookieId) -> bool:
        """Return whether the bookie will report its ledgers at risk: it is running, and is not a Java bookie."""
        try:
            info = await self._driver.discovery.info(bookie)
        except (NoSuchBookie, CorruptMetadata):
            return False
        return "ledgerStorage" in info.properties and await self.bookies.witness(bookie) is not None
