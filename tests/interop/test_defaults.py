"""What a bookie does about Java without being told: it keeps the wrong engine out, and leaves repairs to it."""

import asyncio

from bookkeeper.autorecovery import standby
from bookkeeper.bookie.storage.engines import DB, java_class
from tests.interop.support.clients import expected
from tests.interop.support.cluster import JAVA, OURS, wait_until
from tests.interop.support.report import verifies
from tests.support.cli import command
from tests.support.waiting import until
from tests.unit.autorecovery.test_standby import count_calls

from .test_autorecovery import start_autorecovery


@verifies("Disk", "Java refuses a directory whose engine its settings do not name, until `config check --java` passes")
async def test_java_starts_only_with_the_right_engine(new_cluster, connect):
    cluster = new_cluster(OURS)
    cluster.init_by_us()
    await asyncio.to_thread(cluster.start)
    (bookie,), client = cluster.bookies, await connect(cluster, "ours-auto")
    writer = await client.create(e=1, qw=1, qa=1, password="p")
    await writer.fill(3, 10)
    await writer.close()
    await asyncio.to_thread(bookie.stop)
    line = f"ledgerStorageClass={java_class(DB)}\n"
    bookie.conf.write_text(bookie.conf.read_text().replace(line, "gcWaitTime=1000\n"))
    await asyncio.to_thread(bookie.start)
    await asyncio.to_thread(bookie.stop)

    assert line.strip() in (await command("config", "check", "--java", "--conf", bookie.conf, code=1)).output
    bookie.spawn(JAVA)
    refusal = 'For input string: "run-bookkeeper-config-check--java"'
    await asyncio.to_thread(wait_until, lambda: refusal in bookie.log.read_text(), "Java fails to start")
    await asyncio.to_thread(bookie.kill)

    bookie.conf.write_text(bookie.conf.read_text() + line)
    await command("config", "check", "--java", "--conf", bookie.conf)
    await asyncio.to_thread(bookie.start, JAVA)
    reader = await (await connect(cluster, "ours-auto")).open(writer.ledger, password="p")
    assert await reader.read() == expected([10] * 3)


@verifies("Repair", "By default, our bookies start autorecovery only once Java's has stopped")
async def test_repair_is_left_to_java(new_cluster, connect, monkeypatch):
    monkeypatch.setattr(standby, "POLL_SECONDS", 0.01)
    polls = count_calls(monkeypatch, standby, "read_session_records")
    cluster = new_cluster(OURS, OURS)
    cluster.init_by_us()
    await asyncio.to_thread(cluster.start)
    driver = (await connect(cluster, "ours-auto")).bk.context.driver.unwrapped
    daemon = start_autorecovery(cluster)
    try:
        while await driver.auditor.current() is None:
            assert daemon.poll() is None
            await asyncio.sleep(0.1)
        waiting = asyncio.create_task(standby.wait_unless_java_repairs(driver))
        await until(lambda: len(polls) > 3 * standby.VACANT_POLLS)
        assert not waiting.done()
    finally:
        daemon.terminate()
        daemon.wait()
    await until(waiting.done)
