"""Mutations of the Kafka-protocol broker."""

from bookkeeper.broker.apis import fetch_collector, retries
from bookkeeper.broker.clients.scheduler import Scheduler
from bookkeeper.broker.cluster import epochs
from bookkeeper.broker.cluster.view import Cluster
from bookkeeper.broker.errors import Code
from bookkeeper.broker.groups import coordinator
from bookkeeper.broker.partitions import appender, partition, producers
from bookkeeper.client.adds.waiters import Confirmations
from bookkeeper.metadata.transactions import TreeTransaction
from bookkeeper.streams.ledgers import StreamLedgers
from bookkeeper.streams.producer_state import StoredProducers
from bookkeeper.streams.writing import segment_writer
from bookkeeper.topics import lists
from tests.simulation.topic_races import Case, run_case
from tests.unit.broker import test_producers as scripts

from .registry import mutation, returning
from .searches import BrokerScript, Script, Seeds

BROKER = Seeds("broker")


@mutation(BROKER)
def producer_state_is_not_loaded(monkeypatch):
    async def no_state(*_):
        return producers.ProducerTable(1 << 62)

    monkeypatch.setattr(partition, "load_producers", no_state)


@mutation(BROKER)
def producer_state_is_deleted_with_its_ledger(monkeypatch):
    monkeypatch.setattr(StoredProducers, "preserve", returning([]))


@mutation(BROKER)
def batches_are_acknowledged_when_queued(monkeypatch):
    def at_once(self, batch, done, serial=0, append=appender.Appender.append):
        append(self, batch, lambda outcome: None, serial)
        done(-1)

    monkeypatch.setattr(appender.Appender, "append", at_once)


@mutation(BROKER)
def entries_are_confirmed_when_sent(monkeypatch):
    def at_once(ledger, payload, confirmations, append=segment_writer.append_if_ready):
        if is_sent := append(ledger, payload, Confirmations(lambda: None)):
            confirmations.set_result(ledger.last_add_pushed)
        return is_sent

    monkeypatch.setattr(segment_writer, "append_if_ready", at_once)


@mutation(BROKER)
def offsets_beyond_the_end_are_out_of_range(monkeypatch):
    monkeypatch.setattr(fetch_collector, "is_out_of_range", returning(True))


@mutation(BROKER)
def commits_are_not_stored(monkeypatch):
    queue = coordinator.Coordinator._queue
    monkeypatch.setattr(coordinator.Coordinator, "_queue", lambda self, records: queue(self, [b"\1\0"]))


@mutation(BROKER)
def forgotten_producers_continue_with_any_batch(monkeypatch):
    check = producers.ProducerTable.stored_records
    monkeypatch.setattr(producers.ProducerTable, "stored_records", lambda self, *batch: check(self, *batch[:4], True))


@mutation(BrokerScript(scripts.test_a_batch_behind_one_for_an_unknown_topic_is_no_gap, AssertionError, limit=1))
def an_unknown_topic_is_no_retriable_failure(monkeypatch):
    """Random runs rarely create a topic between two batches in flight, and then have forgotten their producer."""
    monkeypatch.setattr(retries, "RETRIABLE", retries.RETRIABLE - {Code.UNKNOWN_TOPIC_OR_PARTITION})


@mutation(BROKER)
def leaders_change_within_an_epoch(monkeypatch):
    monkeypatch.setattr(epochs.LeaderEpoch, "advance_in", returning(None))


@mutation(BROKER)
def a_broker_without_bookies_keeps_its_partitions(monkeypatch):
    monkeypatch.setattr(Cluster, "set_withdrawn", lambda self, withdrawn: None)


@mutation(Seeds("broker", violation="full disks"))
def groups_have_no_priority(monkeypatch):
    monkeypatch.setattr(StreamLedgers, "prioritised", lambda self, high_priority: self)


@mutation(Seeds("broker", violation="the ACLs are"))
def a_list_keeps_the_parts_that_it_has_read(monkeypatch):
    async def read_parts(tree, path, head, known, read=lists.read_parts):
        head, parts = await read(tree, path, head, known)
        return head, {**parts, **known} if path.endswith("/acls") else parts

    monkeypatch.setattr(lists, "read_parts", read_parts)


@mutation(Seeds("broker", violation="starved"))
def a_greedy_client_never_waits_for_a_turn(monkeypatch):
    monkeypatch.setattr(Scheduler, "_time_left", lambda self, account, now: 1000.0)


class TopicRaces(Script):
    """Pauses an operation on topics at one step after another, while a second process deletes the topic."""

    def play(self, seed):
        run_case(Case(self._scenario, seed, "pause", "delete"))


@mutation(TopicRaces("create", limit=40))
def a_transaction_does_not_check_what_it_has_only_read(monkeypatch):
    monkeypatch.setattr(TreeTransaction, "_checks", lambda *_: ())
