"""Wall clocks are recorded for display, and no decision depends on two machines' clocks agreeing."""

from __future__ import annotations

import re

import pytest

from tests.support.references import ROOT

from .scenario import BOOKIES, Scenario, play, power_off

YEAR_MS = 366 * 24 * 3600 * 1000

MACHINES = ("w", "r", *BOOKIES)

READERS = {
    "topics/transactions/admin.py": "a transaction's age for display, while the bookies give no time",
    "broker/apis/transactions.py": "filters a listing by age",
    "broker/partitions/partition.py": "the time of a producer's last use, for display",
    "node/certificates.py": "when to renew its own certificate; TLS needs clocks that agree within a day",
    "node/profiles.py": "a lower bound of the time of a profile or revocation; the recorded ones bound it too",
    "security/access.py": "whether a profile has expired, by the clock that TLS uses for the same",
    "metadata/stores/etcd/connection.py": "explains a failed connection by the expiry of its profile",
    "http_api/metrics/cluster.py": "the ages of the oldest repair mark and the newest backup, for alerts",
    "bookie/host/disk_report.py": "the time of a disk report, for display",
    "bookie/repair/substitution.py": "the age of a running peer's report that it waits; one that waits is not running",
    "streams/space.py": "which bytes count as expired or held, for display",
    "console/cluster.py": "the age of a scan, for display",
    "console/records.py": "turns an age that the user typed into a time",
    "streams/reading/reader.py": "turns an age that the caller gave into a time",
    "topics/consumer.py": "as `streams/reading/reader.py`",
    "topics/group_admin.py": "as `streams/reading/reader.py`",
    "topics/guards.py": "the limits on a record's timestamp, for a warning",
    "spark/writing/admitting.py": "as `topics/guards.py`",
    "bookie/checkpoint.py": "staggers the bookies' checkpoints; with different clocks they may coincide",
    "bookie/checked_ledgers.py": "the age of a check for gaps; a clock that goes back or jumps ahead repeats the check",
    "autorecovery/demotion.py": "compared with a client's report; if clocks differ, its bookie is not probed",
    "autorecovery/copying/yielding.py": "compared with a client's report; if clocks differ, repair does not yield",
    "client/slow_bookies.py": "the time of a report on a slow bookie, for `autorecovery/worker.py` and `doctor`",
    "autorecovery/worker.py": "compared with a client's report; if clocks differ, a slow bookie counts as a failed one",
    "topics/producer.py": "a record's timestamp, as in Kafka's producers",
    "node/moving.py": "orders a machine's addresses; the known ones bound it too",
    "node/etcd/forming.py": "a lower bound of the generation after a recovery; the recorded one bounds it too",
    "console/topic_records.py": "as `console/records.py`",
    "console/census.py": "the time axis of charts",
    "console/meter.py": "the time of a stream's last write, for display",
    "console/monitor.py": "the time axis of charts",
    "http_api/metrics/page.py": "when the process began, for display",
    "autorecovery/auditor.py": "when another auditor checked all ledgers; delays a check by one interval at most",
    "autorecovery/priority.py": "tells one audit's repair order from another's",
    "autorecovery/restarts.py": "compared with a stop or a mark; holds repair for one grace period or delay at most",
    "bookie/shutdown.py": "the time of a clean stop, for `autorecovery/restarts.py`",
    "bookie/journal/journal.py": "the name of a bookie's first journal file; later ones count on",
    "bookie/host/mode.py": "which of its own status files a bookie wrote last",
    "bookie/storage/gc/schedule.py": "when this bookie last compacted, so that a restart keeps the schedule",
    "bookie/storage/gc/policy.py": "when the last compaction of an index was, for display",
    "bookie/storage/gc/collector.py": "when the last compaction was, for display; whether `compactionHours` apply",
    "bookie/server/long_poll.py": "when the LAC advanced, in a response; our client ignores it",
    "autorecovery/rebalancing/rebalancer.py": "the time of a progress report, for display",
    "broker/cluster/producer_ids.py": "a lower bound of producer ids after a restore; a stored counter bounds them too",
    "broker/metrics.py": "when the process began, for display",
    "broker/apis/produce.py": "a record's append time, and the limits on its timestamp, as in Kafka",
    "administration/low_level.py": "when checks of the auditor count as long ago, because an operator says so",
    "client/client.py": "a ledger's time of creation, for display",
    "doctor/inspection.py": "how long a ledger has been open or marked, and the age of a backup, for display",
    "bookie/storage/gc/store_guard.py": "a lower bound of its own sequence number; names a hold",
    "administration/backup/operations.py": "when a backup was taken, for display",
    "administration/backup/keeper.py": "when a backup was taken; delays the first after a start by an interval at most",
    "administration/backup/standby.py": "compared with other machines' reports; a wrong clock adds a backup machine",
    "administration/backup/restore.py": "names a hold; compared for equality only",
    "metadata/stores/records/driver.py": "names a hold",
    "metadata/stores/records/restores.py": "a lower bound of the id block after a restore; known ids bound it too",
    "metadata/stores/zookeeper/driver.py": "the same bound",
    "metadata/stores/etcd/ids.py": "the same bound",
    "metadata/stores/memory.py": "when a record was created, for display",
    "metadata/stores/records/underreplication.py": "when a ledger was marked, for display",
    "metadata/stores/sqlite/driver.py": "handed to the file's module",
    "metadata/stores/sqlite/file.py": "how long notifications are kept, in a file of one machine",
    "metadata/stores/zookeeper/repair/underreplication.py": "when a ledger was marked, for display",
    "streams/stream.py": "when a recovered segment was completed",
    "spark/writing/appending.py": "as `streams/writing/writer.py`",
    "spark/jobs/offloading.py": "how old a segment is; one that is offloaded too early is there twice",
    "client/clocks.py": "compared with the machines' clocks, whose majority decides what has expired",
    "bookie/server/reads.py": "reported to clients as one of several opinions",
    "streams/publishing/publisher.py": "as `streams/writing/writer.py`",
    "streams/publishing/staged.py": "a run's heartbeat, only if its caller passes no cluster clock",
    "streams/reading/history.py": "whether a reader's start time lies in the past",
    "streams/ledgers.py": "handed to `streams/catalog/intents.py`",
    "streams/catalog/receipts.py": "the period of a receipt, within the bounds of the cluster's clock",
    "restoring/adoption.py": "when a restored segment was completed, or an already deleted ledger replaced",
    "streams/change_receipts.py": "when a backup was requested, which only spares a restarted keeper one backup",
    "streams/context.py": "as `streams/change_receipts.py`",
    "doctor/namespaces/archives.py": "which expired segments wait for the offload job, for a warning of `doctor`",
    "restoring/expiring.py": "which records have expired, for the operator's review",
    "restoring/roll_forward.py": "compared with a backup's time; a day's difference makes a restore cautious",
    "streams/catalog/intents.py": "when an intent was stored, for `doctor`",
    "doctor/namespaces/orphans.py": "the age of an intent, for display",
    "doctor/namespaces/topics.py": "compared with the time of a compaction, for a note of `doctor`",
    "administration/tier.py": "how long ledgers have waited for their uploads, for display",
    "autorecovery/tiering/checking.py": "as `administration/tier.py`",
    "autorecovery/tiering/share.py": "since when a ledger has waited for its upload, for display",
    "autorecovery/tiering/upload.py": "the time of an upload, from which bookies count until they evict its ledger",
    "autorecovery/tiering/importing.py": "as `autorecovery/tiering/upload.py`",
    "bookie/tier/rounds.py": "compared with the uploader's clock; a difference only shifts the eviction of a cache",
    "bucket/owner.py": "when `head` was written, for `tier claim`",
    "autorecovery/tiering/switching.py": "compared with the time in `head`, to refuse a claim; the first sweep's time",
    "broker/apis/offsets.py": "which segments are past their local retention, for the earliest local offset",
    "sites/backups.py": "as `administration/backup/operations.py`",
    "sites/holds.py": "the time of a recovery point, for display and its age; the cut does not depend on it",
    "sites/packing.py": "since when a ledger has entries in packs, for `sites/points.py`",
    "sites/points.py": "the age of packed entries; a clock that jumps either way moves them early",
    "sites/takeover.py": "compared with the time in `head`, which lengthens a watch of it; a lower bound of ledger ids",
    "streams/writing/sender.py": "when a segment was completed",
    "streams/writing/writer.py": "when a segment was completed, for display; a default txid, never a lower one",
}
"""The modules that read the wall clock, each with its reason."""


@pytest.mark.parametrize("years", [(-40, 60, 0, 0, 0), (0, 0, -40, 0, 60), (60, -40, 30, -30, 5)], ids=str)
def test_clocks_that_are_decades_apart_change_nothing(years: tuple[int, ...]) -> None:
    """SEC-53: a ledger is written, loses a bookie and its writer, and is recovered."""

    async def scenario(s: Scenario) -> int:
        for name, ahead in zip(MACHINES, years, strict=True):
            s.cluster.machine(name).wall_offset_ms = ahead * YEAR_MS
        writer = await s.create(await s.connect("w"))
        await s.append(writer, 4)
        await power_off(s, "b1")
        await s.append(writer, 4)
        s.cluster.machine("w").kill()
        recoverer = await s.connect("r")
        await s.recover(recoverer, writer.id)
        return (await s.on("r", recoverer.get_ledger_metadata(writer.id))).last_entry_id

    assert play(scenario, bookies=4) == 7


def test_only_these_modules_ask_for_the_time_of_day() -> None:
    """SEC-53. A new entry needs a reason, which must say if it compares the clocks of different machines."""
    package = ROOT / "src" / "bookkeeper"
    found = {
        str(path.relative_to(package))
        for path in package.rglob("*.py")
        if path.relative_to(package).parts[0] not in ("runtime", "simulation")
        and re.search(r"\.wall_ms\b(?!:)", path.read_text())
    }
    assert found - {"bookie/host/status_file.py"} == set(READERS)
