"""Striped ledgers during an upgrade: Java's bookies do not know striped batch reads (spec wire-protocol §2.6)."""

import asyncio
import os
import subprocess
import sys

import pytest

import bookkeeper
from bookkeeper.config import ClientConfiguration
from bookkeeper.protocol.checked_entries import split_entries
from bookkeeper.protocol.messages import BatchReadRequest, Status
from bookkeeper.protocol.stripe import Stripe
from tests.interop.conftest import PATIENCE
from tests.interop.support.clients import expected
from tests.interop.support.cluster import JAVA, OURS
from tests.interop.support.report import verifies
from tests.releases.record import PREVIOUS, extract

COUNT = 600
CONTENT = expected(range(100, 100 + COUNT))

READ_LEDGERS = """
import asyncio, hashlib, sys
import bookkeeper

async def main(source, uri, *ledgers):
    assert bookkeeper.__file__.startswith(source)
    async with bookkeeper.connect(uri) as client:
        for ledger in ledgers:
            async with client.open_ledger_as_admin(int(ledger)) as reader:
                print(hashlib.sha256(b"".join([entry.data async for entry in reader])).hexdigest())

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.fixture
def released(tmp_path):
    """The environment variables with which a process runs release 0.7.0."""
    return {"PYTHONPATH": extract(PREVIOUS, tmp_path), "BOOKKEEPER_COMPILED": "0"}


async def check_responses(cluster, ledger, current):
    """Check how each bookie of a 4/2/2 ledger responds to a striped batch read and to a plain one."""
    async with bookkeeper.connect(cluster.uri, config=ClientConfiguration.from_mapping(PATIENCE)) as client:
        for index, bookie in enumerate((await client.get_ledger_metadata(ledger)).ensemble_at(0)):
            first, knows = index + 3, bookie in current
            striped = [first, first + 4, first + 8] if knows else [first]
            for stripe, ids in ((Stripe.of(4, [first]), striped), (None, [first, first + 1])):
                request = BatchReadRequest(ledger, first, 0, 3, 1 << 20, stripe=stripe)
                response = await client.context.bookies.request(bookie, request)
                assert (response.status, response.striped) == (Status.EOK, knows and stripe is not None)
                assert [int.from_bytes(entry[8:16]) for entry in split_entries(bytes(response.body), 9)] == ids


@verifies("Bookies", "Java's, current and 0.7.0 clients read striped ledgers from a mix of their bookies")
async def test_mixed_versions(new_cluster, connect, released):
    cluster = new_cluster(JAVA, OURS, OURS, OURS)
    _, old, *current = cluster.bookies
    old.environment = released
    await asyncio.to_thread(cluster.init_by_us)
    await asyncio.to_thread(cluster.start)
    ledgers = []
    for name, ensemble, quorum in (("ours-auto", 4, 2), ("java-v2", 3, 2), ("ours-auto", 4, 3)):
        writer = await (await connect(cluster, name)).create(e=ensemble, qw=quorum, qa=quorum)
        await writer.fill(COUNT, 100, 1)
        await writer.close()
        ledgers.append(writer.ledger)

    async def read_with_each_client():
        for name in ("java-v2", "java-v3", "ours-auto"):
            client = await connect(cluster, name)
            for ledger in ledgers * 2:  # the second time, our client knows the bookies' versions
                assert await (await client.open(ledger)).read() == CONTENT
        argv = [sys.executable, "-c", READ_LEDGERS, released["PYTHONPATH"], cluster.uri, *map(str, ledgers)]
        output = await asyncio.to_thread(subprocess.check_output, argv, env=os.environ | released, text=True)
        assert output.split() == [CONTENT.sha256] * len(ledgers)

    await check_responses(cluster, ledgers[0], {bookie.id for bookie in (old, *current)})
    await read_with_each_client()
    for bookie in (old, *current):
        await asyncio.to_thread(bookie.stop)
    # The two versions now serve each other's entry logs, and one bookie stays down.
    old.environment, current[0].environment = {}, released
    await asyncio.to_thread(cluster.start, [old, current[0]])
    await read_with_each_client()
