"""One of a bookie's three ext4 file systems fails while Java's client writes and reads. Needs root."""

import asyncio
import os
import signal
import subprocess

import pytest

import bookkeeper
from bookkeeper.autorecovery.checker import digest_of
from bookkeeper.bookie.repair import assignment
from bookkeeper.bookie.storage.engines import ENGINES, java_class
from bookkeeper.client.reads.replicas import Copy, Replicas
from tests.chaos.disks import fail_file_system
from tests.interop.support.clients import expected
from tests.interop.support.cluster import JAVA, OURS
from tests.interop.support.peer import Refused
from tests.interop.support.report import verifies
from tests.support.cli import command, findings
from tests.support.waiting import until

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(os.geteuid() != 0 or not os.path.exists("/dev/loop-control"), reason="needs loop devices"),
]

SIZE, COUNT = 1000, 600


def mount_new(path):
    image = path.with_suffix(".img")
    image.unlink(missing_ok=True)
    with image.open("xb") as file:
        file.truncate(2 << 30)
    subprocess.run(["mkfs.ext4", "-q", image], check=True)
    subprocess.run(["mount", "-o", "loop", image, path], check=True)


@pytest.fixture
def disks(tmp_path):
    paths = [tmp_path / f"disk{number}" for number in range(3)]
    for path in paths:
        path.mkdir()
        mount_new(path)
    yield paths
    for path in paths:
        subprocess.run(["umount", "--lazy", path], check=False)


async def write_and_read(client, closed, stop):
    """Like a broker, begin a new ledger when one is fenced. Returns the entries acknowledged in each."""
    acknowledged = {}
    while not stop.is_set():
        writer = await client.create(qa=2)
        acknowledged[writer.ledger] = 0
        try:
            for _ in range(10):
                acknowledged[writer.ledger] = 1 + await writer.fill(30, SIZE)
                assert await closed[len(acknowledged) % len(closed)].read() == expected([SIZE] * COUNT)
            await writer.close()
        except Refused as error:
            if not str(error).startswith(("-101:", "-17:", "-11:")):  # fenced, or closed by another client
                raise
    return acknowledged


@pytest.mark.parametrize(("engine", "how"), list(zip(ENGINES, ("errors", "read-only", "errors"), strict=True)))
@verifies("Recovery", "one of three disks fails under Java's load: nothing is lost, and Java opens the restored bookie")
async def test_one_disk_of_three_fails(disks, new_cluster, connect, engine, how):
    cluster = new_cluster(
        OURS, OURS, OURS, ledgerStorageClass=java_class(engine), autoRecoveryDaemonEnabled="true", logSizeLimit=1 << 20
    )
    [bookie] = cluster.add(OURS, ledgerDirectories=",".join(map(str, disks)), diskFailureTimeoutSec=5)
    cluster.init_by_us()
    await asyncio.to_thread(cluster.start)
    client, closed, stop = await connect(cluster, "java-v3"), [], asyncio.Event()
    for _ in range(9):
        writer = await client.create(e=4, qa=3)
        await writer.fill(COUNT, SIZE)
        await writer.close()
        closed.append(await client.open(writer.ledger))
    await asyncio.to_thread(bookie.stop)
    await asyncio.to_thread(bookie.start)
    await client.sees(bookie.id)
    process, load = bookie.process, asyncio.create_task(write_and_read(client, closed, stop))

    async def healthy_but_for_the_disk():
        assert not load.done() or stop.is_set(), load.result()
        found = await findings(cluster.uri)
        return {name for name, each in found.items() if each["severity"] != "note"} == {"disk-failed"}

    await asyncio.sleep(2)
    fail_file_system(disks[0], how)
    await until(lambda: bookie.log.read_text().count(" serves\n") == 3 or not bookie.running, seconds=120)
    await asyncio.sleep(2)
    stop.set()
    acknowledged = await load | {each.ledger: COUNT for each in closed}
    await until(healthy_but_for_the_disk, seconds=200, pause=2)
    assert (bookie.process, bookie.running) == (process, True)

    async def verify():
        await client.sees(bookie.id)
        for ledger, count in acknowledged.items():
            reader = await client.open(ledger)
            state = await reader.state()
            assert state.lac + 1 >= count
            assert state.lac < 0 or await reader.read() == expected([SIZE] * (state.lac + 1))
        async with bookkeeper.connect(cluster.uri) as ours:
            for ledger in acknowledged:
                metadata = await ours.get_ledger_metadata(ledger)
                replicas = Replicas(ours.context, metadata, digest_of(metadata))
                assigned = list(assignment.assigned(metadata, bookie.id, 0, metadata.last_entry_id + 1))
                async for entry_id, reply in replicas.each(bookie.id, assigned):
                    assert isinstance(replicas.examine(entry_id, reply), Copy), (ledger, entry_id)

    await verify()
    await asyncio.to_thread(bookie.kill)
    await asyncio.to_thread(bookie.start)
    await verify()
    await asyncio.to_thread(bookie.stop, signal.SIGTERM)
    assert "disks restore" in (await command("config", "check", "--java", "--conf", bookie.conf, code=1)).output
    subprocess.run(["umount", disks[0]], check=True)
    mount_new(disks[0])
    await command("shell", "restore-disk", disks[0], "--conf", bookie.conf)
    await command("config", "check", "--java", "--conf", bookie.conf)
    await asyncio.to_thread(bookie.start, JAVA)
    await verify()
