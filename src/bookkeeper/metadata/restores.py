"""What a cluster records about restores of its metadata store (spec safety MF-9).

Tree records below `<RestoreStore.directory>/<instance id>`, each a JSON object with `"v": 1`:

    hold             exists while garbage collection is suspended: why, and since when
    bookie-<id>      a bookie's witness: a number that only grows, and what the bookie found during the last hold

They are not part of a backup. A hold with `suspect_from` is only a suspicion, and covers only the ledgers that the
bookies report. Release 0.2.0 ignores that field, and so holds everything.
"""

from __future__ import annotations

import json
import logging
from contextlib import suppress
from dataclasses import asdict, dataclass, field, fields, replace
from typing import TypeVar
from urllib.parse import quote

from ..errors import CorruptMetadata, MetadataError, NoSuchBookie, NoSuchRecord, RecordChanged, RecordExists
from ..types import BookieId
from .api import MetadataDriver, Version, Versioned
from .tree import Check, Delete

log = logging.getLogger(__name__)

FORMAT = 1

UNKNOWN = -1
"""The `Witness.sequence` of a record that cannot be parsed."""

SURVEYING = -1
"""The `Witness.hold_ms` of a bookie that has detected a restore, and has not reported yet."""

UNREPORTED_REMEDY = (
    "start those bookies, or run `bookkeeper shell cookie_delete BOOKIE` for one that is gone for good. Java's never "
    "report: save what `bookkeeper doctor` lists, then run `bookkeeper metadata resume-gc --force`, which deletes it"
)


@dataclass(frozen=True, slots=True)
class Hold:
    """Suspends garbage collection on the bookies until nothing is at risk, or the operator removes this record."""

    reason: str
    time_ms: int
    suspect_from: list[int] = field(default_factory=list)
    """If a restore is only suspected: the values of the id counter above which ledgers without metadata were found."""


@dataclass(frozen=True, slots=True)
class Witness:
    """A bookie's record. The bookie keeps `sequence` on disk too, so a smaller one in the store proves a restore."""

    sequence: int = 0
    hold_ms: int | None = None
    """The hold that the other fields were collected for."""
    orphan_count: int = 0
    orphans: list[int] = field(default_factory=list)
    """Local ledgers that have no metadata; the newest ones only."""
    unlisted_count: int = 0
    unlisted: list[int] = field(default_factory=list)
    """Local ledgers whose metadata does not list this bookie; the newest ones only."""
    diverged: list[int] = field(default_factory=list)
    """The unlisted ledgers that are not closed: their ensemble changed after the backup."""


@dataclass(frozen=True, slots=True)
class HoldStatus:
    """A hold, and what the bookies have reported for it."""

    hold: Versioned[Hold]
    reports: dict[BookieId, Witness]
    unreported: list[BookieId]
    id_warning: str | None = None

    @property
    def suspected(self) -> bool:
        return bool(self.hold.value.suspect_from)

    def risks(self) -> list[str]:
        """What garbage collection could destroy if it were resumed now."""
        found = [f"{bookie} has not reported (it is down, or runs another version)" for bookie in self.unreported]
        for bookie, report in self.reports.items():
            for count, ids, what in (
                (report.orphan_count, report.orphans, "without metadata"),
                (report.unlisted_count, report.unlisted, "whose metadata does not list it"),
            ):
                if count:
                    more = f" and {count - len(ids):,} more (see its log)" if count > len(ids) else ""
                    found.append(f"{bookie} holds ledgers {what}: ids {', '.join(map(str, ids))}{more}")
        return found


R = TypeVar("R", Hold, Witness)


async def cluster_directory(driver: MetadataDriver) -> str:
    """The tree path of this cluster's records that describe its bookies, and are not part of a backup."""
    return f"{driver.restores.directory}/{quote(await driver.admin.instance_id() or 'none', safe='')}"


class RestoreRecords:
    """The records of one cluster. All calls raise `MetadataError`."""

    def __init__(self, driver: MetadataDriver, instance_id: str | None) -> None:
        self._driver = driver
        self._tree = driver.tree
        self._directory = f"{driver.restores.directory}/{quote(instance_id or 'none', safe='')}"

    async def hold(self) -> Versioned[Hold] | None:
        """Return the hold if it covers the whole cluster."""
        found = await self.hold_or_suspicion()
        return None if found is None or found.value.suspect_from else found

    async def hold_or_suspicion(self) -> Versioned[Hold] | None:
        return await self._read("hold", Hold("its record cannot be parsed", 0))

    async def suspend_gc(self, hold: Hold) -> None:
        """Create the hold, or widen an existing suspicion to cover it."""
        while True:
            with suppress(RecordExists, RecordChanged, NoSuchRecord):  # another process made progress
                if (found := await self.hold_or_suspicion()) is None:
                    await self._write("hold", hold, None)
                    return
                old = found.value
                wider = sorted({*old.suspect_from, *hold.suspect_from}) if hold.suspect_from else []
                if old.suspect_from and wider != old.suspect_from:
                    later = max(hold.time_ms, old.time_ms + 1)  # so that every bookie reports again
                    await self._write("hold", Hold(hold.reason, later, wider), found.version)
                return

    async def announce_survey(self, bookie: BookieId, stored: Versioned[Witness] | None) -> Versioned[Witness]:
        """Keep `end_if_safe` from ending a hold before this bookie has reported, even if it has no cookie."""
        witness = Witness(stored.value.sequence if stored else 0, SURVEYING)
        version = await self._write(f"bookie-{bookie}", witness, stored.version if stored else None)
        await self._tree.write(self._directory, b"")
        return Versioned(witness, version)

    async def end_if_safe(self, hold: Hold) -> bool:
        """End this hold if every bookie has reported that nothing is at risk. Returns whether this call did."""
        directory = await self._tree.get(self._directory, fresh=True)
        if directory is None or (status := await self.status()) is None or status.hold.value != hold or status.risks():
            return False
        with suppress(RecordChanged, NoSuchRecord):
            no_new_survey = Check(self._directory, directory.version)
            await self._tree.commit([no_new_survey, Delete(f"{self._directory}/hold", status.hold.version)])
            return True
        return False

    async def resume_gc(self, expected: Version) -> None:
        await self._tree.delete(f"{self._directory}/hold", expected)

    async def witness(self, bookie: BookieId) -> Versioned[Witness] | None:
        return await self._read(f"bookie-{bookie}", Witness(UNKNOWN))

    async def write_witness(self, bookie: BookieId, witness: Witness, expected: Version | None) -> None:
        """Write a bookie's record by compare-and-set, so that a restore since the read is still detected."""
        await self._write(f"bookie-{bookie}", witness, expected)

    async def status(self) -> HoldStatus | None:
        """Return the garbage collection hold and the bookies' reports, or None without a hold or a suspicion."""
        hold = await self.hold_or_suspicion()
        if hold is None:
            return None
        status = HoldStatus(hold, {}, [], self._driver.restores.id_warning)
        listing = await self._tree.children(self._directory)
        names = listing.names if listing else ()
        members = (await self._driver.discovery.list_all()).value
        reporting = {BookieId(name.removeprefix("bookie-")) for name in names if name.startswith("bookie-")}
        for bookie in sorted(members | reporting):  # a bookie that joined after the backup has no cookie
            witness = await self.witness(bookie)
            if witness is not None and witness.value.hold_ms == hold.value.time_ms:
                status.reports[bookie] = witness.value
            elif bookie in members or (witness is not None and witness.value.hold_ms == SURVEYING):
                status.unreported.append(bookie)
        return status

    async def check_recoverable(self, ledger_id: int) -> None:
        """Refuse to recover a ledger on an outdated ensemble, which could close it before acknowledged entries.

        Any bookie that has not reported may hold such entries. A suspicion waits only for those that are about to."""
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

    async def _will_report(self, bookie: BookieId) -> bool:
        """Whether the bookie is running, and is not Java's."""
        try:
            info = await self._driver.discovery.info(bookie)
        except (NoSuchBookie, CorruptMetadata):
            return False
        return "ledgerStorage" in info.properties and await self.witness(bookie) is not None

    async def _read(self, name: str, unreadable: R) -> Versioned[R] | None:
        """Read a record. One that cannot be parsed counts as `unreadable`, so that it can be replaced."""
        path = f"{self._directory}/{name}"
        node = await self._tree.get(path, fresh=True)
        if node is None:
            return None
        try:
            values = json.loads(node.data)
            if values["v"] != FORMAT:
                raise ValueError(f"unsupported format version {values['v']}")
            values.setdefault("suspect_from", [])
            found = replace(unreadable, **{each.name: values[each.name] for each in fields(unreadable)})
        except (ValueError, KeyError, TypeError) as error:
            log.warning("cannot parse %s: %r", path, error)
            found = unreadable
        return Versioned(found, node.version)

    async def _write(self, name: str, record: Hold | Witness, expected: Version | None) -> Version:
        path, data = f"{self._directory}/{name}", json.dumps({"v": FORMAT, **asdict(record)}).encode()
        if expected is not None:
            return await self._tree.write(path, data, expected)
        await self._tree.make(self._directory)
        return await self._tree.create(path, data)
