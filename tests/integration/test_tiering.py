"""Tiering as an operator uses it, with a directory as the bucket."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from typer.testing import CliRunner

import bookkeeper
import bookkeeper.sync
from bookkeeper import ConfigurationError, UnsafeOperationError
from bookkeeper.administration import tier
from bookkeeper.autorecovery.tiering import switching
from bookkeeper.bookie.file_names import TIER_BAR
from bookkeeper.cli.app import app
from bookkeeper.cli.session import driver_of
from bookkeeper.metadata.cluster_state import format_level
from bookkeeper.metadata.cluster_state.tier_config import Position, restored_config
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.testing import EmbeddedCluster
from tests.support.cli import command, findings
from tests.support.monitored import ONE_COPY
from tests.support.tiering import stored_config, tune
from tests.support.waiting import until

pytestmark = pytest.mark.slow

ENTRIES = [os.urandom(1000) for _ in range(400)]
"""More than an index holds, so the upload has a part."""


@asynccontextmanager
async def localbookie(directory, *options):
    """Run a cluster of one bookie, and yield what it prints, once its last line is there."""
    words = [sys.executable, "-m", "bookkeeper", "localbookie", "1", "--dir", directory, *options]
    process = await asyncio.create_subprocess_exec(*words, stdout=subprocess.PIPE)
    try:
        printed = {}
        last = "metadataServiceUri" if {"--bucket", "--from-bucket"}.isdisjoint(options) else "bucket"
        while ("bootstrap.servers" if "--broker" in options else last) not in printed:
            line = await process.stdout.readline()
            assert line, "localbookie has exited"
            key, _, value = line.decode().strip().partition("=")
            printed[key] = value
        yield printed
    finally:
        if process.returncode is None:
            process.send_signal(signal.SIGTERM)
        await process.communicate()
    assert process.returncode == 0


async def write(uri):
    async with bookkeeper.connect(uri) as client, client.create_ledger(**ONE_COPY) as writer:
        await writer.append_many(ENTRIES)
    return writer.id


async def read(uri, ledger_id):
    async with bookkeeper.connect(uri) as client, client.open_ledger(ledger_id) as reader:
        return [entry.data async for entry in reader.entries()]


async def status_when(uri, condition):
    async def check():
        status = json.loads((await command("tier", "status", "--json", "--uri", uri)).stdout)
        return condition(status) and status

    return await until(check, "the expected status", pause=0.2)


async def test_a_ledger_moves_to_the_bucket_and_back(tmp_path):
    bucket = tmp_path / "new" / "bucket"
    async with localbookie(tmp_path / "cluster", "--bucket", bucket.as_uri()) as printed:
        uri = printed["metadataServiceUri"]
        assert printed["bucket"] == bucket.as_uri()
        ledger_id = await write(uri)
        await command("tier", "flush", "--uri", uri)
        async with driver_of(uri, RealRuntime()) as driver:
            await tune(driver, round_seconds=0.2)
            await status_when(uri, lambda status: status["cached_bytes"] and status["uploaded_ledgers"])
            await tune(driver, local_seconds=0)
        await status_when(uri, lambda status: not status["cached_bytes"])

    conf = tmp_path / "cluster/b1/bk_server.conf"
    assert "tier disable" in (await command("config", "check", "--java", "--conf", conf, code=1)).stdout
    assert "tier disable" in (await command("disks", "unpack-fences", "--conf", conf, code=1)).stderr

    async with localbookie(tmp_path / "cluster"):  # autorecovery runs without the option too
        assert await read(uri, ledger_id) == ENTRIES
        assert "verified 1 ledger" in (await command("tier", "verify", "--uri", uri)).stdout
        await status_when(uri, lambda status: status["is_complete"])
        assert "uploaded: 1 ledger with 400" in (await command("tier", "status", "--uri", uri)).stdout
        diagnosis = (await command("doctor", "--uri", uri, code=1)).stdout  # one bookie is too few
        assert f"{bucket.as_uri()} holds" in diagnosis
        assert "[bucket-" not in diagnosis

        assert "The objects stay" in (await command("tier", "disable", "--uri", uri)).stdout
        bucket.rename(tmp_path / "gone")
        assert await read(uri, ledger_id) == ENTRIES
        assert "tier" not in json.loads((await command("doctor", "--json", "--uri", uri, code=1)).stdout)
        await until(lambda: not [*conf.parent.rglob(TIER_BAR)], "the bookie notices", pause=0.05)
    await command("disks", "unpack-fences", "--conf", conf)


async def test_localbookie_refuses_a_wrong_bucket_before_it_starts(tmp_path):
    refused = await command("localbookie", "--dir", tmp_path / "cluster", "--bucket", "file://relative", code=2)
    assert "full path" in refused.stderr
    assert not (tmp_path / "cluster").exists()


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr(switching, "SETTLE_SECONDS", 0)
    with EmbeddedCluster(1) as running:
        yield running


async def answering(answer, *words):
    return await asyncio.to_thread(CliRunner().invoke, app, [*map(str, words)], input=answer, catch_exceptions=False)


async def test_verify_fails_for_damage_which_the_cluster_then_repairs(cluster):
    uri, url = cluster.uri, cluster.add_bucket()
    ledger_id = await write(uri)
    await command("tier", "flush", "--uri", uri)
    (part,) = (path for path in Path(url.removeprefix("file://")).glob("ledgers/*/*") if path.suffix != ".index")
    part.write_bytes(bytes(part.stat().st_size))

    failed = await command("tier", "verify", "--json", "--uri", uri, code=1)
    assert json.loads(failed.stdout)["damaged"].keys() == {str(ledger_id)}
    with bookkeeper.sync.connect_admin(uri) as admin:
        await asyncio.to_thread(admin.tier.flush)
        assert not (await asyncio.to_thread(admin.tier.verify)).damaged


async def test_enabling_asks_about_topics_that_opted_out_and_needs_current_formats(cluster, tmp_path, monkeypatch):
    uri, url = cluster.uri, tmp_path.as_uri()
    assert (await command("tier", "status", "--json", "--uri", uri)).stdout == "null\n"
    assert "has no bucket" in (await command("tier", "flush", "--uri", uri, code=1)).stderr
    async with bookkeeper.connect_admin(uri) as admin:
        replication = bookkeeper.Replication(1, 1, 1)
        async with bookkeeper.open_namespace("/a", client=admin.client, create=True, replication=replication) as ns:
            await ns.topics.create("private", configs={"remote.storage.enable": "false"})
            await ns.topics.create("other")

        with pytest.raises(UnsafeOperationError, match="uploaded too: /a/private; pass upload_local_topics"):
            await admin.tier.enable(url)
        declined = await answering("n\n", "tier", "enable", url, "--uri", uri)
        assert (declined.exit_code, "/a/private" in declined.stderr) == (1, True)
        await command("tier", "enable", url, "--json", "--uri", uri, code=2)
        with monkeypatch.context() as patch:
            patch.setattr("bookkeeper.streams.format_check.FORMAT_LEVEL", format_level.FORMAT_LEVEL + 1)
            with pytest.raises(ConfigurationError, match="metadata upgrade"):
                await admin.tier.enable(url, upload_local_topics=True)
        monkeypatch.setattr(switching, "PROBE_SECONDS", 1)
        accepted = await answering("y\n", "tier", "enable", url, "--uri", uri)
        assert (accepted.exit_code, "error: " in accepted.stderr, "/a/private" in accepted.stderr) == (1, True, True)
        assert "upload_local_topics" not in accepted.stderr, "it fails only because no autorecovery runs"
        assert await admin.tier.status() is None


async def test_disabling_explains_a_stall_and_abandoning_asks_first(cluster, monkeypatch):
    uri, url = cluster.uri, cluster.add_bucket()
    await write(uri)
    monkeypatch.setattr(tier, "STALL_SECONDS", 0)
    async with bookkeeper.connect_admin(uri) as admin:
        await tune(admin.client.context.driver.unwrapped, round_seconds=0.1)
        await admin.tier.flush()
        cluster.stop_bookie()
        await admin.repair.pause()
        reports = []
        disabling = asyncio.ensure_future(admin.tier.disable(progress=reports.append))
        await until(lambda: any("repair resume" in each.warning for each in reports) or disabling.done(), pause=0.05)
        assert disabling.cancel()
        assert "bucket-disabling" in await findings(uri)

        assert (await answering("n\n", "tier", "disable", "--abandon", "--uri", uri)).exit_code == 1
        assert (await admin.tier.status()).state == "disabling"
        assert "bookkeeper losses" in (await answering("y\n", "tier", "disable", "--abandon", "--uri", uri)).stdout
        assert await admin.tier.disable() == url


async def test_garbage_collection_cannot_be_forced_before_the_import(cluster, tmp_path):
    async with bookkeeper.connect_admin(cluster.uri) as admin:
        driver = admin.client.context.driver.unwrapped
        await (await stored_config(driver)).swap(None, restored_config(tmp_path.as_uri(), Position(1, 1)))
        backup = await admin.backup(tmp_path / "backup")
        assert backup.bucket == tmp_path.as_uri()
    restored = f"sqlite://{tmp_path}/restored.db"
    assert "tier status" in (await command("metadata", "restore", tmp_path / "backup", "--uri", restored)).stdout
    refused = await command("metadata", "resume-gc", "--force", "--uri", restored, code=1)
    assert "tier disable --abandon" in refused.stderr
