"""Release 0.4.0 neither delivers nor deletes transactional records."""

import os
import subprocess
import sys

import pytest

import bookkeeper.sync
from bookkeeper.testing import EmbeddedCluster
from tests.support.references import ROOT

ck = pytest.importorskip("confluent_kafka")

pytestmark = pytest.mark.slow

CLIENT = """
import asyncio, sys
import bookkeeper

async def read(ns, **options):
    async with ns.open_reader("t/0", **options) as reader:
        async for record in reader:
            print(record.value.decode(), flush=True)

async def main(uri):
    async with bookkeeper.open_namespace(uri) as ns:
        for attempt in (
            read(ns),
            read(ns, tail=False, skip_lost=True, skip_truncated=True),
            ns.truncate("t/0", bookkeeper.Position(9, 0, 0), delete=True),
            ns.recover("t/0"),
            ns.delete("t/0"),
        ):
            try:
                await attempt
            except bookkeeper.BookKeeperError as error:
                print("unsupported segment version 6" in str(error) or error, flush=True)
            input()

asyncio.run(main(sys.argv[1]))
"""


def test_the_previous_release_stops_at_the_first_transaction(tmp_path):
    source = subprocess.check_output(["git", "archive", "54a07ed4", "src"], cwd=ROOT)
    subprocess.run(["tar", "x", "-C", tmp_path], input=source, check=True)
    released = os.environ | {"PYTHONPATH": str(tmp_path / "src"), "BOOKKEEPER_COMPILED": "0"}
    with EmbeddedCluster(1, brokers=1) as cluster:
        uri, settings = (
            f"distributedlog-{cluster.uri}?namespace=/streams",
            {"bootstrap.servers": cluster.bootstrap_servers},
        )
        with bookkeeper.sync.open_namespace(uri) as ns:
            ns.topics.create("t", configs={"store.producer.batches": "false"})
        plain, producer = ck.Producer(settings), ck.Producer(settings | {"transactional.id": "p"})
        plain.produce("t", b"plain")
        assert not plain.flush(120)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with subprocess.Popen([sys.executable, "-c", CLIENT, uri], env=released, **pipes) as old:
            try:
                assert old.stdout.readline() == "plain\n"
                producer.init_transactions(120)
                for value, end in (b"aborted", producer.abort_transaction), (b"committed", producer.commit_transaction):
                    producer.begin_transaction()
                    producer.produce("t", value)
                    assert not producer.flush(120)
                    end(120)
                assert old.stdout.readline() == "True\n"
                assert old.communicate("\n" * 5, 120)[0].splitlines() == ["True"] * 4
            finally:
                old.kill()
        with bookkeeper.sync.open_namespace(uri) as ns, ns.open_reader("t/0") as reader:
            assert [reader.read(1)[0].value for _ in range(2)] == [b"plain", b"committed"]
