"""Finds the topics, streams and subscribers that hold the most space on filling disks. Reads only."""

from __future__ import annotations

from contextlib import suppress

from ... import open_namespace
from ...bookie.host.disk_report import ENTRY_LOGS
from ...client.client import BookKeeper
from ...errors import BookKeeperError, ConfigurationError
from ...streams.namespaces.discovery import find_namespaces
from ...topics.usage import Usage, namespace_usage
from ...units import human_bytes
from ..findings import Finding, Severity
from ..snapshot import Snapshot
from ..thresholds import EXAMPLES
from ..wording import examples
from .attempts import unchecked
from .holders import holders

NAMESPACE_SECONDS = 60.0

LEAST_SHARE = 0.001
"""If all streams together have less than this share of a disk, deleting records would not help."""

LEAST_GARBAGE = 0.2
"""Deleted data is reported from this part of a bookie's entry logs on."""

LEAST_PART = 0.01
"""A holder is named only if it has this part of the largest one's size."""


async def cluster_usage(client: BookKeeper, seconds: float | None = None) -> list[Usage]:
    """Measure the topics and streams of all namespaces, each for at most `seconds`. Return the largest first."""
    found: list[Usage] = []
    for path in await find_namespaces(client.context.driver.tree):
        with suppress(ConfigurationError):  # it belongs to another cluster
            async with open_namespace(path, client=client) as namespace:
                found += await namespace_usage(namespace, seconds)
    return sorted(found, key=lambda each: -each.total)


async def space_findings(client: BookKeeper, snapshot: Snapshot) -> list[Finding]:
    """List the largest holders if a ledger disk is above the warning threshold of `doctor` or of its bookie."""
    reported = [disk for disks in snapshot.disks.values() for disk in disks if "ledger" in disk.kinds]
    urgent = [probe.total for probe in snapshot.bookies.values() if probe.used >= snapshot.thresholds.disk_full]
    urgent += [disk.total for disk in reported if disk.full]
    if not (disks := [*urgent, *(disk.total for disk in reported)]):
        return []
    try:
        usages = await cluster_usage(client, NAMESPACE_SECONDS)
    except BookKeeperError as error:
        return [unchecked("the sizes of the streams", error)]
    severity = Severity.WARNING if urgent else Severity.NOTE
    found = _unreclaimed(snapshot, usages, severity) if usages else []
    if sum(each.total for each in usages) >= LEAST_SHARE * min(disks):
        largest = sorted((holder for each in usages for holder in holders(each)), reverse=True)[:EXAMPLES]
        found += [
            Finding("space-held", severity, each.what, each.advice)
            for each in largest
            if each.size >= LEAST_PART * largest[0].size
        ]
    if inexact := [each.name for each in usages if not each.exact]:
        found.append(Finding("streams-unchecked", Severity.NOTE, f"the sizes of {examples(inexact)} are incomplete"))
    return found


def _unreclaimed(snapshot: Snapshot, usages: list[Usage], severity: Severity) -> list[Finding]:
    """Report entry logs that far exceed their ledgers, so that nobody deletes more records than necessary."""
    found, is_open = [], sum(each.open for usage in usages for each in usage.streams)
    for bookie, disks in sorted(snapshot.disks.items()):
        logs = sum(disk.contents.get(ENTRY_LOGS, 0) for disk in disks)
        if (
            snapshot.ledgers.count
            and (garbage := logs - snapshot.ledgers.stored[bookie] - is_open) > LEAST_GARBAGE * logs
        ):
            found.append(f"{bookie} (up to {human_bytes(garbage)})")
    advice = (
        "wait two minutes before you delete more. If this stays, compaction is off or suspended, or the space belongs "
        "to an application's open ledgers: see docs/recover/full-disks.md"
    )
    what = f"deleted data has yet to be freed on {examples(found)}"
    return [Finding("space-unreclaimed", severity, what, advice)] if found else []
