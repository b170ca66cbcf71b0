"""`Admin.diagnose`, and backup and restore through `Admin`."""

import asyncio
from dataclasses import replace

import pytest

from bookkeeper import connect, open_namespace
from bookkeeper.administration.admin import connect_admin
from bookkeeper.administration.backup.files import replace_backup, verify_backup
from bookkeeper.cli.session import driver_of
from bookkeeper.config import ServerConfiguration
from bookkeeper.errors import (
    IllegalOpError,
    InvalidArgumentError,
    MetadataUnavailableError,
    NotFoundError,
    StalePlanError,
    UnsafeOperationError,
)
from bookkeeper.metadata.cluster_state.backup_file import BackupError
from bookkeeper.metadata.stores.memory import StoreFaults
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.topics.catalog import Topics
from tests.support.metadata_stores import ledger

SOURCE, TARGET = "memory://source", "memory://target"
LEDGERS = 250
IMPATIENT = ServerConfiguration.from_mapping({"metadataTimeoutSec": 1})


class Cluster:
    """A store with ledgers, a cookie and a namespace, and an empty store."""

    def __init__(self, runtime, source, target, file):
        self.runtime, self.source, self.target, self.file = runtime, source, target, file

    def admin(self, uri, **options):
        return connect_admin(uri, runtime=self.runtime, **{"metadata_only": True, **options})

    async def back_up(self, **options):
        async with self.admin(SOURCE) as admin:
            return await admin.backup(self.file, **options)

    def files(self):
        return {path.name: path.read_bytes() for path in self.file.parent.iterdir()}


@pytest.fixture
async def cluster(tmp_path):
    runtime = RealRuntime()
    async with driver_of(SOURCE, runtime) as source, driver_of(TARGET, runtime) as target:
        await source.admin.init_new_cluster()
        await source.cookies.create("b:1", b"cookie")
        for ledger_id in range(LEDGERS):
            await source.ledgers.create(ledger_id, ledger(ledger_id))
        client = await connect(SOURCE, runtime=runtime)
        async with open_namespace("/streams", client=client, create=True) as namespace:
            await Topics(namespace).create("orders", 1)
        await client.close()
        yield Cluster(runtime, source, target, tmp_path / "backup")


def cancel_in(stage):
    def progress(report):
        if report.stage == stage:
            asyncio.current_task().cancel()

    return progress


class Delay(StoreFaults):
    def __init__(self, seconds):
        self.seconds = seconds

    async def before(self, client, operation):
        await asyncio.sleep(self.seconds)


async def test_a_diagnosis_covers_bookies_ledgers_and_topics(cluster):
    reports = []
    async with cluster.admin(SOURCE, metadata_only=False) as admin:
        diagnosis = await admin.diagnose(progress=reports.append)
    assert {"no-bookies", "lost-bookies", "partitions-offline"} <= {each.name for each in diagnosis.findings}
    assert (diagnosis.healthy, diagnosis.ledgers, diagnosis.down_bookies) == (False, LEDGERS, ("b:1",))
    assert [each.done for each in reports if each.stage == "checking ledgers"] == [100, 200]


async def test_a_diagnosis_without_a_client_reports_only_an_empty_store(cluster):
    async with cluster.admin(TARGET) as admin:
        assert [each.name for each in (await admin.diagnose()).findings] == ["not-initialised"]
    async with cluster.admin(SOURCE) as admin:
        with pytest.raises(IllegalOpError, match="metadata_only"):
            await admin.diagnose()


async def test_a_backup_is_restored_into_an_empty_store_by_plan(cluster):
    reports = []
    backup = await cluster.back_up(progress=reports.append)
    assert (backup.ledgers, backup.bookies, backup.namespaces, backup.topics) == (LEDGERS, 1, ("/streams",), 1)
    assert verify_backup(str(cluster.file)) == backup
    assert cluster.file.stat().st_mode & 0o777 == 0o600
    assert reports[-1].done == reports[-1].total > LEDGERS
    async with cluster.admin(TARGET) as admin:
        plan = await admin.plan_restore(cluster.file)
        assert (plan.backup, await cluster.target.admin.exists()) == (backup, False)
        assert (await admin.restore(plan, progress=reports.append)).kept_namespaces == ()
    assert (reports[-1].done, reports[-1].total) == (LEDGERS, LEDGERS)
    async with cluster.admin(TARGET, metadata_only=False) as admin:
        diagnosis = await admin.diagnose()
        with pytest.raises(BackupError, match="never overwrites"):
            await admin.restore(plan)
    assert diagnosis.ledgers == LEDGERS
    assert "metadata-restored" in {each.name for each in diagnosis.findings}


async def test_a_cancelled_backup_leaves_only_the_previous_one(cluster):
    await cluster.back_up(namespaces=[])
    before = cluster.files()
    with pytest.raises(asyncio.CancelledError):
        await asyncio.ensure_future(cluster.back_up(progress=cancel_in("writing records")))
    assert cluster.files() == before
    assert (await cluster.back_up()).namespaces == ("/streams",)


async def test_a_backup_deletes_the_files_of_killed_backups_but_not_of_running_ones(cluster):
    cluster.file.with_name(".backup.killed.partial").write_bytes(b"half")
    paused, resume = asyncio.Event(), asyncio.Event()

    async def write_slowly(file):
        file.write(cluster.file.read_bytes())
        file.flush()
        paused.set()
        await resume.wait()

    await cluster.back_up()
    assert list(cluster.files()) == ["backup"]
    running = asyncio.ensure_future(replace_backup(cluster.runtime, cluster.file, write_slowly))
    await paused.wait()
    await cluster.back_up()
    resume.set()
    assert await running == verify_backup(cluster.file)


async def test_a_cancelled_restore_is_completed_with_the_same_or_a_new_plan(cluster):
    backup = await cluster.back_up()
    async with cluster.admin(TARGET) as admin:
        plan = await admin.plan_restore(cluster.file)
        for _ in range(2):
            with pytest.raises(asyncio.CancelledError):
                await asyncio.ensure_future(admin.restore(plan, progress=cancel_in("restoring ledgers")))
    async with cluster.admin(TARGET) as admin:
        await admin.restore(await admin.plan_restore(cluster.file))
        copy = await admin.backup(cluster.file)
    assert replace(copy, time_ms=backup.time_ms, sha256=backup.sha256) == backup


async def test_a_restore_may_take_longer_than_the_store_timeout(cluster):
    await cluster.back_up()
    async with cluster.admin(TARGET, config=IMPATIENT) as admin:
        plan = await admin.plan_restore(cluster.file)
        cluster.target.store.faults = Delay(0.04)
        await admin.restore(plan)
    assert await cluster.source.admin.instance_id() == plan.backup.instance_id


async def test_a_plan_is_refused_after_its_file_or_store_has_changed(cluster):
    await cluster.back_up()
    async with cluster.admin(TARGET) as admin:
        plan = await admin.plan_restore(cluster.file)
        await cluster.back_up(namespaces=[])
        with pytest.raises(StalePlanError, match="plan again"):
            await admin.restore(plan)
        plan = await admin.plan_restore(cluster.file)
        cluster.file.write_bytes((intact := cluster.file.read_bytes())[:-200])
        with pytest.raises(BackupError, match="use another copy"):
            await admin.restore(plan)
        assert not await cluster.target.admin.exists()
        cluster.file.write_bytes(intact)
        await cluster.target.admin.init_new_cluster()
        with pytest.raises(StalePlanError, match="plan again"):
            await admin.restore(plan)
    assert await cluster.target.admin.instance_id() != plan.backup.instance_id


async def test_garbage_collection_resumes_only_at_the_risks_that_were_accepted(cluster):
    await cluster.back_up()
    async with cluster.admin(TARGET) as admin:
        await admin.restore(await admin.plan_restore(cluster.file))
    async with cluster.admin(TARGET) as admin, driver_of(TARGET, cluster.runtime) as driver:
        plan = await admin.plan_resume_gc()
        with pytest.raises(UnsafeOperationError, match=r"b:1 has not reported.*force=True"):
            await admin.resume_gc(plan)
        await driver.cookies.create("b:2", b"cookie")
        with pytest.raises(StalePlanError):
            await admin.resume_gc(plan, force=True)
        plan = await admin.plan_resume_gc()
        for _ in range(2):
            await admin.resume_gc(plan, force=True)
        assert await admin.plan_resume_gc() is None


@pytest.mark.parametrize(
    ("call", "error", "text"),
    [
        (lambda admin, _: admin.diagnose(disk_full=90), InvalidArgumentError, "from 0 to 1"),
        (lambda admin, _: admin.diagnose(lag="1"), InvalidArgumentError, "lag must be a number"),
        (lambda admin, _: admin.backup(None), InvalidArgumentError, "must be a path"),
        (lambda admin, file: admin.backup(file, namespaces="/streams"), InvalidArgumentError, "list of paths"),
        (lambda admin, file: admin.backup(file, namespaces=[1]), InvalidArgumentError, "list of paths"),
        (lambda admin, file: admin.backup(file, namespaces=["streams"]), InvalidArgumentError, "streams"),
        (lambda admin, file: admin.backup(file, namespaces=["/none"]), BackupError, "no stream namespace"),
        (lambda admin, file: admin.backup(file / "below"), BackupError, "does not exist"),
        (lambda admin, file: admin.backup(file.parent), BackupError, "is a directory; name a file"),
        (lambda admin, file: admin.plan_restore(file), BackupError, "cannot read"),
        (lambda admin, file: admin.restore(file), InvalidArgumentError, "from plan_restore"),
        (lambda admin, _: admin.resume_gc(None), InvalidArgumentError, "from plan_resume_gc"),
    ],
)
async def test_a_wrong_argument_is_explained_and_leaves_no_file(cluster, call, error, text):
    async with cluster.admin(SOURCE, metadata_only=False) as admin:
        with pytest.raises(error, match=text):
            await call(admin, cluster.file)
    assert cluster.files() == {}


async def test_a_missing_cluster_or_an_unreachable_store_leaves_the_previous_backup(cluster):
    await cluster.back_up()
    before = cluster.files()
    async with cluster.admin(TARGET) as admin:
        with pytest.raises(NotFoundError, match="check the address"):
            await admin.backup(cluster.file)

    def stop_store(_report):
        cluster.source.store.faults = Delay(3600)

    async with cluster.admin(SOURCE, config=IMPATIENT) as admin:
        with pytest.raises(MetadataUnavailableError, match="check that it is running"):
            await admin.backup(cluster.file, progress=stop_store)
        cluster.source.store.faults = StoreFaults()
    assert cluster.files() == before
