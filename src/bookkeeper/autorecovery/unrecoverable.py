"""Finds the ledgers that no repair can complete, and accepts their losses (spec autorecovery-admin §7.8).

Recovery cannot find a ledger's end once an ack quorum is absent or has lost data, and repair cannot copy an entry that
has no replica. Accepting the loss closes the ledger at its highest surviving entry, and records the ids below that
which have no copy. Refill and repair then complete it in their usual way.

Nothing is given up that may still exist. Every bookie that the record or the mark names must respond and have all of
its disks, unless the operator declares it or the disk gone. The survey that decides runs after the fence, reads every
entry, and includes all other running bookies. The record is changed only if it is still the one that was surveyed.

A tiered ledger has no loss, whichever bookies are gone. Of any other upload, the entries that are still intact count.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Collection, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace

from ..bookie.host.health import Health, read_health
from ..bookie.host.substitutes import stored_cookie
from ..client.client import BookKeeper
from ..client.reads.replicas import Replicas
from ..client.wire.results import DATA_UNKNOWN, EXPLICIT_NEGATIVES, OK, READ, result_code
from ..errors import BKError, CorruptMetadata, IllegalOpError, ReadError, from_code
from ..metadata.api import MetadataDriver
from ..metadata.cluster_state.bookie_records import BookieRecords
from ..metadata.cluster_state.lost_entries import lost_entries, with_lost_entries
from ..metadata.cluster_state.restores import BUCKET_REMEDY, RestoreRecords
from ..metadata.cluster_state.tier_record import UploadState, is_tiered, tier_record
from ..metadata.ledger_metadata import LedgerMetadata
from ..metadata.walking import records
from ..protocol.digest import master_key
from ..protocol.messages import Flags, ReadRequest
from ..types import LAST_ADD_CONFIRMED, BookieId, LedgerState
from .checker import digest_of
from .fragments import bookies_of, fragments_of
from .repair import Repair
from .salvage import beyond_recovery
from .survivors import Survivors


@dataclass(frozen=True, slots=True)
class Loss:
    """The entries that an unrecoverable ledger would lose, with the causes."""

    ledger_id: int
    last_entry_id: int = -1
    """The ledger's end, or else its highest surviving entry."""
    end_unknown: bool = False
    """Whether the ledger must be closed at `last_entry_id`, although later entries may have been acknowledged."""
    entries: Sequence[int] = ()
    """The ids up to `last_entry_id` that have no copy."""
    outsiders: Sequence[BookieId] = ()
    """The bookies outside the write sets from which surviving entries must be copied back."""
    causes: tuple[str, ...] = ()
    """What went wrong, such as a bookie that is down."""
    obstacles: tuple[str, ...] = ()
    """The reasons not to accept the loss yet, each with its remedy."""


class Unrecoverable:
    """Finds unrecoverable ledgers and accepts their losses. All calls raise `MetadataError`."""

    def __init__(self, driver: MetadataDriver, client: BookKeeper, repair: Repair, gone: Collection[str] = ()) -> None:
        """Prepare a search. `gone` lists the bookies, and the disks as `BOOKIE:DIRECTORY`, that will never return."""
        self._client = client
        self._driver = driver
        self._repair = repair
        self._gone = {each.rstrip("/") for each in gone}

    async def find(self) -> AsyncGenerator[Loss, None]:
        """Yield the unrecoverable ledgers. Only ledgers whose metadata suggests a loss are surveyed."""
        running = await self._repair.available()
        sound = running.difference(await BookieRecords(self._driver).refilling())
        stuck = {each for health in (await read_health(self._driver, running)).values() for each in health.unrestored}
        async with aclosing(self._driver.underreplication.list()) as marks:
            marked = {mark.ledger_id async for mark in marks}
        async with aclosing(records(self._driver.ledgers)) as found:
            async for ledger_id, record in found:
                if isinstance(record, CorruptMetadata):
                    yield _unparsable(ledger_id)
                    continue
                if is_tiered(record):
                    continue
                upload = tier_record(record)
                is_damaged = upload is not None and upload.state is UploadState.DAMAGED
                fewest = min(each.fewest_copies(sound) for each in fragments_of(record, -1))
                unexplained = ledger_id in marked and fewest == record.write_quorum
                lacks_quorum = fewest <= record.write_quorum - record.ack_quorum
                if unexplained or is_damaged or ledger_id in stuck or lacks_quorum:
                    loss, _ = await self._survey(record, verify=ledger_id in stuck)
                    if _needs_operator(record, loss):
                        yield loss

    async def examine(self, ledger_id: int) -> Loss | None:
        """Read all of a ledger and return its loss, or None if it needs no operator. Raises `NoSuchLedger`."""
        try:
            record = (await self._driver.ledgers.read(ledger_id, fresh=True)).value
        except CorruptMetadata:
            return _unparsable(ledger_id)
        if is_tiered(record):
            return None
        loss, _ = await self._survey(record, verify=True)
        return loss if _needs_operator(record, loss) else None

    async def accept(self, ledger_id: int, planned: Loss | None = None) -> Loss | None:
        """Examine a ledger again, and accept its loss unless the result has obstacles. May be interrupted and repeated.

        A loss that exceeds `planned` is an obstacle. Raises `BKError` if a bookie fails meanwhile, and
        `VersionConflict` if the ledger changes.
        """
        loss = await self.examine(ledger_id)
        if loss is None or loss.obstacles:
            return loss
        if planned is not None and _exceeds(loss, planned):
            return replace(loss, obstacles=("it would lose more than was planned: check it again",))
        if not loss.end_unknown:
            with suppress(BKError):  # then it is closed below
                async with self._client.open_ledger_as_admin(ledger_id, recover=True):
                    pass
        store = self._driver.ledgers
        current = await store.read(ledger_id, fresh=True)
        if not current.value.closed:
            current = await store.write(ledger_id, current.value.in_recovery(), current.version)
            await self._fence(current.value)
        record = current.value
        if is_tiered(record):  # it was uploaded again meanwhile
            return None
        loss, survivors = await self._survey(record, verify=True, closing=not record.closed)
        if loss.obstacles:
            return loss
        if not record.closed:
            record = record.close(loss.last_entry_id, await _length(survivors, loss))
        record = with_lost_entries(record, loss.entries)
        # Marked first: no repair removes the mark of an incomplete ledger, and it makes outsiders keep their copies.
        await self._driver.underreplication.mark(ledger_id, sorted(bookies_of(record).union(loss.outsiders)))
        await store.write(ledger_id, record, current.version)
        await self._repair.settle(ledger_id)
        return loss

    async def check_gone(self) -> None:
        """Raise `IllegalOpError` if a bookie that was declared gone is registered, or has no such directory."""
        running = await self._repair.available()
        health = await read_health(self._driver, running)
        for bookie in sorted(running):
            if bookie in self._gone:
                raise IllegalOpError(f"{bookie} is running, so it is not gone; name a disk as BOOKIE:DIRECTORY")
            if named := {each for each in self._gone if each.startswith(f"{bookie}:")}:
                known = await self._disks_in_use(bookie) | _disks(bookie, health.get(bookie, Health()).unread)
                if named - known:
                    raise IllegalOpError(f"there is no disk {min(named - known)}, only {', '.join(sorted(known))}")

    async def _disks_in_use(self, bookie: BookieId) -> set[str]:
        cookie = await stored_cookie(self._driver, bookie)
        return _disks(bookie, (*cookie.value.ledger_dir_names(), *cookie.value.index_dir_names()) if cookie else ())

    async def _fence(self, record: LedgerMetadata) -> None:
        key = master_key(record.password or b"")
        for bookie in record.last_ensemble[1]:
            request = ReadRequest(record.ledger_id, LAST_ADD_CONFIRMED, int(Flags.DO_FENCING), key)
            try:
                code = result_code((await self._client.context.bookies.request(bookie, request)).status, READ)
            except BKError as error:
                if bookie in self._gone:
                    continue
                code = error.code
            if code not in (OK, DATA_UNKNOWN, *EXPLICIT_NEGATIVES):
                raise from_code(code, f"cannot fence {bookie}", ledger_id=record.ledger_id)

    async def _survey(self, record: LedgerMetadata, *, verify: bool, closing: bool = False) -> tuple[Loss, Survivors]:
        mark = await self._driver.underreplication.info(record.ledger_id)
        named = bookies_of(record).union(map(BookieId, mark.replicas if mark else ()))
        running = await self._repair.available()
        survivors = Survivors(Replicas(self._client.context, record, digest_of(record)))
        await survivors.ask(running | named if verify else running)  # an unregistered bookie may still serve
        absent = named & survivors.silent if verify else named - (running - survivors.silent)
        last, end_unknown = record.last_entry_id, False
        if not record.closed:
            end_unknown = closing or beyond_recovery(record, absent | survivors.unsure)
            ended = end_unknown or record.state is LedgerState.IN_RECOVERY
            last = max(record.last_ensemble[0] - 1, survivors.last_entry_id if ended else -1)
        entries = await survivors.lost(last, verify=verify)
        causes = [f"{bookie} is down" for bookie in sorted(absent)]
        causes += [f"{bookie} may have lost data" for bookie in sorted(named & survivors.unsure)]
        if entries and tier_record(record) is not None and not survivors.is_upload_unknown:
            causes.append("its upload is damaged")
        loss = Loss(record.ledger_id, last, end_unknown, entries, sorted(survivors.outsiders), tuple(causes))
        if end_unknown or _gives_up_more(record, loss):
            loss = replace(loss, obstacles=tuple(await self._obstacles(named, absent | survivors.silent, survivors)))
        return loss, survivors

    async def _obstacles(
        self, named: Collection[BookieId], absent: Collection[BookieId], survivors: Survivors
    ) -> list[str]:
        """Return the reasons why the loss cannot be accepted yet.

        Call this after the survey, so that it sees a disk that was taken out of use meanwhile.
        """
        found: list[str] = []
        status = await RestoreRecords(self._driver, await self._driver.admin.instance_id()).status()
        if survivors.is_upload_unknown:
            found.append("the bucket may hold entries, but no bookie can read it: see `bookkeeper tier status`")
        if status is not None and status.awaits_bucket:
            found.append(f"the bucket may hold uploads that the restored metadata lacks: {BUCKET_REMEDY}")
        if status is not None and not status.suspected:
            named = {*named, *status.unreported, *status.reports}  # the record may be outdated
            absent = {*absent, *named - await self._repair.available()}
        health = await read_health(self._driver, named)
        for bookie in sorted(named):
            if bookie not in absent:
                found += [each async for each in self._doubts(bookie, health.get(bookie), survivors)]
            elif bookie not in self._gone:
                found.append(f"{bookie} may hold entries: start it, or pass --gone {bookie}")
        return found

    async def _doubts(self, bookie: BookieId, health: Health | None, survivors: Survivors) -> AsyncGenerator[str, None]:
        for root in health.unread if health else ():
            if f"{bookie}:{root}".rstrip("/") not in self._gone:
                yield (
                    f"the disk {root} of {bookie} may hold entries: run `bookkeeper disks restore {root}` there, "
                    f"or pass --gone {bookie}:{root}"
                )
        if bookie in survivors.unlisted or (bookie in survivors.unsure and health is None):
            yield f"{bookie} does not report what it still has: wait until it has started, or upgrade it"
        elif health is not None and health.stalled:
            yield f"{', '.join(health.stalled)} of {bookie} hangs: wait until it responds, or restart the bookie"
        elif bookie in survivors.failing:
            disks = await self._disks_in_use(bookie)  # an error does not say which of them has failed
            if not disks or disks - self._gone:
                waiver = f", or give those up with --gone {','.join(sorted(disks))}" if disks else ""
                yield f"{bookie} fails to read entries: check its disks{waiver}"


def _disks(bookie: BookieId, roots: Collection[str]) -> set[str]:
    return {f"{bookie}:{root}".rstrip("/") for root in roots}


def _unparsable(ledger_id: int) -> Loss:
    remedy = "restore its metadata or delete it, as `bookkeeper doctor` advises"
    return Loss(ledger_id, causes=("its metadata cannot be parsed",), obstacles=(remedy,))


def _exceeds(loss: Loss, planned: Loss) -> bool:
    """Whether a loss gives up any entry that the plan would have kept."""
    earlier_end = loss.end_unknown and (not planned.end_unknown or loss.last_entry_id < planned.last_entry_id)
    return earlier_end or not set(loss.entries).issubset(planned.entries)


def _gives_up_more(record: LedgerMetadata, loss: Loss) -> bool:
    accepted = lost_entries(record) or ()
    return any(each not in accepted for each in loss.entries)


def _needs_operator(record: LedgerMetadata, loss: Loss) -> bool:
    accepted = lost_entries(record)
    returned = accepted is not None and accepted.count > len(loss.entries)
    return loss.end_unknown or returned or _gives_up_more(record, loss) or (record.closed and bool(loss.outsiders))


async def _length(survivors: Survivors, loss: Loss) -> int:
    """Return the ledger's length up to its last surviving entry."""
    last = loss.last_entry_id
    for lost in reversed(loss.entries):
        last -= lost == last
    if (length := 0 if last < 0 else await survivors.length_at(last)) is None:
        raise ReadError("the last entry has become unreadable; try again", ledger_id=loss.ledger_id, entry_id=last)
    return length
