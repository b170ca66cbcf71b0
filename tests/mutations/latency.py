"""Mutations of the push extension, and of the handling of slow bookies."""

from bookkeeper.bookie.server.subscriptions import Subscriptions
from bookkeeper.client.adds import degraded
from bookkeeper.client.adds.degraded import DegradedWrites
from bookkeeper.client.adds.lac_notices import LacNotices
from bookkeeper.client.adds.optional_copies import OptionalCopies
from bookkeeper.protocol.push import LacNotice

from .registry import mutation, returning
from .searches import Seeds


def steady_runs(violation, condition=lambda _: True):
    def where(run):
        return "steady writers" in run.programs and "brokers" not in run.programs and condition(run)

    return Seeds("combined", violation=violation, where=where)


@mutation(steady_runs("says LAC"))
def a_bookie_pushes_an_unconfirmed_entry(monkeypatch):
    def push(self, each, lac, push=Subscriptions._push):
        return push(self, each, lac + (self._context.storage.cached_entry(each.request.ledger_id, lac + 1) is not None))

    monkeypatch.setattr(Subscriptions, "_push", push)


@mutation(steady_runs("says LAC"))
def a_notice_names_the_last_entry_sent(monkeypatch):
    def watch(self, connection):
        connection.queue.put(LacNotice(self._ledger_id, self._window.lap, self._key).encode())

    monkeypatch.setattr(LacNotices, "watch", watch)


@mutation(steady_runs("skipped without a mark", lambda run: run.quorums[1] > run.quorums[2]))
def a_slow_bookie_is_skipped_without_a_mark(monkeypatch):
    monkeypatch.setattr(DegradedWrites, "_mark_slow", returning(True))


@mutation(steady_runs("has held its writer", lambda run: not (run.fault_count or run.world.buggify or run.restores)))
def a_writer_waits_for_a_slow_bookie(monkeypatch):
    monkeypatch.setattr(DegradedWrites, "_make_optional", returning(None))


@mutation(Seeds("speeds", violation="given up without a mark", limit=20))
def a_copy_is_dropped_without_a_mark(monkeypatch):
    monkeypatch.setattr(degraded, "mark_underreplicated", returning(True))


@mutation(Seeds("speeds", violation="their best quorum allows", limit=20))
def a_writer_waits_for_every_full_connection(monkeypatch):
    monkeypatch.setattr(OptionalCopies, "is_dispensable", lambda _self, _mask: False)
