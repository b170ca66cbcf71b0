"""`metadata backup --every` as a process on SQLite, and `verify` and `restore` on its directory."""

import asyncio
import json
import re
import shutil
import signal
import stat
import subprocess
import sys
from contextlib import contextmanager
from dataclasses import replace

import pytest
from typer.testing import CliRunner

import bookkeeper
from bookkeeper.administration.backup.directory import newest_backup_ms
from bookkeeper.administration.backup.files import exclusive_directory
from bookkeeper.administration.backup.rotation import Entry
from bookkeeper.cli.app import app
from bookkeeper.cli.session import driver_of
from bookkeeper.http_api.metrics.cluster import ClusterGauges
from bookkeeper.http_api.metrics.exposition import Exposition, Windows
from bookkeeper.metadata.cluster_state.backup_status import BackupStatus, publish_status
from bookkeeper.metadata.cluster_state.bookie_records import cluster_directory
from bookkeeper.metadata.cluster_state.format_level import read_format_level
from bookkeeper.runtime import TaskScope
from bookkeeper.runtime.disk.files import RealFiles
from bookkeeper.runtime.real import RealRuntime
from tests.support.formats import set_format_level
from tests.support.waiting import until

FIRST = Entry("0123abcd", 1, 1_800_000_000_000)


def run(*words, code=0):
    result = CliRunner().invoke(app, ["metadata", *map(str, words)], catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result.output


def add_bookie(uri, name):
    async def add():
        async with driver_of(uri, RealRuntime()) as driver:
            await driver.cookies.create(f"{name}:3181", b"cookie")

    asyncio.run(add())


def mode(path):
    return stat.S_IMODE(path.stat().st_mode)


@contextmanager
def keeping(directory, uri, *options):
    words = [sys.executable, "-m", "bookkeeper", "metadata", "backup", directory, "--every", "1", "-u", uri, *options]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, umask=0) as process:
        try:
            assert process.stdout.readline() == f"keeping backups in {directory}\n"
            yield process
        finally:
            process.kill()


@pytest.fixture
def uri(tmp_path):
    run("init", "-u", uri := f"sqlite://{tmp_path}/old.db")
    return uri


@pytest.fixture
def back_up(tmp_path, uri):
    """Add a bookie, and write a backup under the name of a rotating one."""
    (directory := tmp_path / "backups").mkdir()

    def write(source=uri, **fields):
        path = directory / replace(FIRST, **fields).name
        add_bookie(source, f"b{len([*directory.iterdir()])}")
        run("backup", path, "-u", source)
        return path

    return write


def test_it_waits_for_the_store_keeps_private_backups_and_stops_on_sigterm(tmp_path):
    directory, uri = tmp_path / "node" / "backups", f"sqlite://{tmp_path}/old.db"
    with keeping(directory, uri, "--log-format", "json") as process:
        copy, backup = sorted(json.loads(process.stderr.readline())["message"] for _ in range(2))  # in either order
        assert copy.startswith("cannot copy the ACLs and users, and will keep trying")
        assert backup.startswith("no backup was taken, and it will be retried")
        assert not (tmp_path / "old.db").exists()
        assert newest_backup_ms(RealFiles(), str(directory)) is None
        assert "another process keeps backups" in run("backup", directory, "--every", "1", "-u", uri, code=1)
        run("init", "-u", uri)
        add_bookie(uri, "b1")
        asyncio.run(until(lambda: [*directory.glob("*-0000002-*")], pause=0.1))
        process.send_signal(signal.SIGTERM)
        assert process.wait(60) == 0
    assert (mode(directory), {mode(each) for each in directory.iterdir()}) == (0o700, {0o600})
    newest = max(directory.glob("*.backup"))
    assert f"using {newest}\nrestored to" in run("restore", directory, "-u", f"sqlite://{tmp_path}/new.db")
    assert newest_backup_ms(RealFiles(), str(directory)) > 0


def test_a_restore_and_its_repetition_name_the_next_steps(tmp_path, uri, back_up):
    file, new = back_up(), f"sqlite://{tmp_path}/new.db"
    assert re.search(r"1\. Start all.*roll-forward.*resume-gc", run("restore", file, "-u", new), re.DOTALL)
    assert "1. Repeat any revocation" in run("restore", file, "--no-roll-forward", "-u", f"{new}2")
    assert "an earlier restore has completed" in run("restore", file, "-u", new, code=1)
    assert "an earlier restore" not in run("restore", file, "-u", uri, code=1)


def test_a_wrong_directory_or_uri_fails_at_once(tmp_path, uri):
    assert "is a directory; name a file" in run("backup", tmp_path, "-u", uri, code=1)
    assert "it is a file" in run("backup", tmp_path / "old.db", "--every", "5m", "-u", uri, code=1)
    assert "scheme" in run("backup", tmp_path / "backups", "--every", "5m", "-u", "nosuch://a/b", code=2)
    assert not (tmp_path / "backups").exists()


@pytest.mark.parametrize(("names", "before", "after"), [([FIRST.name], 0o755, 0o700), (["notes"], 0o755, 0o755)])
def test_only_a_directory_without_other_uses_is_made_private(tmp_path, names, before, after):
    for name in names:
        (tmp_path / name).touch()
    tmp_path.chmod(before)
    with exclusive_directory(tmp_path):
        assert mode(tmp_path) == after


def test_numbers_decide_within_a_series_and_times_between_series(back_up):
    back_up(number=9, time_ms=FIRST.time_ms + 5000)
    newest = back_up(number=10)
    assert f"using {newest}\nintact:" in run("verify", newest.parent)
    other = back_up(series="ffffffff", number=2, time_ms=FIRST.time_ms + 1000)
    assert f"using {other}\n" in run("verify", newest.parent)


@pytest.mark.parametrize("damage", ["truncated", "empty", "instance id"])
def test_a_damaged_newest_backup_is_skipped(back_up, damage):
    good, bad = back_up(number=1), back_up(number=2)
    data = bad.read_bytes()
    other = data.replace(b'"instance_id":"', b'"instance_id":"x')
    bad.write_bytes({"truncated": data[:-30], "empty": b"", "instance id": other}[damage])
    output = run("verify", good.parent)
    assert f"skipped {bad}" in output
    assert f"using {good}\n" in output
    good.write_bytes(b"")
    assert "use another machine's directory" in run("verify", good.parent, code=1)


def test_the_operator_chooses_between_two_clusters(back_up, tmp_path):
    run("init", "-u", other := f"sqlite://{tmp_path}/other.db")
    paths = back_up(number=1), back_up(other, number=2)
    output = run("restore", paths[0].parent, "-u", f"sqlite://{tmp_path}/new.db", code=1)
    assert all(f"{each} (cluster " in output for each in paths)
    assert not (tmp_path / "new.db").exists()


def test_the_operator_chooses_between_the_states_before_and_after_a_restore(back_up, tmp_path):
    before, after = back_up(number=1, protected=True), back_up(number=2, suspect=True)
    output = run("restore", before.parent, "-u", f"sqlite://{tmp_path}/new.db", code=1)
    assert f"To undo that: {before} " in output
    assert f"afterwards: {after} " in output
    newest = back_up(number=3)
    output = run("verify", before.parent)
    assert f"{before.name} is from before a restore" in output
    assert f"using {newest}\n" in output


def test_a_directory_without_backups_is_explained(back_up, tmp_path):
    directory = back_up().parent
    assert f"pass {directory}" in run("verify", tmp_path, code=1)
    shutil.rmtree(directory)
    assert "pass a backup file" in run("verify", tmp_path, code=1)


def test_doctor_and_the_metrics_report_the_newest_backup_only_if_a_machine_keeps_any(uri):
    async def publish_and_scrape(status):
        out = Exposition(Windows((runtime := RealRuntime()).now, 60))
        async with driver_of(uri, runtime) as driver:
            if status is not None:
                await publish_status(driver, "0123abcd", status)
            gauges = ClusterGauges(runtime, tasks := TaskScope(runtime, "test"))
            await gauges.refresh(driver)
            await until(lambda: gauges.export(out) or "cluster_bookies" in out.page())
            await tasks.close()
        return {name: float(value) for name, value in re.findall(r"(?m)^cluster_(backup\w+) (\S+)$", out.page())}

    def doctor(*options):
        return CliRunner().invoke(app, ["doctor", "-u", uri, *options], catch_exceptions=False).stdout

    def report():
        found = json.loads(doctor("--json"))
        return found["backup_age_seconds"], [each["name"] for each in found["findings"] if "backup" in each["name"]]

    assert asyncio.run(publish_and_scrape(None)) == {"backups_failing": 0}
    assert report() == (None, ["no-backup"])
    assert "metadata backup" not in doctor()

    now = RealRuntime().wall_ms()
    recent = BackupStatus("host1", "/backups", 1, now - 10 * 3600_000, now, max_age_seconds=12 * 3600)
    age = pytest.approx(10 * 3600, abs=1800)
    assert asyncio.run(publish_and_scrape(recent)) == {
        "backups_failing": 0,
        "backup_age_seconds": age,
        "backup_overdue": 0,
    }
    assert report() == (age, [])
    assert "the newest metadata backup is 10 hours old" in doctor()

    failing = replace(recent, max_age_seconds=3600, error="the disk is full")
    assert asyncio.run(publish_and_scrape(failing)) == {
        "backups_failing": 1,
        "backup_age_seconds": age,
        "backup_overdue": 1,
    }
    assert report() == (age, ["backup-overdue", "backup-failing"])
    assert "/backups on host1: the disk is full" in doctor()


def test_the_newest_contents_win_over_a_later_backup_of_a_lagging_member(tmp_path):
    async def allocate():
        async with driver_of(uri, RealRuntime()) as driver:
            await driver.ids.allocate()

    (tmp_path / "leader").mkdir()
    run("init", "--uri", uri := f"sqlite://{tmp_path}/leader/meta.db")
    shutil.copytree(tmp_path / "leader", tmp_path / "member")
    asyncio.run(allocate())
    run("backup", periodic := tmp_path / "periodic", "--uri", uri)
    run("backup", lagging := tmp_path / "lagging", "--uri", f"sqlite://{tmp_path}/member/meta.db")
    assert f"{periodic} has the newest" in run("verify", lagging, "--or", periodic)
    asyncio.run(allocate())
    run("backup", current := tmp_path / "current", "--uri", uri)
    assert f"{current} has the newest" in run(
        "restore", periodic, "--or", current, "--uri", f"sqlite://{tmp_path}/new.db"
    )
    run("init", "--uri", other := f"sqlite://{tmp_path}/other.db")
    run("backup", tmp_path / "foreign", "--uri", other)
    assert "different clusters" in run("verify", periodic, "--or", tmp_path / "foreign", code=1)


@pytest.mark.parametrize("level", [0, 1, 2, 3])
async def test_a_restored_cluster_has_the_current_formats_but_trusts_only_the_backups_level(tmp_path, uri, level):
    async with bookkeeper.connect(uri) as client:
        await set_format_level(client, level)
        await bookkeeper.Admin(client).backup(tmp_path / "file")
    async with bookkeeper.connect_admin(new := f"sqlite://{tmp_path}/new.db", metadata_only=True) as admin:
        plan = await admin.plan_restore(tmp_path / "file")
        result = await admin.restore(plan)
    assert (plan.backup.format_level, result.may_lack_revocations) == (level, level < 2)
    async with driver_of(new, RealRuntime()) as driver:
        assert await read_format_level(driver.tree, await cluster_directory(driver)) == 3
