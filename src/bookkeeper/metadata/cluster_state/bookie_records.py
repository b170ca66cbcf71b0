"""The records in which bookies publish their state (spec metadata §12.8).

They are children of the cluster directory, and are not part of a backup:

    stopped-<bookie>       the time of a clean stop, so that autorecovery waits for a restart
    machine-<bookie>       its `machineId`, which must be known while it is down
    refill-<bookie>        exists while the bookie copies back lost entries
    disks-<bookie>         its almost full disks, or the failed directories for which its startup waits
    generation-<bookie>    how recent its directories must be, which reveals a rollback of a disk
    bookie-<bookie>        its witness, which reveals a restore of the metadata store

The auditor adds `lost`: the absent bookies that it no longer waits for. Clients add `slow-<bookie>` while a bookie is
too slow for their writers.

A bookie's health report must end with its session, so it is kept by `session_record` instead.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from urllib.parse import quote

from ...errors import NoSuchRecord, RecordExists, RecordRefused
from ...record_format import RecordFormat
from ...types import BookieId
from ..api import MetadataDriver, Version, Versioned

STOPPED, REFILL, DISKS, GENERATION, WITNESS = "stopped-", "refill-", "disks-", "generation-", "bookie-"
MACHINE, LOST, SLOW = "machine-", "lost", "slow-"

SLOW_REPORT_MS = 60_000
"""The age at which a report of a slow bookie is ignored, because its client has ended."""

FIRST_ROUND = b"first-round"
"""The data of a refill record until the bookie has tried each ledger once. It is empty afterwards."""

STALE_MS = 30 * 60_000
"""The age at which a disk report is ignored as a leftover, for example from before a switch to a Java bookie."""

UNKNOWN = -1
"""The `Witness.sequence` of a record that cannot be parsed."""


@dataclass(frozen=True, slots=True)
class _Stop:
    time_ms: int


@dataclass(frozen=True, slots=True)
class MachineRecord:
    """What the cluster remembers of a bookie that is down."""

    machine: str = ""
    """Its `machineId`, or an empty string."""
    leaving: bool | None = None
    """True once an operator has begun to remove it. Its next registration withdraws that."""


@dataclass(frozen=True, slots=True)
class SlowReport:
    """A client's report that a bookie stays far behind its peers."""

    time_ms: int
    host: str
    """The client's host name."""


@dataclass(frozen=True, slots=True)
class _Lost:
    bookies: list[str]


@dataclass(slots=True)
class DiskReport:
    """The space and contents of one of a bookie's file systems. Sizes are in bytes."""

    total: int
    free: int
    full: bool = False
    kinds: list[str] = field(default_factory=list)
    """The kinds of directory on this file system: "ledger", "index" or "journal"."""
    paths: list[str] = field(default_factory=list)
    contents: dict[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class _Disks:
    time_ms: int
    disks: list[DiskReport]
    waiting: dict[str, str] | None = None


@dataclass(frozen=True, slots=True)
class Generation:
    """The generation counter of a bookie's directories, as last published (see `bookie.host.generations`)."""

    generation: int = 0
    """The lowest generation that has all of the bookie's data. A directory below it was rolled back."""
    latest: int | None = None
    """The highest generation that was written. None if release 0.2.0 wrote the record."""
    paths: tuple[str, ...] = ()
    """The directories that have reached this generation."""

    @property
    def highest(self) -> int:
        return self.generation if self.latest is None else self.latest


@dataclass(frozen=True, slots=True)
class Witness:
    """A bookie's sequence number, and its report for the last garbage collection hold.

    The bookie also keeps `sequence` on disk, so a smaller one in the store proves that the store was restored.
    """

    sequence: int = 0
    hold_ms: int | None = None
    """The time of the hold that the other fields were collected for."""
    orphan_count: int = 0
    orphans: list[int] = field(default_factory=list)
    """Local ledgers that have no metadata; the newest ones only."""
    unlisted_count: int = 0
    unlisted: list[int] = field(default_factory=list)
    """Local ledgers whose metadata does not list this bookie; the newest ones only."""
    diverged: list[int] = field(default_factory=list)
    """The unlisted ledgers that are not closed: their ensemble changed after the backup."""
    awaits_roll_forward: bool | None = None
    """True while the report includes ledgers that rolling forward may settle."""


_STOP = RecordFormat(_Stop, "clean stop")
_MACHINE = RecordFormat(MachineRecord, "machine id", optional=["leaving"])
_LOST = RecordFormat(_Lost, "list of lost bookies")
_SLOW = RecordFormat(SlowReport, "report of a slow bookie")
_DISKS = RecordFormat(_Disks, "disk report", optional=["waiting"])
_GENERATION = RecordFormat(Generation, "disk generation", optional=["latest"])
_WITNESS = RecordFormat(Witness, "bookie's sequence number", optional=["awaits_roll_forward"])


def directory_of(driver: MetadataDriver, instance_id: str | None) -> str:
    """Return the path of the cluster directory, which holds a cluster's records that are not backed up."""
    return f"{driver.restores.directory}/{quote(instance_id or 'none', safe='')}"


async def cluster_directory(driver: MetadataDriver) -> str:
    """Read the instance id, and return the path of that cluster's directory. Raises `MetadataError`."""
    return directory_of(driver, await driver.admin.instance_id())


class BookieRecords:
    """Reads and writes the state that one cluster's bookies publish. All calls raise `MetadataError`.

    Unless `directory` gives the cluster directory, the first call looks it up.
    """

    def __init__(self, driver: MetadataDriver, directory: str = "") -> None:
        self._driver = driver
        self._tree = driver.tree
        self._directory = directory

    # --- clean stops (spec autorecovery-admin §3.3) ---

    async def announce_stop(self, bookie: BookieId, time_ms: int) -> None:
        """Record a clean stop. Call this before the bookie unregisters."""
        await self._overwrite(await self._path(STOPPED, bookie), _STOP.encode(_Stop(time_ms)))

    async def withdraw_stop(self, bookie: BookieId) -> None:
        """Remove the record of a clean stop, if there is one."""
        if await self._tree.get(path := await self._path(STOPPED, bookie)) is not None:
            with suppress(NoSuchRecord):
                await self._tree.delete(path)

    async def stop_time(self, bookie: BookieId) -> int | None:
        """Return the time of a bookie's clean stop by its own clock, or None without a readable record."""
        node = await self._tree.get(await self._path(STOPPED, bookie))
        stop = node and _STOP.decode_or_none(node.data)
        return stop.time_ms if stop else None

    async def declare_lost(self, bookies: Collection[BookieId]) -> None:
        """Replace the list of bookies whose `lostBookieRecoveryDelay` is over. Only the auditor calls this."""
        data = _LOST.encode(_Lost(sorted(bookies))) if bookies else None
        await self._replace(f"{await self._find_directory()}/{LOST}", data)

    async def lost(self) -> frozenset[BookieId]:
        """List the bookies that the auditor has declared lost."""
        node = await self._tree.get(f"{await self._find_directory()}/{LOST}")
        record = node and _LOST.decode_or_none(node.data)
        return frozenset(map(BookieId, record.bookies if record else ()))

    # --- machines (spec client §11.11) ---

    async def publish_machine(self, bookie: BookieId, machine: str | None) -> None:
        """Record a bookie's machine id, or that it has none."""
        data = _MACHINE.encode(MachineRecord(machine)) if machine else None
        await self._replace(await self._path(MACHINE, bookie), data)

    async def announce_leaving(self, bookie: BookieId) -> None:
        """Record that a stopped bookie is being removed from the cluster."""
        machine = (await self.machines([bookie])).get(bookie, MachineRecord()).machine
        await self._replace(await self._path(MACHINE, bookie), _MACHINE.encode(MachineRecord(machine, leaving=True)))

    async def machines(self, bookies: Sequence[BookieId]) -> dict[BookieId, MachineRecord]:
        """Read the machine records of those bookies that have a readable one."""
        nodes = await self._tree.get_many([await self._path(MACHINE, bookie) for bookie in bookies])
        records = (_MACHINE.decode_or_none(node.data) if node else None for node in nodes)
        return {bookie: record for bookie, record in zip(bookies, records, strict=True) if record}

    async def all_machines(self) -> dict[BookieId, MachineRecord]:
        """Read every machine record, including those of formatted bookies, which ledgers may still name."""
        return await self.machines(sorted(await self._owners(MACHINE)))

    # --- slow bookies (spec client §6.6) ---

    async def report_slow(self, bookie: BookieId, report: SlowReport | None) -> None:
        """Store or renew the report that a bookie is slow, or with None withdraw it."""
        with suppress(RecordRefused):  # another client has just done so
            await self._replace(await self._path(SLOW, bookie), _SLOW.encode(report) if report else None)

    async def slow(self, bookies: Collection[BookieId], now_ms: int) -> dict[BookieId, SlowReport]:
        """Read the current reports on those of these bookies that a client finds slow."""
        names = sorted(bookies)
        nodes = await self._tree.get_many([await self._path(SLOW, bookie) for bookie in names]) if names else []
        reports = zip(names, (_SLOW.decode_or_none(node.data) if node else None for node in nodes), strict=True)
        return {bookie: each for bookie, each in reports if each and abs(now_ms - each.time_ms) < SLOW_REPORT_MS}

    async def all_slow(self, now_ms: int) -> frozenset[BookieId]:
        """List the bookies that a client finds slow."""
        return frozenset(await self.slow(await self._owners(SLOW), now_ms))

    # --- refills ---

    async def announce_refill(self, bookie: BookieId, *, first_round: bool = False) -> None:
        """Record that a bookie lacks entries, so that operators wait before they replace another disk."""
        path = await self._path(REFILL, bookie)
        await self._tree.make(self._directory)
        await self._overwrite(path, FIRST_ROUND if first_round else b"")

    async def withdraw_refill(self, bookie: BookieId) -> None:
        """Record that a bookie has all of its entries again."""
        await self._replace(await self._path(REFILL, bookie), None)

    async def is_in_first_refill_round(self, bookie: BookieId) -> bool:
        """Return whether the bookie has yet to copy back most of its entries, so that its free space is misleading."""
        node = await self._tree.get(await self._path(REFILL, bookie))
        return node is not None and node.data == FIRST_ROUND

    async def refilling(self) -> list[BookieId]:
        """List the bookies, up or down, that have not yet copied back all lost entries, except decommissioned ones."""
        refilling = await self._owners(REFILL)
        return sorted(refilling & (await self._driver.discovery.list_all()).value)

    # --- disks ---

    async def publish_disks(self, bookie: BookieId, disks: list[DiskReport], now_ms: int) -> None:
        """Publish a bookie's almost full disks, or withdraw its report if there are none."""
        await self._replace(await self._path(DISKS, bookie), _DISKS.encode(_Disks(now_ms, disks)) if disks else None)

    async def publish_waiting(self, bookie: BookieId, reasons: Mapping[str, str], now_ms: int) -> None:
        """Publish why a starting bookie waits for each failed directory. `publish_disks` replaces this."""
        await self._replace(await self._path(DISKS, bookie), _DISKS.encode(_Disks(now_ms, [], dict(reasons))))

    async def disks(self, bookies: Collection[BookieId], now_ms: int) -> dict[BookieId, list[DiskReport]]:
        """Read the almost full disks that these bookies published in the last `STALE_MS`."""
        return {bookie: each.disks for bookie, each in (await self._disks(bookies, now_ms)).items() if each.disks}

    async def waiting(self, bookies: Collection[BookieId], now_ms: int) -> dict[BookieId, dict[str, str]]:
        """Read which of these bookies wait for a failed directory, with the reason for each directory."""
        found = await self._disks(bookies, now_ms)
        return {bookie: each.waiting for bookie, each in found.items() if each.waiting is not None}

    async def _disks(self, bookies: Collection[BookieId], now_ms: int) -> dict[BookieId, _Disks]:
        found = {}
        for bookie in sorted((await self._owners(DISKS)).intersection(bookies)):
            node = await self._tree.get(await self._path(DISKS, bookie))
            if (record := node and _DISKS.decode_or_none(node.data)) and now_ms - record.time_ms < STALE_MS:
                found[bookie] = record
        return found

    # --- generations (spec bookie-server §1.4) ---

    async def generation(self, bookie: BookieId) -> Versioned[Generation] | None:
        """Read a bookie's generation. A damaged record counts as generation 0.

        Raises `CorruptMetadata` for a newer format, because ignoring an intact record could hide a rollback.
        """
        if (node := await self._tree.get(path := await self._path(GENERATION, bookie), fresh=True)) is None:
            return None
        if _GENERATION.is_newer(node.data):
            _GENERATION.decode(node.data, path)
        return Versioned(_GENERATION.decode_or_none(node.data, warn_about=path) or Generation(), node.version)

    async def publish_generation(self, bookie: BookieId, generation: Generation) -> None:
        """Store a generation that has reached all of a bookie's directories."""
        await self._replace(await self._path(GENERATION, bookie), _GENERATION.encode(generation))

    async def free_id(self, bookie: BookieId, *, successor: BookieId | None = None) -> None:
        """Reset a stopped bookie's generation, so that the next owner of its id does not look rolled back.

        The caller must check that no ledger stores entries on the id (spec autorecovery-admin §7.3). `successor` is the
        current id of the bookie that takes over, whose generation then applies. `latest` never decreases, so an old
        snapshot of the former owner's disks is still detected.
        """
        former, new = await self.generation(bookie), None if successor is None else await self.generation(successor)
        if await self._driver.registration.is_registered(bookie) or not (former or new):
            return
        taken = new.value if new else Generation()
        latest = max(former.value.highest if former else 0, taken.highest)
        path, data = (
            await self._path(GENERATION, bookie),
            _GENERATION.encode(Generation(taken.generation, latest, taken.paths)),
        )
        await (self._tree.write(path, data, former.version) if former else self._tree.create(path, data))

    # --- witnesses (spec safety MF-9) ---

    async def witness(self, bookie: BookieId) -> Versioned[Witness] | None:
        """Read a bookie's witness. An unreadable one has the sequence number `UNKNOWN`, and reports for no hold."""
        if (node := await self._tree.get(path := await self._path(WITNESS, bookie), fresh=True)) is None:
            return None
        return Versioned(_WITNESS.decode_or_none(node.data, warn_about=path) or Witness(UNKNOWN), node.version)

    async def write_witness(self, bookie: BookieId, witness: Witness, expected: Version | None) -> Version:
        """Write a bookie's witness by compare-and-set, so that a restore since the read is still detected."""
        return await self._write(await self._path(WITNESS, bookie), _WITNESS.encode(witness), expected)

    async def with_witness(self) -> frozenset[BookieId]:
        """List the bookies that have stored a witness."""
        return await self._owners(WITNESS)

    async def _path(self, prefix: str, bookie: BookieId) -> str:
        return f"{await self._find_directory()}/{prefix}{bookie}"

    async def _find_directory(self) -> str:
        self._directory = self._directory or await cluster_directory(self._driver)
        return self._directory

    async def _owners(self, prefix: str) -> frozenset[BookieId]:
        """List the bookies that have a record with this prefix."""
        listing = await self._tree.children(await self._find_directory())
        names = listing.names if listing else ()
        return frozenset(BookieId(name.removeprefix(prefix)) for name in names if name.startswith(prefix))

    async def _overwrite(self, path: str, data: bytes) -> None:
        try:
            await self._tree.create(path, data)
        except RecordExists:
            await self._tree.write(path, data)

    async def _replace(self, path: str, data: bytes | None) -> None:
        """Write a record at its current version, or delete it if `data` is None."""
        node = await self._tree.get(path, fresh=True)
        if data is not None:
            await self._write(path, data, node.version if node else None)
        elif node is not None:
            await self._tree.delete(path, node.version)

    async def _write(self, path: str, data: bytes, expected: Version | None) -> Version:
        """Write a record by compare-and-set, or create it if `expected` is None."""
        if expected is not None:
            return await self._tree.write(path, data, expected)
        await self._tree.make(self._directory)
        return await self._tree.create(path, data)
