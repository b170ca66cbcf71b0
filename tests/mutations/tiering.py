"""Removes each condition of an eviction (TI-2), and of a deletion in the bucket (TI-6)."""

from contextlib import aclosing

from bookkeeper.autorecovery.tiering import sweep
from bookkeeper.autorecovery.tiering.sweep import Sweep
from bookkeeper.bookie.storage.storage import LedgerStorage
from bookkeeper.bookie.tier.eviction import Evictor
from bookkeeper.bucket import keys
from bookkeeper.bucket.owner import Owner
from bookkeeper.metadata.cluster_state.restores import RestoreRecords
from tests.simulation import test_tiered_bookies as bookies
from tests.simulation import test_tiering as scenarios

from .registry import mutation, returning
from .searches import BrokerScript, Script

NEEDED = "which ledger .* needs"
EARLY = "too early"


def script(scenario, match):
    return Script(scenario, Exception, match, limit=3)


@mutation(script(scenarios.deleted_ledgers_go_after_two_sweeps, EARLY))
def one_sweep_deletes(monkeypatch):
    async def everything(self, now, point):
        async with aclosing(self._bucket.objects(keys.LEDGERS)) as listing:
            uploads = [keys.upload_of(key) async for key, _ in listing]
        return [], [sweep._Garbage(self._config.position, [(each.ledger_id, each.token) for each in uploads], [])]

    monkeypatch.setattr(Sweep, "_read_lists", everything)


@mutation(script(scenarios.deleted_ledgers_go_after_two_sweeps, EARLY))
def sweeps_need_no_time_between_them(monkeypatch):
    monkeypatch.setattr(sweep, "_has_passed", lambda *_: True)


@mutation(script(scenarios.a_ledger_that_returns_during_a_sweep_is_kept, NEEDED))
def a_sweep_trusts_its_scan(monkeypatch):
    async def all_listed(self, uploads):
        objects = await self._bucket.objects_of(uploads[0].ledger_id)
        return [key for key in objects.sizes if keys.upload_of(key) in uploads]

    monkeypatch.setattr(Sweep, "_still_unneeded", all_listed)


@mutation(script(scenarios.an_older_upload_stays_while_the_newer_one_is_damaged, EARLY))
def a_sweep_trusts_the_tier_record(monkeypatch):
    monkeypatch.setattr(Sweep, "_is_intact", returning(True))


@mutation(script(scenarios.nothing_is_swept_during_a_suspected_restore, EARLY))
def a_sweep_ignores_a_restore(monkeypatch):
    monkeypatch.setattr(RestoreRecords, "hold_or_suspicion", returning(None))


@mutation(script(scenarios.an_exact_copy_that_loses_the_bucket_deletes_nothing, NEEDED))
def a_sweep_checks_its_ownership_only_at_its_start(monkeypatch):
    check = Sweep._check_safety

    async def once(self):
        head = await check(self)
        self._check_safety = returning(head)
        return head

    monkeypatch.setattr(Sweep, "_check_safety", once)


@mutation(script(scenarios.a_clone_with_other_disks_deletes_nothing_while_the_original_is_stopped, NEEDED))
def any_site_may_own_the_bucket(monkeypatch):
    monkeypatch.setattr(Owner, "_prove_site", returning({}))


@mutation(script(scenarios.a_clone_with_other_disks_deletes_nothing_while_the_original_is_stopped, NEEDED))
def a_report_proves_that_its_bookie_runs(monkeypatch):
    async def reported(self, _is_enough):
        return {name: report.disk_id for name, report in (await self._reports.read()).items()}

    monkeypatch.setattr(Owner, "_call_roll", reported)


@mutation(script(scenarios.an_exact_copy_that_wins_the_bucket_deletes_nothing, NEEDED))
def a_sweep_ignores_a_contest(monkeypatch):
    monkeypatch.setattr(Owner, "is_contested", returning(False))


def case(test, **arguments):
    return BrokerScript(test, AssertionError, limit=1, **arguments)


def hindered(hinder):
    return case(bookies.test_ti_2_nothing_is_evicted_while_a_condition_fails, hinder=hinder)


def without(condition, replacement):
    return lambda monkeypatch: monkeypatch.setattr(Evictor, condition, replacement)


for condition, replacement, search in (
    ("_has_complete_upload", returning(True), hindered(bookies.lose_a_part)),
    ("_members_support_tiering", returning(True), hindered(bookies.run_an_older_member)),
    ("_owns_bucket", returning(True), hindered(bookies.let_a_copy_write_head)),
    ("_has_marker", lambda _: True, hindered(bookies.lack_the_marker)),
    ("_is_still_tiered", returning(True), case(bookies.test_ti_2_a_pin_just_before_the_fresh_read_keeps_the_ledger)),
    ("_guard_allows", returning(True), hindered(bookies.hold_collection)),
    ("_is_not_kept", lambda *_: True, hindered(bookies.suspect_a_restore)),
    (
        "_is_unchanged",
        lambda *_: True,
        case(bookies.test_ti_2_an_entry_that_arrives_after_the_fresh_read_keeps_the_ledger),
    ),
):
    mutation(search, name=f"eviction_ignores{condition}")(without(condition, replacement))


@mutation(case(bookies.test_ti_2_the_fence_is_durable_before_the_entries_are_dropped))
def an_eviction_does_not_sync_its_fence(monkeypatch):
    monkeypatch.setattr(LedgerStorage, "flush_fences", returning(None))
