"""Random histories of a following job: records, and whatever owners, catalogs, stores and time do around it.

Events happen in the job's progress callback, so between its steps, or between a batch's plan and its commit. After each
one, DuckDB must find in the table the rows of some prefix of the records.
"""

import random
import shutil
import threading
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

import pyarrow as pa
from deltalake import DeltaTable
from pyiceberg.exceptions import CommitFailedException

from bookkeeper.spark.errors import JobError
from bookkeeper.tables.formats.iceberg.folder import FolderCatalog
from bookkeeper.tables.storage.files import Storage
from tests.support.tables import UPDATES, engine, query

from .clock import DAY
from .crashes import Crash
from .outside.delta_owner import DeltaOwner
from .outside.faulty_catalog import LOST_RESPONSE
from .registry_keys import avro_key, protobuf_key
from .test_change_events import event, wrapped
from .test_identity import share_folder
from .test_personal_data import files_with

EVENTS, ERASE_DAYS, MAX_TABLES = 24, 9, 3
PLACES = ("delta", "sql", "delta", "rest", "delta", "folder", "sql")
ENCODINGS = (
    lambda _, key: wrapped(id=({"type": "int32"}, key)),
    lambda _, key: wrapped(id=({"type": "int64"}, key)),
    lambda _, key: f'{{"id":{key}}}',
    lambda _, key: f'{{"schema": null, "payload": {{"id": {key}}}}}',
)
FRAMED_ENCODINGS = (
    lambda registry, key: avro_key(registry, id=("long", key)),
    lambda registry, key: protobuf_key(registry, id=("int32", key)),
)
KEYS = range(12)
SPELLINGS = ("{days} days", "interval {days} days", "INTERVAL {hours} HOURS", "{days} days 1 hour -60 minutes")


@dataclass
class Version:
    number: int
    rows: list
    files: list
    is_jobs: bool
    seen: float
    """When it was last known to be current."""


@dataclass
class Table:
    """What the owner knows of a table."""

    name: object
    history: float
    log: float = 1e10
    versions: list = field(default_factory=list)
    replaced: list = field(default_factory=list)
    """The versions whose files must still exist, although the log may be shorter."""
    deleted: set = field(default_factory=set)
    """The rows that the owner has deleted, and that no rollback can have brought back."""
    undone: set = field(default_factory=set)
    is_known: bool = False
    """Whether a run has stored the options that later ones omit."""
    may_delay: bool = False
    """Whether the owner has done anything that can delay an erasure."""

    def roll_back(self):
        self.undone, self.deleted = self.undone | self.deleted, set()


class History:
    def __init__(self, seed, pipeline, lake, clock, fuse, monkeypatch, shard, registry):
        self.dice = dice = random.Random(seed)
        self.registry = registry
        self.pipeline, self.lake, self.clock, self.fuse, self.monkeypatch = pipeline, lake, clock, fuse, monkeypatch
        self.place, self.root = PLACES[seed % len(PLACES)], pipeline.table
        self.root.mkdir()
        self.in_catalog, self.is_delta = self.place in ("sql", "rest"), self.place == "delta"
        pipeline.format, mode = "delta" if self.is_delta else "iceberg", dice.choice(["latest"] * 3 + ["append"])
        self.options = {"mode": mode, "debezium": mode == "latest" and dice.random() < 0.6, "retry_timeout": 30}
        self.options |= {"catalog": self.place} if self.in_catalog else {}
        self.encodings = ENCODINGS
        if mode == "latest" and dice.random() < 0.35:  # each task's client for the registry takes a while to start
            self.options["registry"] = registry.url
            self.encodings += FRAMED_ENCODINGS * 2
        self.remembered = {"omit": "email", "history": dice.choice([900, DAY, 3 * DAY])}
        self.remembered |= {"updates": dice.choice(UPDATES)} if mode == "latest" else {}
        self.remembered |= {"erase_after": ERASE_DAYS * DAY if dice.random() < 0.8 else float("inf")}
        shard(dice.choice([1, 1, 3]))
        self.records, self.prefixes, self.encoding = [], [0], dice.choice(self.encodings)
        self.source_tables = dice.choice([1, 2, 3])
        """The partitions of the database's table. Only the first has rows at the start."""
        self.tables, self.names = (
            [],
            (f"shop{seed}.t{n}" if self.in_catalog else self.root / f"t{n}" for n in range(99)),
        )
        self.table = self.new_table(next(self.names))
        self.trace, self.left, self.counts = [f"{self.place} {self.options} {self.remembered}"], EVENTS, Counter()
        self.remedy, self.is_torn, self.has_ended = None, False, False
        """What the operator does once the job has stopped; whether a commit is lost; and whether it must stop."""
        self.storage_faults, self.calls, self.torn_at, self.stop = [], 0, 0, threading.Event()
        for name in "open", "create", "listing":
            monkeypatch.setattr(Storage, name, self._faulty(getattr(Storage, name)))

    def _faulty(self, method):
        def call(*arguments, **options):
            if self.storage_faults and (error := self.storage_faults.pop()):
                raise error
            return method(*arguments, **options)

        return call

    # --- the model and the outside readers ---

    def model(self, count):
        records = self.records[:count]
        kept = records if self.options["mode"] == "append" else dict(records).items()
        return {n for _, n in kept if n is not None}

    def new_table(self, name):
        history = self.remembered["history"]
        self.tables.append(Table(name, history, (-(-history // DAY) + 1) * DAY if self.is_delta else 1e10))
        return self.tables[-1]

    def owned(self, table=None):
        name = (table or self.table).name
        if self.is_delta:
            return DeltaOwner(name)
        return self.lake.load_table(name) if self.in_catalog else FolderCatalog(name).load_table("")

    def folder(self, table):
        return Path(self.owned(table).location().removeprefix("file://")) if self.in_catalog else table.name

    def read(self, table, version=None):
        if self.is_delta:
            scan = f"delta_scan('{table.name}'" + f", version => {version}" * (version is not None)
        else:
            scan = f"iceberg_scan('{self.owned(table).metadata_location.removeprefix('file://')}'"
            scan += f", snapshot_from_id => {version}" * (version is not None)
        found = engine().execute(f"select * from {scan})").to_arrow_table()
        assert "email" not in found.column_names
        return sorted(found["n"].drop_null().to_pylist()) if "n" in found.column_names else []

    def matches(self, table, rows, count):
        expected = self.model(count) - table.deleted
        return len(rows) == len(set(rows)) and expected - table.undone <= set(rows) <= expected

    def observe(self, table):
        """Check the present rows, and remember their version."""
        if self.is_delta:
            number = (found := DeltaTable(table.name)).version()
            files = [Path(path).relative_to(table.name) for path in found.file_uris()]
            is_jobs = any("txn" in each for each in self.owned(table).actions(number))
        else:
            snapshot = self.owned(table).current_snapshot()
            number, files, is_jobs = snapshot.snapshot_id, [], bool(snapshot.summary["bookkeeper.to-table"])
        if not table.versions or table.versions[-1].number != number:
            rows = self.read(table)
            assert any(self.matches(table, rows, count) for count in self.prefixes), (table.name, rows)
            table.versions.append(Version(number, rows, files, is_jobs, 0))
            table.replaced.append(table.versions[-1])
        table.versions[-1].seen, table.is_known = time.time(), True

    def forget_expired(self):
        for table in self.tables:
            readable, kept = (time.time() + 60 - each for each in (min(table.history, table.log), table.history))
            table.versions[:-1] = [each for each in table.versions[:-1] if each.seen > readable]
            table.replaced[:] = [each for each in table.replaced if each.seen > kept]

    def check_versions(self, table):
        self.forget_expired()
        for each in table.versions[:1] + self.dice.sample(table.versions, min(2, len(table.versions))):
            assert self.read(table, each.number) == each.rows, (table.name, each)
        assert not [path for each in table.replaced for path in each.files if not (table.name / path).exists()]

    # --- running the job ---

    def run_job(self, table, **options):
        self.pipeline.table = table.name
        return self.pipeline.run(**self.options, **({} if table.is_known else self.remembered), **options)

    def search(self):
        self.send()
        self.run_job(self.table)
        self.observe(self.table)
        while (self.left or self.remedy or self.is_torn) and not self.has_ended:
            self.follow()
        self.finish()

    def follow(self):
        self.stop = threading.Event()
        self.pipeline.table = self.table.name
        try:
            self.pipeline.run(**self.options, follow=True, interval=0.001, stop=self.stop, on_progress=self.on_progress)
        except Crash:
            self.trace.append("killed")
        except JobError as error:
            self.trace.append(f"stopped: {error}")
            if self.remedy is None or self.remedy[0] not in str(error):
                raise
        self.fuse[0], self.storage_faults[:], self.lake.server.faults[:] = -1, [], []
        if self.remedy is not None:
            remedy, self.remedy = self.remedy[1], None
            remedy()
        elif self.is_torn:
            self.run_job(self.table)
            self.is_torn = False

    def on_progress(self, report):
        fuse, self.fuse[0] = self.fuse[0], -1
        self.calls += 1
        assert self.calls < 20 * EVENTS, "the job makes no progress"
        if self.is_torn and self.dice.random() < 0.3:
            self.stop.set()
        elif self.is_torn:  # until the job's next check
            self.clock.pass_days(61 / DAY)
            self.is_torn = not any(each == {"RESTORE"} for each in self._operations_since(self.torn_at))
        elif self.remedy is None:
            self.observe(self.table)
            self.act(report)
        if self.fuse[0] < 0:
            self.fuse[0] = fuse

    def _operations_since(self, number):
        owner = self.owned()
        for each in (each for each in owner.numbers() if each > number):
            yield {action["commitInfo"]["operation"] for action in owner.actions(each) if "commitInfo" in action}

    def act(self, report):
        if not self.left:
            if not report.lag:
                self.stop.set()
            return
        self.left -= 1
        events = {self.send: 8, self.pass_days: 4, self.restart: 1, self.kill: 2, self.fail_storage: 1.5}
        events |= {self.rename: 1, self.swap: 0.7, self.drop: 0.3, self.roll_back: 1.5, self.change_properties: 2}
        events |= {self.delete_row: 2, self.rewrite: 1, self.expire: 1}
        events |= {self.overwrite_commit: 3} if self.is_delta else {self.branch: 1.5}
        events |= {self.throttle: 2, self.expire_credentials: 1} if self.place == "rest" else {}
        events |= {self.change_converter: 2, self.use_text_keys: 0.1} if self.options["mode"] == "latest" else {}
        events |= {self.truncate: 2} if self.options["debezium"] else {}
        (chosen,) = self.dice.choices(list(events), list(events.values()))
        self.trace.append(f"{chosen.__name__}{' during a batch' * bool(report.lag)}")
        self.counts[chosen.__name__] += 1
        chosen()
        if self.remedy is None and not self.is_torn:
            self.observe(self.table)
        self.forget_expired()

    def finish(self):
        """Check that the tables that were set aside are unharmed, let them all catch up, and wait for the erasure."""
        for table in self.tables:
            self.check_versions(table)
            assert table is self.table or self.read(table) == table.versions[-1].rows, table.name
        if self.has_ended:
            return
        reports, erases = {}, self.remembered["erase_after"] < float("inf")
        for step in range(13 if erases else 2):
            self.clock.pass_days(ERASE_DAYS / 12 * bool(step))
            for table in self.tables:
                reports[table.name] = self.run_job(table)
                self.observe(table)
                if step in (0, 1, 3):
                    self.check_versions(table)
        for table in self.tables:
            rows = self.read(table)
            assert self.matches(table, rows, len(self.records)), (table.name, rows)
            assert not files_with(self.folder(table), "private")
            if erases:
                self.check_erasure(table, rows, reports[table.name].erasure_delays)

    def check_erasure(self, table, rows, delays):
        self.counts["delayed" if delays else "erased"] += 1
        assert table.may_delay or not delays, delays
        gone = "|".join(f"secret-{n}-" for _, n in self.records if n is not None and n not in rows)
        assert delays or not gone or not (found := files_with(self.folder(table), gone)), found

    # --- events ---

    def send(self):
        batches = [], []
        keys = KEYS if self.records else KEYS[:: self.source_tables]
        for key in self.dice.choices(keys, k=self.dice.randint(1, 9) if self.records else 12):
            n = None if self.records and self.dice.random() < 0.25 else len(self.records)
            row = None if n is None else {"n": n, "secret": f"secret-{n}-", "email": "private"}
            is_event = self.options["debezium"]
            value = self.event("u" if row else "d", key % self.source_tables, row) if is_event else row
            batches[key % 2].append((self.encoding(self.registry, key), value))
            self.records.append((key, n))
        for partition, records in enumerate(batches):
            if records:
                self.pipeline.send(*records, partition=partition)
        self.prefixes.append(len(self.records))

    def event(self, operation, source_table, row=None):
        value = event(operation, len(self.records), **row or {})
        value["source"]["table"] = f"part_{source_table}"
        return value

    def truncate(self):
        source_table = self.dice.randrange(self.source_tables)
        self.pipeline.send((None, self.event("t", source_table)), partition=self.dice.randrange(2))
        self.records += [(key, None) for key in KEYS[source_table :: self.source_tables]]
        self.prefixes.append(len(self.records))

    def change_converter(self):
        self.encoding = self.dice.choice(self.encodings)
        self.send()

    def use_text_keys(self):
        self.encoding = lambda _, key: f"Struct{{id={key}}}"
        self.send()
        self.remedy = "the key's encoding has changed", lambda: setattr(self, "has_ended", True)

    def pass_days(self):
        self.clock.pass_days(self.dice.choice([0.001, 0.02, 0.02, 0.5, 1.5, 4, 40]))

    def restart(self):
        self.stop.set()

    def kill(self):
        self.send()
        self.fuse[0] = self.dice.randint(1, 14)

    def fail_storage(self):
        self.send()
        error = self.dice.choice([OSError("SlowDown"), PermissionError("ExpiredToken"), RuntimeError("reset")])
        self.storage_faults[:0] = [error, *[None] * self.dice.randrange(25)] * self.dice.randint(1, 2)

    def throttle(self):
        self.send()
        status = self.dice.choice([429, 400, 408, 503, LOST_RESPONSE, LOST_RESPONSE])
        self.lake.server.faults += [*[None] * self.dice.randrange(4), status] * self.dice.randint(1, 2)

    def expire_credentials(self):
        self.lake.server.session += 1

    def move(self, table, name):
        if self.in_catalog:
            self.lake.rename_table(table.name, name)
        else:
            shutil.rmtree(name, ignore_errors=True)  # what a batch in flight has written since the table left
            table.name.rename(name)
        table.name = name

    def rename(self):
        table, name = self.table, self.table.name
        self.move(table, next(self.names))
        remedies = [lambda: self.move(table, name)]
        if self.place != "folder":  # such a table is readable only where it was created
            remedies += [lambda: None] + [lambda: self.rebuild(name)] * 3 * (len(self.tables) < MAX_TABLES)
        self.remedy = "was dropped, renamed or moved", self.dice.choice(remedies)

    def rebuild(self, name):
        assert not self.lake.table_exists(name) if self.in_catalog else not list(name.glob("*/*.json"))
        self.table = self.new_table(name)
        with self.monkeypatch.context() as patch:
            if self.in_catalog and self.dice.random() < 0.5:
                self.trace.append("in a shared folder")
                share_folder(patch)
                for each in self.tables:
                    each.may_delay = True
            self.run_job(self.table)
        self.observe(self.table)

    def swap(self):
        if len(self.tables) == 1:
            return self.rename()
        old, new = self.table, self.dice.choice([each for each in self.tables if each is not self.table])
        names = old.name, new.name
        for table, name in (old, next(self.names)), (new, names[0]), (old, names[1]):
            self.move(table, name)
        self.remedy = "was replaced by another", lambda: setattr(self, "table", new)
        return None

    def drop(self):
        name = self.table.name
        self.lake.drop_table(name) if self.in_catalog else shutil.rmtree(name)
        self.tables.remove(self.table)
        self.remedy = "was dropped, renamed or moved", lambda: self.rebuild(name)

    def roll_back(self):
        if targets := [each.number for each in self.table.versions[:-1] if each.is_jobs]:
            target, owned = self.dice.choice(targets), self.owned()
            owned.restore(target) if self.is_delta else owned.manage_snapshots().set_current_snapshot(target).commit()
            self.table.roll_back()

    def overwrite_commit(self):
        """Replace a commit of the last seconds, which only the job's have followed."""
        owner, numbers = self.owned(), []
        for number in reversed(owner.numbers()[-3:]):
            actions = owner.actions(number)
            if not any("txn" in each for each in actions) or actions[0]["commitInfo"]["timestamp"] < 1000 * (
                time.time() - 30
            ):
                break
            numbers.append(number)
        if numbers:
            number, self.torn_at = self.dice.choice(numbers), owner.numbers()[-1]
            self.trace.append(f"commit {number} of {self.torn_at}")
            in_checkpoint = (owner.log / f"{number:020}.checkpoint.parquet").exists()
            owner.commit(number=number)
            self.is_torn = number < self.torn_at and not in_checkpoint
            for some in self.table.versions, self.table.replaced:
                some[:] = [each for each in some if each.number < number]

    def change_properties(self):
        table, days, which = self.table, self.dice.choice([1, 2, 3, 365]), self.dice.randrange(4)
        table.may_delay |= days > 2 or which == 3
        if self.is_delta:
            text = self.dice.choice(SPELLINGS).format(days=days, hours=24 * days)
            name = (
                "deletedFileRetentionDuration",
                "logRetentionDuration",
                "checkpointInterval",
                "enableExpiredLogCleanup",
            )
            self.owned().write_checksum(self.owned().set(**{name[which]: (text, text, "2", "FALSE")[which]}))
            table.log = days * DAY if which == 1 else table.log
            table.may_delay |= table.log > 2 * DAY
        else:
            name = ("max-snapshot-age-ms", "max-ref-age-ms", "min-snapshots-to-keep")
            given = (
                {f"history.expire.{name[which]}": 1 + days % 3 if which == 2 else days * DAY * 1000}
                if which < 3
                else {}
            )
            self.owned().transaction().set_properties(given or {"gc.enabled": "no"}).commit_transaction()
            table.may_delay |= which == 2
        table.history = days * DAY if which == 0 else table.history
        self.trace.append(f"property {which}, {days} days")

    def delete_row(self):
        if rows := self.table.versions[-1].rows:
            n = self.dice.choice(rows)
            if self.is_delta:
                self.owned().rewrite(self._stored_rows(f"where n is distinct from {n}"), deleted=f"secret-{n}-")
                self.table.may_delay |= self.table.history + self.table.log > 3 * DAY
            else:
                self.owned().delete(f"n = {n}")
            self.table.deleted.add(n)

    def _stored_rows(self, condition=""):
        return query(self.table.name, "*", condition).cast(pa.schema(DeltaTable(self.table.name).schema().to_arrow()))

    def rewrite(self):
        owned = self.owned()
        owned.rewrite(self._stored_rows()) if self.is_delta else owned.overwrite(owned.scan().to_arrow())
        self.table.may_delay |= self.is_delta and self.table.history + self.table.log > 3 * DAY

    def expire(self):
        """Let the owner's engine drop expired versions, but not their files, which the job may then have to report."""
        table, owned = self.table, self.owned()
        table.may_delay = True
        if self.is_delta:
            owned.clean_log(lambda path: path.exists() and self.clock.time_of(path) < time.time() - table.log)
        else:
            owned.maintenance.expire_snapshots().older_than(datetime.fromtimestamp(time.time(), UTC)).commit()
            del table.versions[:-1]

    def branch(self):
        owned, name = self.owned(), f"ref{self.left}"
        snapshot, age = owned.current_snapshot().snapshot_id, self.dice.choice([None, DAY * 1000])
        self.table.may_delay |= age is None
        if self.dice.random() < 0.4:
            owned.manage_snapshots().create_tag(snapshot, name, max_ref_age_ms=age).commit()
        else:
            owned.manage_snapshots().create_branch(snapshot, name, max_ref_age_ms=age).commit()
            if rows := self.table.versions[-1].rows:
                self.table.may_delay = True  # PyIceberg's write drops the branch's age
                with suppress(CommitFailedException):
                    owned.delete(f"n = {rows[0]}", branch=name)
