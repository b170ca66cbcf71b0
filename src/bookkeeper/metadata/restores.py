"""What a cluster records about restores of its metadata store (spec safety MF-9).

Tree records below `<RestoreStore.directory>/<instance id>`, each a JSON object with `"v": 1`:

    hold             exists while garbage collection is suspended: why, and since when
    bookie-<id>      a bookie's witness: a number that only grows, and what the bookie found during the last hold

They are not part of a backup.
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import asdict, dataclass, field, fields
from typing import TypeVar
from urllib.parse import quote

from ..errors import CorruptMetadata, MetadataError, RecordExists
from ..types import BookieId
from .api import MetadataDriver, Version, Versioned

FORMAT = 1

UNREPORTED_REMEDY = (
    "start them, or run `bookkeeper shell cookie_delete BOOKIE` for one that is gone for good. Java bookies never "
    "report: save what `bookkeeper doctor` lists, then run `bookkeeper metadata resume-gc --force`, which deletes it"
)


@dataclass(frozen=True, slots=True)
class Hold:
    """Bookies delete no ledger until the operator removes this record."""

    reason: str
    time_ms: int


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
        return await self._read("hold", Hold)

    async def suspend_gc(self, hold: Hold) -> None:
        """An existing hold is kept."""
        with suppress(RecordExists):
            await self._write("hold", hold, None)

    async def resume_gc(self, expected: Version) -> None:
        await self._tree.delete(f"{self._directory}/hold", expected)

    async def witness(self, bookie: BookieId) -> Versioned[Witness] | None:
        return await self._read(f"bookie-{bookie}", Witness)

    async def write_witness(self, bookie: BookieId, witness: Witness, expected: Version | None) -> None:
        """Compare-and-set, so that a restore between the read and this write is not covered up."""
        await self._write(f"bookie-{bookie}", witness, expected)

    async def status(self) -> HoldStatus | None:
        """None if garbage collection is not suspended."""
        hold = await self.hold()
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
            elif bookie in members:
                status.unreported.append(bookie)
        return status

    async def check_recoverable(self, ledger_id: int) -> None:
        """Refuse to recover a ledger on an outdated ensemble, which could close it before acknowledged entries.

        Any bookie that has not reported may hold such entries."""
        status = await self.status()
        if status is None:
            return
        for bookie, report in status.reports.items():
            if ledger_id in report.diverged:
                raise MetadataError(
                    f"cannot recover ledger {ledger_id}: bookie {bookie} holds entries that the restored metadata does "
                    "not list, so recovery could drop acknowledged entries; run `bookkeeper doctor`"
                )
        if status.unreported:
            raise MetadataError(
                f"cannot recover ledger {ledger_id} yet: the metadata store was restored, and bookies that may hold "
                f"newer entries have not reported ({', '.join(status.unreported)}); {UNREPORTED_REMEDY}"
            )

    async def _read(self, name: str, kind: type[R]) -> Versioned[R] | None:
        path = f"{self._directory}/{name}"
        node = await self._tree.get(path, fresh=True)
        if node is None:
            return None
        try:
            values = json.loads(node.data)
            if values["v"] != FORMAT:
                raise ValueError(f"unsupported format version {values['v']}")
            return Versioned(kind(**{each.name: values[each.name] for each in fields(kind)}), node.version)
        except (ValueError, KeyError, TypeError) as error:
            raise CorruptMetadata(f"cannot parse {path}: {error!r}") from None

    async def _write(self, name: str, record: Hold | Witness, expected: Version | None) -> None:
        path, data = f"{self._directory}/{name}", json.dumps({"v": FORMAT, **asdict(record)}).encode()
        if expected is None:
            await self._tree.make(self._directory)
            await self._tree.create(path, data)
        else:
            await self._tree.write(path, data, expected)
