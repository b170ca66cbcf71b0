"""The nodes of `node.py` start with all their state, and their merging, tables, ingests and export continue."""

import json
import sys
from pathlib import Path

import pytest

from bookkeeper.client.placement.mapping import read_assignments
from bookkeeper.metadata.cluster_state.backup_status import read_statuses
from bookkeeper.metadata.cluster_state.bookie_records import BookieRecords, MachineRecord
from bookkeeper.runtime.ports import free_port
from tests.long.kafka_load import READER, WRITER, read_all, send
from tests.long.process import ROOT, run
from tests.support.tables import FORMATS, engine, rows

from . import cluster, node
from .archives import archives, case
from .cluster import RECORDS
from .node import GONE, MACHINE, append
from .operated import command
from .test_stored_clusters import payloads

pytestmark = [pytest.mark.parametrize("archive", [*map(case, archives("node"))]), pytest.mark.usefixtures("upgraded")]


async def test_records_of_machines_and_backups_are_read():
    async with node.connected() as driver:
        records, bookies = BookieRecords(driver), sorted((await driver.discovery.list_all()).value)
        assert len(bookies) == 2
        assert await records.machines(bookies) == dict.fromkeys(bookies, MachineRecord(MACHINE))
        assert sorted((await read_assignments(driver.tree)).machine_racks) == bookies
        assert await records.machines([GONE]) == {GONE: MachineRecord("other", leaving=True)}
        assert await records.lost() == {GONE}
        assert await records.is_in_first_refill_round(GONE)
        assert await records.waiting([GONE], 1) == {GONE: {"disk": "reason"}}
        assert [*await read_statuses(driver)] == [Path("backups/series").read_text().strip()]


def test_the_directory_of_backups_restores_the_namespace():
    for path in Path().glob("meta.db*"):
        path.rename(f"lost-{path}")
    command("metadata", "restore", "backups", "--uri", cluster.URI)
    with cluster.open_namespace() as namespace:
        check_settings(namespace)


@pytest.mark.long
@pytest.mark.spark
def test_the_node_serves_and_every_job_continues():
    servers = f"127.0.0.1:{free_port()}"
    broker = f"broker.listeners=SASL_PLAINTEXT://{servers}", "broker.authorizer.class.name=StandardAuthorizer"
    with node.running("--broker", *(f"--set={each}" for each in broker)), cluster.open_namespace() as namespace:
        assert len(namespace.client.writable_bookies()) == 2  # as recorded; a lone node's default is three
        check_settings(namespace)
        check_merged_stream(namespace)
        check_tables(namespace)
        check_spark_jobs(namespace)
        check_topics(servers)


def check_settings(namespace):
    assert (namespace.acls.list(), namespace.acls.inert()) == (sorted(node.ACLS), [])
    assert {each.user for each in namespace.users.list()} == {READER, WRITER}
    assert namespace.topics.get("unlimited").configs == node.UNLIMITED
    assert namespace.topics.get("orders").streams == ["orders", "orders/1"]
    for stream in ("merged", "prices/0"):
        assert namespace.policy(stream).merging == node.MERGING
        assert namespace.info(stream).segments[0].merged


def check_merged_stream(namespace):
    positions = json.loads(Path("positions.json").read_text())
    for _ in range(2):  # the first run only notes orphans
        assert not namespace.maintain(orphan_grace=0).failed
    for more in ([], [b"new"] * 6):
        for payload in more:
            with namespace.open_writer("merged") as writer:
                writer.append(payload)
        namespace.compact("merged")
        for index, position in enumerate(positions):
            assert payloads(namespace, "merged", start=position) == RECORDS[index:] + more
        assert payloads(namespace, "merged", subscriber="billing") == RECORDS[4:] + more
    assert len(namespace.info("merged").segments) <= 4, "it merges without `enable_merging`"


def check_tables(namespace):
    append(namespace, "orders", ("b", {"id": 4}), ("d", {"id": 5}))
    node.update_tables()
    for name in FORMATS:
        assert rows(Path(name).absolute(), "id", "order by id") == [(3,), (4,), (5,)]
        assert rows(Path(f"{name}-letters").absolute(), "_offset") == [(3,)]


def check_spark_jobs(namespace):
    """Each change gives the expected rows only under the recorded kind."""
    Path("logs/app.log").write_text("first\nsecond\nthird\n")
    Path("logs/app.log").rename("logs/app.log.1")
    Path("logs/app.log").write_text("fourth\n")
    Path("deliveries/2.txt").write_text("first\nsecond\n")
    Path("cumulative/all.txt").write_text("third\nsecond\nfirst\n")
    append(namespace, "typed", ("b", namespace.schema("typed").encode({"id": 2})))
    program = f"import {node.__name__} as node; node.run_spark_jobs(again=True)"
    run(sys.executable, "-c", program, cwd=Path.cwd(), PYTHONPATH=str(ROOT))
    added = {"logs": [b"third", b"fourth"], "deliveries": [b"first", b"second"], "cumulative": [b"third"]}
    for kind, lines in added.items():
        assert payloads(namespace, kind) == [b"first", b"second", *lines]
    exported = engine().execute("select id, _deleted from 'export/partition=0/*.parquet' order by _sequence_id")
    assert exported.fetchall() == [(1, False), (None, True), (2, False)]


def check_topics(servers):
    """The clients log in as stored users, and only the ACL with a range lets one write."""
    assert send(servers, WRITER, ("orders", 1), b"e", b"new") is None
    assert send(servers, READER, ("orders", 1), b"e", b"forbidden") == "TOPIC_AUTHORIZATION_FAILED"
    assert read_all(servers, [("prices", 0), ("unlimited", 0), ("orders", 1)]) == {
        ("prices", 0): {2: (b"c", b"1"), 3: (b"a", b"2"), 4: (b"d", b"1"), 5: (b"b", b"2")},
        ("unlimited", 0): {0: (b"key", b"kept")},
        ("orders", 1): {0: (b"c", b'{"id": 3}'), 1: (b"e", b"new")},
    }
