"""Removes each condition of a recovery point, and of a site that starts from one (spec sites §1)."""

from bookkeeper.autorecovery.tiering import sweep
from bookkeeper.bookie.server.cuts import Cuts
from bookkeeper.sites import access, holds, takeover
from tests.simulation import test_new_sites as new_sites
from tests.simulation import test_recovery_points as points

from .registry import mutation, returning
from .searches import BrokerScript, Seeds


def case(test, match="", error=AssertionError):
    return BrokerScript(test, error, match, limit=1)


@mutation(case(points.test_a_cut_has_no_entry_without_those_that_were_acknowledged_before_it_was_sent, "inconsistent"))
def a_hold_withholds_nothing(monkeypatch):
    monkeypatch.setattr(Cuts, "_acknowledge_after", lambda self, hold, acknowledge: acknowledge())


@mutation(Seeds("sites", violation="inconsistent|torn", limit=100))
def bookies_report_their_ends_whenever_they_like(monkeypatch):
    a_hold_withholds_nothing(monkeypatch)


@mutation(Seeds("sites", violation="has gone on with transaction|torn", limit=10))
def a_new_site_retires_no_producer(monkeypatch):
    monkeypatch.setattr("bookkeeper.restoring.roll_forward.retire_producers", returning(None))


@mutation(case(points.test_entries_from_before_a_restart_of_their_bookies_are_in_the_next_cut))
def a_restarted_bookie_has_reported_everything(monkeypatch):
    monkeypatch.setattr(holds.Holds, "read_ends", returning(None))
    monkeypatch.setattr(holds.Instant, "counts", lambda self, bookie, ledger_id: bookie in self.participants)


@mutation(case(points.test_a_sweep_keeps_what_an_outdated_point_needs, "too early"))
def a_sweep_ignores_the_recovery_point(monkeypatch):
    monkeypatch.setattr(sweep, "_is_forgotten_by", lambda point, garbage: True)


@mutation(case(new_sites.test_a_revocation_after_the_cut_holds_at_every_later_site))
def the_copy_of_the_acls_forgets_a_list_that_is_gone(monkeypatch):
    def existing_only(self, before, copy, store=access.BucketAccess._replace):
        return store(self, before, access.AccessCopy({path: each for path, each in copy.lists.items() if each.data}))

    monkeypatch.setattr(access.BucketAccess, "_replace", existing_only)


@mutation(case(new_sites.test_a_running_site_is_taken_over_only_by_force_and_then_turns_read_only, error=BaseException))
def a_takeover_does_not_watch_the_bucket(monkeypatch):
    monkeypatch.setattr(takeover, "_await_silence", returning(None))
