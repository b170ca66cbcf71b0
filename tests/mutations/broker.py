"""Mutations of the Kafka-protocol broker."""

from bookkeeper.broker import appender, coordinator, partition, producers

from .registry import mutation, returning
from .searches import Seeds

BROKER = Seeds("broker")


@mutation(BROKER)
def producer_state_is_not_loaded(monkeypatch):
    async def no_state(*_):
        return producers.ProducerTable(1 << 62)

    monkeypatch.setattr(partition, "load_producers", no_state)


@mutation(BROKER)
def batches_are_acknowledged_when_queued(monkeypatch):
    def at_once(self, batch, done, append=appender.Appender.append):
        append(self, batch, lambda outcome: None)
        done(-1)

    monkeypatch.setattr(appender.Appender, "append", at_once)


@mutation(BROKER)
def offsets_beyond_the_end_are_out_of_range(monkeypatch):
    monkeypatch.setattr(partition.Partition, "is_out_of_range", returning(True))


@mutation(BROKER)
def commits_are_not_stored(monkeypatch):
    queue = coordinator.Coordinator._queue
    monkeypatch.setattr(coordinator.Coordinator, "_queue", lambda self, records: queue(self, [b"\1\0"]))
