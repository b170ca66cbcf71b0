"""Mutations of Kafka's transactions. Most are faults that other brokers have shipped."""

from bookkeeper.broker.groups.coordinator import Coordinator
from bookkeeper.broker.partitions.backlog import BatchCollector
from bookkeeper.streams.compaction.source import Source
from bookkeeper.streams.formats.visibility import ALL_VISIBLE
from bookkeeper.streams.reading import extents
from bookkeeper.streams.reading.decisions import Decisions
from bookkeeper.topics.transactions import coordinator, losses, rules
from bookkeeper.topics.transactions.carried import CarriedAborts
from bookkeeper.topics.transactions.stable import StableOffset
from tests.unit.broker import test_restored_transactions as restored

from .registry import mutation, returning
from .searches import BrokerScript, Seeds


def runs(violation, **options):
    return Seeds("combined", transacting=True, production=False, violation=violation, **options)


@mutation(runs("aborted read"))
def the_stable_offset_is_one_too_high(monkeypatch):
    real = StableOffset.offset.fget
    monkeypatch.setattr(StableOffset, "offset", property(lambda self: min(real(self) + 1, self._log.end)))


@mutation(runs("aborted read"))
def an_abort_is_decided_before_it_is_applied(monkeypatch):
    monkeypatch.setattr(rules.Transaction, "decided_through", lambda self, *_: self.serial - (self.state == "open"))


@mutation(runs("aborted read"))
def a_new_leader_forgets_open_transactions(monkeypatch):
    monkeypatch.setattr(Decisions, "first_undecided", returning(None))


@mutation(runs("aborted read"))
def a_stored_batch_is_served_although_it_is_hidden(monkeypatch):
    def add_whole(self, entry, add=BatchCollector._add_whole):
        hidden, self.visibility = self.visibility, ALL_VISIBLE
        added, self.visibility = add(self, entry), hidden
        return added

    monkeypatch.setattr(BatchCollector, "_add_whole", add_whole)


@mutation(runs("aborted read"))
def extent_lists_are_ignored(monkeypatch):
    monkeypatch.setattr(extents, "_listed", returning([]))


@mutation(runs("aborted read|lost write|hangs|request failed"))
def a_log_with_a_lost_segment_is_trusted(monkeypatch):
    monkeypatch.setattr(losses, "_repair", returning(None))


@mutation(runs("aborted read", restoring=True))
def a_restore_forgets_aborts(monkeypatch):
    monkeypatch.setattr(coordinator, "hidden_row", lambda partition, _: [*partition, []])


EXPIRED_LOG = restored.test_aborts_stay_hidden_after_the_log_has_dropped_their_records
"""Random runs rarely fit an abort, a snapshot and the deletion of the log between a backup and its restore."""


@mutation(BrokerScript(EXPIRED_LOG, AssertionError, limit=1, backup_has_transactions=True))
def snapshots_omit_aborts(monkeypatch):
    monkeypatch.setattr(CarriedAborts, "in_snapshot", lambda *_: {})


@mutation(runs("lost write"))
def pending_offsets_expire(monkeypatch):
    async def expire(self):
        for group in self.stored.values():
            group.pending.clear()

    monkeypatch.setattr(Coordinator, "_expire", expire)


@mutation(runs("aborted read|INVALID_TXN_STATE"))
def a_late_commit_decides_the_next_transaction(monkeypatch):
    monkeypatch.setattr(rules, "end", lambda *given, end=rules.end: end(*given[:-1], float("inf")))


@mutation(runs("aborted read|lost write"))
def aborted_records_supersede_keys(monkeypatch):
    monkeypatch.setattr(Source, "aborted", returning([]))


@mutation(runs("hangs"))
def transactions_never_time_out(monkeypatch):
    monkeypatch.setattr(coordinator.TransactionCoordinator, "abort_overdue", returning(None))
