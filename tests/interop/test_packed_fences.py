"""Going back to Java from a bookie with packed fences."""

import asyncio

import pytest

from bookkeeper.bookie.storage.engines import DB, SORTED, java_class
from bookkeeper.protocol.digest import master_key
from bookkeeper.protocol.messages import Status
from tests.interop.support.cluster import JAVA, OURS, wait_until
from tests.interop.support.report import verifies
from tests.support.bookie import RawClient, add
from tests.support.cli import command

REFUSAL = {DB: "LedgerMetadataIndex.<init>", SORTED: 'For input string: "run-bookkeeper-disks-unpack-fences"'}
"""Part of Java's stack trace. The class of the first exception depends on the version."""


@pytest.mark.parametrize("engine", [DB, SORTED])
@verifies("Disk", "Java refuses a directory with packed fences, and honours them once they are unpacked")
async def test_java_starts_only_after_unpacking(new_cluster, connect, engine):
    """BI-24."""
    cluster = new_cluster(OURS, ledgerStorageClass=java_class(engine), packedFencesThreshold=1)
    cluster.init_by_us()
    await asyncio.to_thread(cluster.start)
    writer = await (await connect(cluster, "ours-auto")).create(e=1, qw=1, qa=1, password="p")
    await writer.fill(3)
    await writer.close()
    (bookie,) = cluster.add(OURS)
    await asyncio.to_thread(bookie.start)
    await asyncio.to_thread(bookie.stop)

    assert "unpack-fences" in (await command("config", "check", "--java", "--conf", bookie.conf, code=1)).output
    bookie.spawn(JAVA)
    await asyncio.to_thread(wait_until, lambda: REFUSAL[engine] in bookie.log.read_text(), "Java fails to start")
    assert not (bookie.running and bookie.registered)  # after a failed replay its process may stay (JH-15)
    await asyncio.to_thread(bookie.kill)

    assert "unpacked 1 fence" in (await command("disks", "unpack-fences", "--conf", bookie.conf)).output
    await command("config", "check", "--java", "--conf", bookie.conf)
    for kind in (JAVA, OURS):
        await asyncio.to_thread(bookie.start, kind)
        async with RawClient.to(bookie) as client:
            assert (await client.v3(add(writer.ledger, 3, master_key=master_key(b"p")))).status == Status.EFENCED
        await asyncio.to_thread(bookie.stop)
