"""Diagnoses why an entry can or cannot be read, from the responses of its bookies.

It changes nothing, and fences no writer. The verdict is a pure function of the collected findings.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum

from ..client.client import BookKeeper
from ..client.reads.replicas import Copy, CopyStatus, Replicas
from ..errors import BKError, DataUnknownError
from ..metadata.api import MetadataDriver
from ..metadata.cluster_state.bookie_records import BookieRecords
from ..metadata.cluster_state.lost_entries import lost_entries
from ..metadata.cluster_state.tier_record import tier_record
from ..metadata.ledger_metadata import LedgerMetadata
from ..types import BookieId
from .checker import digest_of

LOST = "has lost data, and has not got this entry back"


class Registration(StrEnum):
    """A bookie's current registration state in the metadata store."""

    WRITABLE = "writable"
    READ_ONLY = "read-only"
    GONE = "not registered"


@dataclass(frozen=True, slots=True)
class Witness:
    """One bookie of an entry's write set, and its response to the read."""

    bookie: BookieId
    registration: Registration
    status: CopyStatus | None
    """The defect of its copy, or None if the copy is good."""
    detail: str = ""

    @property
    def text(self) -> str:
        return "has a good copy" if self.status is None else self.detail


@dataclass(frozen=True, slots=True)
class Verdict:
    """The conclusion about whether and why an entry is unreadable."""

    readable: bool
    summary: str
    advice: str = ""
    """The remedy, or empty if none is needed."""


@dataclass(frozen=True, slots=True)
class Findings:
    """A ledger's metadata, and its bookies' responses to a read of one entry."""

    metadata: LedgerMetadata
    last_confirmed: int | None
    """The last add confirmed of an open ledger. None if it is closed, or too few bookies responded."""
    marked: Sequence[str]
    """Bookies whose copies are marked for repair."""
    entry_id: int | None
    """The entry that was checked, or None if the ledger has no confirmed entry."""
    witnesses: Sequence[Witness] = ()


async def collect_findings(
    driver: MetadataDriver, client: BookKeeper, ledger_id: int, entry_id: int | None = None
) -> Findings:
    """Read an entry, by default the last one, from every bookie of its write set.

    Raises `NoSuchLedgerOnMetadataError`, `MetadataError`.
    """
    metadata = await client.get_ledger_metadata(ledger_id)
    confirmed = None if metadata.closed else await _last_confirmed(client, ledger_id)
    mark = await driver.underreplication.info(ledger_id)
    if entry_id is None:
        last = metadata.last_entry_id if metadata.closed else -1 if confirmed is None else confirmed
        entry_id = last if last >= 0 else None
    witnesses = [] if entry_id is None else await _witnesses(driver, client, metadata, entry_id)
    return Findings(metadata, confirmed, tuple(mark.replicas) if mark else (), entry_id, witnesses)


async def _last_confirmed(client: BookKeeper, ledger_id: int) -> int | None:
    try:
        async with client.open_ledger_as_admin(ledger_id) as reader:
            return await reader.read_last_add_confirmed()
    except BKError:
        return None


async def _witnesses(
    driver: MetadataDriver, client: BookKeeper, metadata: LedgerMetadata, entry_id: int
) -> list[Witness]:
    writable, readonly = await client.writable_bookies(), await client.readonly_bookies()
    replicas = Replicas(client.context, metadata, digest_of(metadata))
    bookies = replicas.bookies(entry_id)
    replies = await asyncio.gather(*(replicas.one(bookie, entry_id) for bookie in bookies))
    refilling = await BookieRecords(driver).refilling()
    found = []
    for bookie, reply in zip(bookies, replies, strict=True):
        copy = replicas.examine(entry_id, reply)
        registration = (
            Registration.WRITABLE
            if bookie in writable
            else Registration.READ_ONLY
            if bookie in readonly
            else Registration.GONE
        )
        if isinstance(copy, Copy):
            found.append(Witness(bookie, registration, None))
        elif reply.unreadable:
            lost = bookie in refilling or reply.code == DataUnknownError.code
            found.append(Witness(bookie, registration, CopyStatus.UNREADABLE, LOST if lost else "fails to read it"))
        else:
            found.append(Witness(bookie, registration, copy.status, copy.detail))
    return found


def judge(findings: Findings) -> Verdict:
    """Decide from the bookies' responses whether an entry is readable, and if not, why. No I/O."""
    metadata, entry_id = findings.metadata, findings.entry_id
    if entry_id is None:
        if metadata.closed:
            return Verdict(False, "the ledger is closed and has no entries")
        if findings.last_confirmed is None:
            return Verdict(
                False, "too few bookies responded with the last add confirmed", "check that its bookies are running"
            )
        return Verdict(False, "no entry of the ledger is confirmed yet")
    if metadata.closed and entry_id > metadata.last_entry_id:
        return Verdict(False, f"the ledger is closed and ends with entry {metadata.last_entry_id}")
    good = [each.bookie for each in findings.witnesses if each.status is None]
    bad = [each for each in findings.witnesses if each.status is not None]
    if good:
        return _readable(findings, entry_id, good, bad)
    return _unreadable(metadata, entry_id, bad)


def _unreadable(metadata: LedgerMetadata, entry_id: int, bad: Sequence[Witness]) -> Verdict:
    search = f"`bookkeeper losses {metadata.ledger_id}` shows whether another disk or bookie may still hold it"
    if entry_id in (lost_entries(metadata) or ()):
        return Verdict(False, f"entry {entry_id} is lost, and an operator has accepted that")
    if any("nettyMaxFrameSizeBytes" in each.detail for each in bad):
        return Verdict(
            False,
            f"entry {entry_id} is larger than this client's frame limit",
            "raise nettyMaxFrameSizeBytes to the writer's value",
        )
    if tier_record(metadata) is not None:
        causes = "; ".join(f"{each.bookie}: {each.detail}" for each in bad)
        return Verdict(
            False,
            f"entry {entry_id} was uploaded, but none of its bookies returns it from the bucket ({causes})",
            f"see `bookkeeper tier status`, and start these bookies; if the upload is damaged, {search}",
        )
    silent = [each.bookie for each in bad if each.status is CopyStatus.UNREACHABLE]
    if silent:
        return Verdict(
            False,
            f"entry {entry_id} cannot be read: no good copy was found, and {', '.join(silent)} did not respond",
            f"bring {' or '.join(silent)} back",
        )
    if failing := [each for each in bad if each.status is CopyStatus.UNREADABLE]:
        causes = "; ".join(f"{each.bookie} {each.detail}" for each in failing)
        advice = "see the logs of these bookies, and check their disks"
        if all(each.detail == LOST for each in failing):
            advice = search
        return Verdict(False, f"no bookie has a good copy of entry {entry_id}: {causes}", advice)
    if any(each.status is CopyStatus.DAMAGED for each in bad):
        return Verdict(False, f"entry {entry_id} is lost: every copy that is left is damaged", search)
    if metadata.closed:
        return Verdict(False, f"entry {entry_id} is lost: none of its bookies has it", search)
    return Verdict(False, f"entry {entry_id} is on none of its bookies: it was not written yet")


def _readable(findings: Findings, entry_id: int, good: Sequence[BookieId], bad: Sequence[Witness]) -> Verdict:
    summary = f"entry {entry_id} can be read from {', '.join(good)}"
    confirmed = findings.last_confirmed
    if not findings.metadata.closed and (confirmed is None or entry_id > confirmed):
        return Verdict(
            False,
            f"entry {entry_id} is on {', '.join(good)}, and is not known to be confirmed",
            "wait for the writer, or fence it and close the ledger with `bookkeeper ledger read --recover`",
        )
    if not bad:
        return Verdict(True, summary)
    fewer = f"{summary}; {len(bad)} of {len(good) + len(bad)} copies are missing"
    marked = [each.bookie for each in bad if each.bookie in findings.marked]
    if marked:
        return Verdict(True, fewer, "it is marked for repair: check that `bookkeeper autorecovery` is running")
    return Verdict(True, fewer, "start autorecovery and run `bookkeeper repair audit`")
