"""The checks of `doctor`, and the inspection that they are based on."""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from typer.testing import CliRunner

from bookkeeper import BookieGroups
from bookkeeper.administration import BookieServiceInfo, TierStatus
from bookkeeper.autorecovery.daemon import connected
from bookkeeper.bookie.host.health import Health
from bookkeeper.bookie.host.identity import registration
from bookkeeper.cli.app import app
from bookkeeper.client.clocks import Offset, Votes
from bookkeeper.config import ServerConfiguration
from bookkeeper.doctor.checks import CHECKS, run_checks
from bookkeeper.doctor.checks.backups import backup_overdue
from bookkeeper.doctor.checks.disks import disk_full
from bookkeeper.doctor.checks.machines import too_few_machines
from bookkeeper.doctor.checks.repair import repair_needs_space
from bookkeeper.doctor.findings import Finding, Severity
from bookkeeper.doctor.inspection import classify, inspect_cluster
from bookkeeper.doctor.replicas import replicas_left
from bookkeeper.doctor.snapshot import LedgerStats, LedgerTally, Probe, Snapshot
from bookkeeper.doctor.thresholds import EXAMPLES, Thresholds
from bookkeeper.errors import CorruptMetadata
from bookkeeper.metadata.api import Versioned
from bookkeeper.metadata.cluster_state.backup_status import BackupStatus, BackupSummary
from bookkeeper.metadata.cluster_state.bookie_records import DiskReport, SlowReport
from bookkeeper.metadata.cluster_state.ca_status import CaStatus
from bookkeeper.metadata.cluster_state.profile_list import Issued, ProfileList
from bookkeeper.metadata.cluster_state.rebalance_status import RebalanceStatus
from bookkeeper.metadata.cluster_state.restores import Hold, HoldStatus
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.metadata.members import Members
from bookkeeper.metadata.space import Space
from bookkeeper.quorum.distribution import Distribution, quorum_coverage
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.types import BookieId, LedgerState
from tests.support.fake_bookie import FakeCluster

A, B, C, D = (BookieId(f"b{n}:3181") for n in range(4))
BOOKIES = (A, B, C, D)
DAY_MS = 24 * 3600 * 1000
BACKUPS = BackupStatus("host", "/backups", 1, 0, 0, 1500, "No space left on device")
SOUND = Snapshot(
    now_ms=100 * DAY_MS,
    writable=frozenset((A, B, C)),
    cookies=frozenset((A, B, C)),
    bookies=dict.fromkeys((A, B, C), Probe(0.001, 100, 60)),
    auditor=A,
    backups=BackupSummary(BACKUPS, 5),
)


def ledger(
    ensembles: dict[int, tuple[BookieId, ...]], write: int, ack: int, last: int | None = None, number: int = 7
) -> LedgerMetadata:
    """A ledger that is closed if it has a last entry."""
    size = len(ensembles[min(ensembles)])
    state = LedgerState.OPEN if last is None else LedgerState.CLOSED
    return LedgerMetadata(number, size, write, ack, ensembles, state, -1 if last is None else last)


@st.composite
def ledgers(draw: st.DrawFn) -> LedgerMetadata:
    size = draw(st.integers(1, 4))
    write = draw(st.integers(1, size))
    ack = draw(st.integers(1, write))
    starts = sorted({0, *draw(st.lists(st.integers(1, 12), max_size=2))})
    ensembles = {start: tuple(draw(st.permutations(BOOKIES))[:size]) for start in starts}
    last = draw(st.none() | st.integers(max(starts[-1] - 1, -1), 15))
    return ledger(ensembles, write, ack, last)


@given(ledgers(), st.sets(st.sampled_from(BOOKIES)))
def test_the_replica_count_is_that_of_the_entry_with_the_fewest(record: LedgerMetadata, there: set[BookieId]) -> None:
    """Counted entry by entry; an open ledger may have any number of entries in its last ensemble."""
    distribution = Distribution(*record.quorums)
    end = record.last_entry_id + 1 if record.closed else max(record.ensembles) + 10
    counts = [
        sum(record.ensemble_at(entry)[index] in there for index in distribution.write_set(entry))
        for entry in range(end)
    ]
    found = replicas_left(record, there)
    assert found.fewest == min(counts, default=record.write_quorum)
    _, ensemble = record.last_ensemble
    missing = [sum(ensemble[index] not in there for index in each) for each in distribution.write_sets]
    # acknowledgements are still possible where an ack quorum has not been fenced
    assert found.recoverable == (record.closed or all(count < record.ack_quorum for count in missing))
    assert quorum_coverage(record.write_quorum, record.ack_quorum) >= 1


def test_ledgers_are_classified_by_their_available_replicas() -> None:
    found = LedgerStats()
    everything = frozenset(BOOKIES)
    closed = ledger({0: (A, B, C)}, 3, 2, last=9)
    classify(found, 1, closed, everything)
    classify(found, 2, closed, frozenset((A, B)))
    classify(found, 3, closed, frozenset((A,)))
    classify(found, 4, closed, frozenset((D,)))
    classify(found, 6, CorruptMetadata("no sense"), everything)
    still_open = replace(ledger({0: (A, B, C)}, 3, 2), ctime=17)
    classify(found, 7, still_open, everything)
    classify(found, 8, replace(still_open, ctime=5), frozenset((A,)))
    assert (found.count, found.oldest_open_ms, found.widest) == (7, 5, 3)
    kinds = {name: getattr(found, name).examples for name in ("open", "unreadable", "unrecoverable", "corrupt")}
    assert kinds == {"open": [7, 8], "unreadable": [4], "unrecoverable": [8], "corrupt": [6]}
    assert (found.under_replicated.examples, found.last_copy.examples) == ([2], [3, 8])


def kind(*ledgers: int) -> LedgerTally:
    found = LedgerTally()
    for each in ledgers:
        found.add(each)
    return found


SLOW = SOUND.bookies | {B: Probe(2.0, 100, 60)}


def holding(stored: dict[BookieId, int], width: int, used: int = 75) -> Snapshot:
    """A cluster of bookies with 100 bytes each, whose ledgers have ensembles of `width`."""
    names, ledgers = frozenset(stored), LedgerStats(newest_width=width, stored=Counter(stored), bookies=set(stored))
    bookies = dict.fromkeys(stored, Probe(0.001, 100, 100 - used))
    return replace(SOUND, writable=names, cookies=names, bookies=bookies, ledgers=ledgers)


def with_bucket(**changes) -> Snapshot:
    sound = TierStatus("s3://bucket", "enabled", "owner", workers=1, recovery_point_age_seconds=60.0)
    return replace(SOUND, tier=replace(sound, **changes))


CASES: dict[str, tuple[Snapshot, Severity]] = {
    "not-initialised": (Snapshot(initialised=False), Severity.DANGER),
    "metadata-restored": (replace(SOUND, restore=HoldStatus(Versioned(Hold("test", 1), 0), {}, [])), Severity.WARNING),
    "restore-suspected": (replace(SOUND, restore=HoldStatus(Versioned(Hold("a", 1, [0]), 0), {}, [D])), Severity.NOTE),
    "unreadable": (replace(SOUND, ledgers=LedgerStats(unreadable=kind(4))), Severity.DANGER),
    "unrecoverable": (replace(SOUND, ledgers=LedgerStats(unrecoverable=kind(4))), Severity.DANGER),
    "corrupt-metadata": (replace(SOUND, ledgers=LedgerStats(corrupt=kind(4))), Severity.DANGER),
    "silent-bookies": (replace(SOUND, bookies=SOUND.bookies | {B: Probe(None)}), Severity.DANGER),
    "no-bookies": (replace(SOUND, writable=frozenset(), cookies=frozenset()), Severity.DANGER),
    "too-few-bookies": (replace(SOUND, ledgers=LedgerStats(widest=4)), Severity.DANGER),
    "entries-lost": (replace(SOUND, health={A: Health(unrestored_count=1, unrestored=[4])}), Severity.DANGER),
    "disk-stalled": (replace(SOUND, health={A: Health(stalled=["/journal"])}), Severity.DANGER),
    "disk-failed": (replace(SOUND, health={A: Health(substitutes={"/d1": "/d2/substitute"})}), Severity.WARNING),
    "old-files": (replace(SOUND, health={A: Health(old_files={"/d1": ["/d1/before-failure-1"]})}), Severity.WARNING),
    "disk-waiting": (replace(SOUND, waiting={D: {"/d1": "it holds about 9 MB"}}), Severity.WARNING),
    "journal-failed": (replace(SOUND, health={A: Health(failed_journals=["/journal"])}), Severity.DANGER),
    "security-settings-ignored": (replace(SOUND, health={A: Health(ignored_security=["k"])}), Severity.WARNING),
    "settings-changed": (replace(SOUND, health={A: Health(changed_settings={"gcWaitTime": "1"})}), Severity.NOTE),
    "out-of-inodes": (replace(SOUND, health={A: Health(without_inodes=["/data"])}), Severity.WARNING),
    "certificate-expiry": (replace(SOUND, health={A: Health(certificates={"a.pem": 113 * DAY_MS})}), Severity.WARNING),
    "clock-skew": (replace(SOUND, clocks=Votes(1, {"m": Offset(DAY_MS, DAY_MS)})), Severity.WARNING),
    "time-unknown": (replace(SOUND, clocks=Votes(3, {"m": Offset(0, 0)})), Severity.NOTE),
    "few-machines": (replace(SOUND, machines=dict.fromkeys(BOOKIES, "m")), Severity.NOTE),
    "shared-machine": (replace(SOUND, ledgers=LedgerStats(shared_machine=kind(4))), Severity.WARNING),
    "misplaced": (replace(SOUND, ledgers=LedgerStats(misplaced=kind(4))), Severity.WARNING),
    "outside-groups": (replace(SOUND, ledgers=LedgerStats(outside_groups=kind(4))), Severity.WARNING),
    "small-groups": (
        replace(SOUND, groups={A: ["ssd"], B: ["hdd"]}, ledgers=LedgerStats(group_widths={BookieGroups("ssd"): 2})),
        Severity.WARNING,
    ),
    "unbalanced": (
        replace(SOUND, ledgers=LedgerStats(stored=Counter({A: SOUND.bookies[A].total // 2}))),
        Severity.NOTE,
    ),
    "rebalancing": (replace(SOUND, rebalance=RebalanceStatus(), rebalancing=True), Severity.NOTE),
    "rebalance-interrupted": (replace(SOUND, rebalance=RebalanceStatus()), Severity.NOTE),
    "last-copy": (replace(SOUND, ledgers=LedgerStats(last_copy=kind(4))), Severity.WARNING),
    "under-replicated": (replace(SOUND, ledgers=LedgerStats(under_replicated=kind(4))), Severity.WARNING),
    "lost-bookies": (replace(SOUND, cookies=frozenset(BOOKIES)), Severity.WARNING),
    "no-cookie": (replace(SOUND, cookies=frozenset((A, B))), Severity.WARNING),
    "bookie-refilling": (replace(SOUND, refilling=frozenset((A,))), Severity.WARNING),
    "demoted-machine": (replace(SOUND, demoted="m2"), Severity.WARNING),
    "lagging-bookies": (replace(SOUND, lagging={B: SlowReport(0, "app")}), Severity.WARNING),
    "slow-bookies": (replace(SOUND, bookies=SLOW), Severity.WARNING),
    "read-only": (
        replace(SOUND, read_only=frozenset((D,)), cookies=frozenset(BOOKIES), bookies=SOUND.bookies | {D: Probe(0.1)}),
        Severity.WARNING,
    ),
    "disk-full": (replace(SOUND, disks={A: [DiskReport(100, 1, True, ["ledger"], ["/data"])]}), Severity.WARNING),
    "handshake-failed": (replace(SOUND, bookies={B: Probe(None, handshake_error="expired")}), Severity.DANGER),
    "http-unauthenticated": (
        replace(
            SOUND,
            services={
                A: registration(ServerConfiguration(httpServerEnabled=True, httpServerHost="0.0.0.0"), "a", 1, "")
            },
        ),
        Severity.WARNING,
    ),
    "nearly-full": (replace(SOUND, bookies=SOUND.bookies | {B: Probe(0.1, 100, 5)}), Severity.WARNING),
    "entries-damaged": (replace(SOUND, health={A: Health(damaged_count=1, damaged=[7])}), Severity.WARNING),
    "no-headroom": (holding({A: 51, B: 51, C: 51, D: 51}, 2), Severity.WARNING),
    "backup-overdue": (replace(SOUND, backups=BackupSummary(BACKUPS, 7200, overdue=True)), Severity.WARNING),
    "bucket-taken-over": (with_bucket(ownership="taken over"), Severity.DANGER),
    "bucket-contested": (with_bucket(ownership="lost", contested=True, deletions_stalled=True), Severity.WARNING),
    "bucket-unclaimed": (with_bucket(ownership="unclaimed", importing=True), Severity.WARNING),
    "bucket-failing": (with_bucket(problems={"bookie a": "denied", "autorecovery a": "denied"}), Severity.DANGER),
    "bucket-damaged": (with_bucket(damaged_ledgers=1), Severity.DANGER),
    "bucket-no-worker": (with_bucket(workers=0), Severity.WARNING),
    "bucket-uploads-overdue": (with_bucket(waiting_ledgers=2, waiting_seconds=7200), Severity.WARNING),
    "bucket-deletions-stalled": (with_bucket(deletions_stalled=True), Severity.WARNING),
    "bucket-no-recovery-point": (with_bucket(recovery_point_age_seconds=None), Severity.NOTE),
    "bucket-recovery-point-stale": (with_bucket(recovery_point_age_seconds=301.0), Severity.WARNING),
    "bucket-recovery-point-incomplete": (with_bucket(incomplete_ledgers=1), Severity.WARNING),
    "bucket-drill": (with_bucket(ownership="drill", recovery_point_age_seconds=900.0), Severity.NOTE),
    "bucket-disabling": (with_bucket(state="disabling", recalling_ledgers=3), Severity.NOTE),
    "bucket-older-bookies": (
        replace(with_bucket(), services={A: BookieServiceInfo(endpoints=(), properties={})}),
        Severity.DANGER,
    ),
    "no-backup": (replace(SOUND, backups=BackupSummary()), Severity.NOTE),
    "backup-failing": (replace(SOUND, backups=BackupSummary(BACKUPS, 5, failing=(BACKUPS,))), Severity.WARNING),
    "etcd-member-down": (replace(SOUND, members=Members(3, {"a:2379": "no response"})), Severity.WARNING),
    "etcd-filling": (replace(SOUND, space=[Space("a", 1, 1, 100), Space("b", 70, 1, 100)]), Severity.WARNING),
    "etcd-full": (replace(SOUND, space=[Space("a", 1, 1, 100, alarms=("NOSPACE",))]), Severity.DANGER),
    "etcd-alarm": (replace(SOUND, space=[Space("a", 1, 1, 100, alarms=("CORRUPT",))]), Severity.DANGER),
    "etcd-plaintext-peers": (replace(SOUND, members=Members(plaintext_peers=("http://e:2380",))), Severity.WARNING),
    "etcd-certificate-expiry": (replace(SOUND, members=Members(expiries={"e:2379": 101 * DAY_MS})), Severity.WARNING),
    "profile-expiry": (
        replace(SOUND, cas={"b0": CaStatus("f0", True)}, profiles=ProfileList((Issued("app", 1, "read", "f0", 2),))),
        Severity.WARNING,
    ),
    "ca-replacement": (replace(SOUND, cas={"b0": CaStatus("f0", False)}), Severity.NOTE),
    "etcd-one-member": (replace(SOUND, members=Members(1, is_run_by_nodes=True)), Severity.WARNING),
    "etcd-cannot-run": (replace(SOUND, members=Members(3, unfit={"host3": "no etcd"})), Severity.WARNING),
    "gateway-down": (replace(SOUND, gateways={"host3:2381": "no response"}), Severity.WARNING),
    "not-permitted": (replace(SOUND, refusal="the profile app has the role write"), Severity.NOTE),
    "etcd-two-members": (replace(SOUND, members=Members(2)), Severity.WARNING),
    "repair-disabled": (replace(SOUND, repair_enabled=False), Severity.WARNING),
    "no-auditor": (replace(SOUND, auditor=None), Severity.NOTE),
    "marked": (replace(SOUND, marked=kind(4), oldest_mark_ms=99 * DAY_MS), Severity.WARNING),
    "long-delay": (replace(SOUND, delay=7 * 86400), Severity.NOTE),
    "open-ledgers": (
        replace(SOUND, ledgers=LedgerStats(open=kind(1, 2), oldest_open_ms=90 * DAY_MS, widest=3)),
        Severity.NOTE,
    ),
    "health-check-disabled": (replace(SOUND, health_check=False), Severity.NOTE),
}


def test_many_writable_bookies_on_too_few_machines_are_reported() -> None:
    snapshot = replace(SOUND, cookies=frozenset(BOOKIES), machines={A: "m", B: "m"})
    found = [(each.name, each.severity) for each in run_checks(snapshot)]
    assert found == [("too-few-machines", Severity.DANGER), ("lost-bookies", Severity.WARNING)]


def test_a_sound_cluster_has_no_findings() -> None:
    assert run_checks(SOUND) == []
    assert run_checks(with_bucket()) == []


@pytest.mark.parametrize("name", CASES)
def test_each_problem_gives_exactly_its_finding(name: str) -> None:
    snapshot, severity = CASES[name]
    (finding,) = run_checks(snapshot)
    assert (finding.name, finding.severity) == (name, severity)
    assert finding.advice or name in ("health-check-disabled", "rebalancing")


@pytest.mark.parametrize("name", CASES)
def test_advice_names_existing_commands_in_their_plain_spelling(name: str) -> None:
    (finding,) = run_checks(CASES[name][0])
    for words in re.findall(r"`bookkeeper ([a-z][a-z_ -]*?)(?: -| [A-Z]|`)", finding.advice):
        assert CliRunner().invoke(app, [*words.split(), "--help"]).exit_code == 0, words
        assert not words.startswith("shell") or words in ("shell cookie_delete", "shell ledgermetadata")


@pytest.mark.parametrize("name", ["disk-full", "nearly-full"])
def test_the_advice_on_space_names_retention_and_subscribers(name: str) -> None:
    (finding,) = (each for each in run_checks(CASES[name][0]) if each.name == name)
    assert "retention and subscribers" in finding.advice


@pytest.mark.parametrize("name", ["slow-bookies", "nearly-full"])
def test_a_higher_threshold_silences_the_warning(name: str) -> None:
    assert run_checks(replace(CASES[name][0], thresholds=Thresholds(disk_full=1, slow_seconds=600))) == []


def test_a_small_cluster_whose_ledgers_fit_is_no_danger() -> None:
    small = replace(SOUND, writable=frozenset((A,)), cookies=frozenset((A,)), ledgers=LedgerStats(newest_width=1))
    assert [(each.name, each.severity) for each in run_checks(small)] == [("too-few-bookies", Severity.WARNING)]


def test_every_check_has_a_case() -> None:
    found = {check for snapshot, _ in CASES.values() for check in CHECKS if check(snapshot) is not None}
    assert found | {repair_needs_space, too_few_machines} == set(CHECKS)  # which never come alone


def test_repair_that_cannot_finish_names_the_lost_bookie() -> None:
    snapshot = replace(holding(dict.fromkeys(BOOKIES, 50), 3), marked=kind(4), writable=frozenset((A, B, C)))
    assert repair_needs_space(snapshot) is None
    del snapshot.bookies[D]
    finding = repair_needs_space(snapshot)
    assert finding is not None
    assert finding.advice.startswith(f"start {D} again")


def test_headroom_is_judged_by_machine_and_only_where_repair_is_possible() -> None:
    assert not run_checks(holding(dict.fromkeys(BOOKIES, 45), 2))
    assert not run_checks(holding(dict.fromkeys((A, B, C), 75), 3))
    (finding,) = run_checks(holding(dict.fromkeys((A, BookieId("b0:3182"), B, C), 45), 2))
    assert "the loss of b0 could not be repaired" in finding.what


def test_the_worst_comes_first_and_ledgers_are_named() -> None:
    snapshot = replace(
        SOUND,
        auditor=None,
        cookies=frozenset(BOOKIES),
        ledgers=LedgerStats(unreadable=kind(*range(1000))),
        marked=kind(1),
        oldest_mark_ms=100 * DAY_MS,
    )
    findings: list[Finding] = run_checks(snapshot)
    assert [finding.name for finding in findings] == ["unreadable", "lost-bookies", "no-auditor", "marked"]
    assert [finding.severity for finding in findings] == sorted((each.severity for each in findings), reverse=True)
    assert "1,000 ledgers (0, 1, 2, 3, 4, ...)" in findings[0].what
    assert str(D) in findings[0].advice
    assert len(snapshot.ledgers.unreadable.examples) == EXAMPLES
    assert findings[2].severity is Severity.WARNING  # as bookies are lost


async def test_an_inspection_reads_bookies_ledgers_and_marks(tmp_path: Path) -> None:
    cluster = FakeCluster(4, f"sqlite://{tmp_path}/metadata.db")
    await cluster.start()
    async with connected(RealRuntime(), ServerConfiguration.from_mapping({}), cluster.uri) as (driver, client):
        ledgers = []
        for ensemble in (3, 4):
            async with await client.create_ledger(ensemble_size=ensemble, write_quorum=2, ack_quorum=2) as writer:
                await writer.append(b"entry")
                ledgers.append(writer.id)
        written = await client.create_ledger(ensemble_size=3, write_quorum=3, ack_quorum=2)
        await driver.underreplication.mark(ledgers[0], ["b9:3181"])
        await driver.underreplication.disable()
        await driver.flags.set_health_check(False)
        visited: list[int] = []
        snapshot = await inspect_cluster(client, lambda ledger_id, _: visited.append(ledger_id))
        assert (snapshot.ledgers.count, snapshot.ledgers.open.examples, len(visited)) == (3, [written.id], 3)
        assert snapshot.marked.examples == [ledgers[0]]
        assert len(snapshot.writable) == 4
        assert set(snapshot.bookies) == snapshot.writable
        assert all(seen.seconds is not None for seen in snapshot.bookies.values())
        assert not snapshot.repair_enabled
        assert not snapshot.health_check
        names = {finding.name for finding in run_checks(snapshot)}
        assert {"repair-disabled", "health-check-disabled", "marked", "no-auditor"} <= names
        assert not names & {"unreadable", "last-copy", "under-replicated", "silent-bookies", "not-initialised"}
        await written.close()
    await cluster.close()


def test_repair_is_not_promised_while_most_bookies_are_down() -> None:
    snapshot = replace(SOUND, writable=frozenset({A}), ledgers=LedgerStats())
    classify(snapshot.ledgers, 7, ledger({0: (A, B, C)}, 3, 2, 5), snapshot.writable)
    assert "autorecovery waits" in str(run_checks(snapshot))


@pytest.mark.parametrize(("own_mb", "foreign_mb", "is_blamed"), [(30, 6, False), (10, 66, True)])
def test_the_files_of_a_node_are_not_called_foreign(own_mb: int, foreign_mb: int, is_blamed: bool) -> None:
    contents = {"entry logs": own_mb << 20, "other files": (2 * own_mb + foreign_mb) << 20}
    disks = {
        bookie: [DiskReport(100 << 20, 4 << 20, True, ["ledger"], [f"/data/instance-{number}"], contents)]
        for number, bookie in enumerate((A, B, C), 1)
    }
    finding = disk_full(replace(SOUND, disks=disks, machines=dict.fromkeys(disks, "host1")))
    assert finding is not None
    assert f"other files {foreign_mb} MB, other bookies {2 * own_mb} MB" in finding.what
    assert ("remove files" in finding.advice) == is_blamed


def test_a_group_on_too_few_machines_is_too_small():
    ledgers = LedgerStats(group_widths={BookieGroups("ssd"): 2})
    snapshot = replace(SOUND, groups={A: ["ssd"], B: ["ssd"]}, machines={A: "m", B: "m"}, ledgers=ledgers)
    assert "2 writable bookies on 1 machine" in {each.name: each.what for each in run_checks(snapshot)}["small-groups"]
    assert "small-groups" not in [each.name for each in run_checks(replace(snapshot, limits={2: 2}))]


def test_backups_that_look_overdue_on_a_full_etcd_are_explained():
    snapshot = replace(SOUND, backups=BackupSummary(BACKUPS, 7200, overdue=True))
    assert "start the nodes" in backup_overdue(snapshot).advice
    full = replace(snapshot, space=[Space("a", 1, 1, 100, alarms=("NOSPACE",))])
    assert "cannot record newer backups" in backup_overdue(full).advice
