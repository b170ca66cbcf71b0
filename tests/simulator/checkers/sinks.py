"""Checks that the Spark sink publishes each batch exactly once (spec streams §15.7, §17.6).

Spark tasks write ledgers, and the driver publishes them by adding them to a stream as segments. A *run* is one attempt
to write a batch. The sink's *marker* is a metadata record of the run being committed. After every metadata change:

- A ledger is published only once, and only while the marker names its run (but see `SinkChecker.offer`).
- It comes from a task attempt that the driver accepted, or from merging ledgers in the same run.
- Neither a published ledger nor its segment is deleted.
- When the marker says that a batch is done, exactly that batch's records are published.
- A query writes to another query's sink only if it was told to reset the sink.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence

from bookkeeper.metadata.stores.memory import MemoryStore
from bookkeeper.metadata.stores.records.store import Record, Table
from bookkeeper.spark.writing.tasks import TaskResult
from bookkeeper.streams.formats.segment import decode_segment

SEGMENT = re.compile(r"\d\d/namespace/([^/.]+)/<default>/ledgers/logrecs_\d+")
TOKEN = re.compile(r"\d\d/namespace/\.sinks/[^/]+/staging/\d+-([^/]+)/(\d{18})")
MARKER = re.compile(r"\d\d/namespace/\.sinks/([^/]+)")


class SinkChecker:
    """Checks the Spark sink's invariants on every metadata store change, and lists the failures in `violations`."""

    def __init__(self, store: MemoryStore) -> None:
        self._store = store
        self._next_listener = store.on_change
        store.on_change = self._changed
        self.violations: list[str] = []
        self.published: dict[int, str] = {}
        """For each ledger that a Spark sink has added to a stream, the metadata key of the segment that refers to
        it."""
        self.resets: set[str] = set()
        """The ids of the Spark queries that may reset a sink, and so write to one that belonged to another query."""
        self._offered: dict[str, set[int]] = {}
        """The ids of the ledgers that the Spark driver has accepted for publishing, by run id."""
        self._records: dict[str, int] = {}
        """The number of records that the Spark driver has accepted for publishing, by run id."""
        self._attempted: set[int] = set()
        """The ids of the ledgers written by finished Spark task attempts, whether or not the driver accepted them."""
        self._runs: dict[int, str] = {}
        """Maps each ledger id to the id of the batch attempt (run) that wrote the ledger."""
        self._uncounted: set[str] = set()
        self._queries: dict[str, str | None] = {}

    def attempted(self, message: TaskResult) -> None:
        """Record the ledgers that a Spark task attempt wrote, whether or not the driver will accept them."""
        self._attempted |= {draft["ledger_id"] for _, draft in message.drafts}

    def offer(self, run: str, messages: Sequence[TaskResult | None], *, counted: bool = True) -> None:
        """Record the task results that the Spark driver is about to publish. `run` identifies this attempt at a batch.

        `counted` is False for a batch with no sequence number (epoch), which may be published without a commit record.
        """
        ledgers = {draft["ledger_id"] for each in messages if each is not None for _, draft in each.drafts}
        self._offered[run] = ledgers
        self._records[run] = sum(draft["records"] for each in messages if each is not None for _, draft in each.drafts)
        if not counted:
            self._uncounted.add(run)

    def _changed(self, table: Table, key: str, record: Record | None) -> None:
        if self._next_listener is not None:
            self._next_listener(table, key, record)
        if table is Table.LEDGERS and record is None and int(key) in self.published:
            self.violations.append(f"ledger {int(key)} was deleted, and is published")
        elif table is Table.TREE and SEGMENT.fullmatch(key):
            self._segment(key, record)
        elif table is Table.TREE and record is not None and (token := TOKEN.fullmatch(key)):
            self._runs.setdefault(int(token[2]), token[1])
        elif table is Table.TREE and (sink := MARKER.fullmatch(key)) and record is not None and record.data:
            self._marker(sink[1], json.loads(record.data))

    def _segment(self, key: str, record: Record | None) -> None:
        if record is None:
            self.violations.append(f"segment {key} is gone")
            return
        ledger = decode_segment(record.data).ledger_id
        if self.published.setdefault(ledger, key) != key:
            self.violations.append(f"ledger {ledger} is published twice")
        run = self._runs.get(ledger)
        own = self._offered.get(run or "")
        if run is None or own is None or (ledger not in own and ledger in self._attempted):
            self.violations.append(f"ledger {ledger} is published, but the driver did not accept its attempt")
        elif run not in self._uncounted and run not in self._staged_runs():
            self.violations.append(f"ledger {ledger} is published, but no marker names its run")
        if f"{ledger}" not in {str(int(each)) for each in self._store.records(Table.LEDGERS)}:
            self.violations.append(f"ledger {ledger} is published, and does not exist")

    def _staged_runs(self) -> set[str]:
        """Return the id of each sink's latest attempt to commit a batch, as stored in the metadata store."""
        records = self._store.records(Table.TREE)
        return {json.loads(each.data)["staged"] for key, each in records.items() if MARKER.fullmatch(key) and each.data}

    def _marker(self, sink: str, marker: dict[str, str]) -> None:
        query = marker["query"]
        if self._queries.setdefault(sink, query) != query and query not in self.resets:
            self.violations.append(f"sink {sink} passed from query {self._queries[sink]} to {query}")
        self._queries[sink] = query
        if marker["state"] == "done":
            records = self._store.records(Table.TREE)
            segments = [decode_segment(record.data) for key, record in records.items() if SEGMENT.fullmatch(key)]
            there = sum(each.records for each in segments if self._runs.get(each.ledger_id) == marker["staged"])
            wanted = self._records.get(marker["staged"], 0)
            if there != wanted:
                self.violations.append(
                    f"sink {sink} has published epoch {marker['epoch']}: {there} records, not {wanted}"
                )
