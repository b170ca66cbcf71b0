"""A filling etcd is reported early. A full one can be read, and the printed remedy makes it writable again."""

import asyncio
import re
import shlex
import subprocess
from contextlib import aclosing, suppress

import pytest

import bookkeeper
from bookkeeper.administration.backup.directory import choose_backup
from bookkeeper.administration.backup.keeper import BackupKeeper
from bookkeeper.config import ServerConfiguration
from bookkeeper.errors import ServiceUnavailable
from bookkeeper.http_api.metrics.cluster import ClusterGauges
from bookkeeper.http_api.metrics.exposition import Exposition, Windows
from bookkeeper.metadata.tree import Create
from bookkeeper.runtime import TaskScope
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.topics.catalog import Topics
from tests.releases.operated import command
from tests.support.etcd import QUICK_ELECTION, Etcd
from tests.support.waiting import until
from tests.unit.metadata.test_etcd import opened

QUOTA = 8 << 20


@pytest.fixture
async def server(tmp_path):
    async with Etcd(tmp_path, *QUICK_ELECTION, f"--quota-backend-bytes={QUOTA}", "--backend-batch-limit=1") as etcd:
        async with bookkeeper.connect_admin(etcd.uri, metadata_only=True) as admin:
            await admin.cluster.create()
        await create_topic(etcd.uri, "orders")
        yield etcd


async def create_topic(uri, name):
    async with bookkeeper.connect(uri) as bk, bookkeeper.open_namespace("/streams", client=bk, create=True) as ns:
        await Topics(ns).create(name)


async def findings(uri):
    async with bookkeeper.connect_admin(uri) as admin:
        found = (await admin.diagnose()).findings
    return {each.name: each for each in found if each.name.startswith(("etcd-", "streams-unchecked"))}


async def fill(uri, share, live, size=50_000):
    """Write new records or, unless `live`, new versions of one, up to a share of the quota."""
    async with opened(uri) as driver:
        with suppress(ServiceUnavailable):
            while (space := (await driver.check_space())[0]).share < share:
                await driver.tree.make(path := f"/app/filler/{space.revision if live else 0}")
                await driver.tree.write(path, bytes(size))


async def exported(driver, *wanted):
    gauges = ClusterGauges(runtime := RealRuntime(), tasks := TaskScope(runtime, "test"))

    async def scrape():
        await gauges.refresh(driver)
        gauges.export(out := Exposition(Windows(runtime.now, 60)))
        return all(each in out.page() for each in wanted)

    await until(scrape, f"the gauges {wanted}")
    await tasks.close()


@pytest.mark.parametrize(
    "live", [False, pytest.param(True, marks=pytest.mark.long)], ids=["old versions", "live records"]
)
async def test_the_remedy_for_a_full_etcd_ends_the_outage(server, tmp_path, live):
    await fill(uri := server.uri, 0.5, live)
    assert not await findings(uri)
    await fill(uri, 0.7, live)
    assert re.search(r"7\d% of 8.0 MiB\..* the largest are /app/filler", (await findings(uri))["etcd-filling"].what)
    await fill(uri, 2, live)
    [(name, full)] = (await findings(uri)).items()
    assert name == "etcd-full"
    for words, expected in {
        "topic list": "orders", "stream list --recursive": "orders", "group list": "", "acl list": "", "user list": "",
        "ledger list": "", f"metadata backup {tmp_path}/copy": "1 topic",
    }.items():  # fmt: skip
        assert expected in await asyncio.to_thread(command, *words.split(), "--uri", uri)
    async with opened(uri, zkTimeout=3000) as driver:
        with pytest.raises(ServiceUnavailable, match="space exceeded"):
            await driver.tree.create_ephemeral("/app", str)
        await exported(driver, 'alarm{alarm="NOSPACE"} 1', f'{server.address}"}} {QUOTA}', 'user="/app/filler"')
        for step in re.findall("`(.*?)`", full.advice):
            if step.startswith("etcdctl"):
                await asyncio.to_thread(subprocess.run, shlex.split(step), check=True)
            elif live:
                await server.stop()
                server.flags.append(step)
                await server.start()
        await until(lambda: driver._link.session.current, "a session")
        await driver.tree.create_ephemeral("/app", str)
    await create_topic(uri, "later")
    assert not await findings(uri)


async def test_rotating_backups_continue_on_a_full_etcd(server, tmp_path):
    runtime, directory = RealRuntime(), tmp_path / "backups"

    async def has_backup(number):
        await keeper.poll()
        return any(directory.glob(f"*-{number:07}-*"))

    async with opened(server.uri) as driver:
        await driver.cookies.create("b:1", b"cookie")
    keeper = BackupKeeper(runtime, ServerConfiguration.from_mapping({}), server.uri, str(directory), 0.1)
    async with aclosing(keeper):
        await until(lambda: has_backup(1), "the first backup")
        await create_topic(server.uri, "later")
        await fill(server.uri, 2, live=False, size=500_000)
        await until(lambda: has_backup(3), "two more backups")
    choice = choose_backup(runtime.files, str(directory))
    assert (choice.info.topics, choice.notices, (directory / "published").read_text()) == (2, (), "1\n")


async def test_groups_beyond_a_page_and_foreign_keys_are_estimated(server):
    await server.ctl("put", "/other", "x" * 50_000)
    async with opened(server.uri) as driver:
        for name, records in ("a", 1200), ("b", 600):
            await driver.tree.make(f"/app/{name}")
            await driver.tree.commit([Create(f"/app/{name}/{n:04}", bytes(473)) for n in range(records)])
        usage = await driver.estimate_usage()
    assert usage.complete
    expected = {"/app/a": 600_000, "/app/b": 300_000, "keys outside /ledgers": 50_000}
    assert dict(usage.users[:3]) == pytest.approx(expected, rel=0.02)
