"""What `bookkeeper bookie` does when its settings name only its cluster, address and directories."""

import asyncio
import os
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest

import bookkeeper
from bookkeeper.bookie.host.engine_marker import ENGINE_MARKER
from bookkeeper.bookie.storage.engines import DB, java_class
from bookkeeper.cli.shell.offline import engines
from bookkeeper.runtime.ports import free_port
from tests.chaos.process import Process, until
from tests.support.cli import command
from tests.support.commands import run_command
from tests.support.joined import COMMAND

from .test_local_isolation import listening_on


class PlainBookie:
    def __init__(self, root, name="b1", **settings):
        self.port, self.uri = free_port(), f"sqlite://{root}/meta.db"
        self.conf, self.process = root / f"{name}.conf", Process(root / f"{name}.log")
        self.ledgers, self.marker = root / name / "ledgers", root / name / "journal/current" / ENGINE_MARKER
        self.settings = {
            "metadataServiceUri": self.uri,
            "advertisedAddress": "127.0.0.1",
            "allowLoopback": "true",
            "bookiePort": self.port,
            "journalDirectories": root / name / "journal",
            "ledgerDirectories": self.ledgers,
            "diskUsageThreshold": 0.999,
            "diskUsageWarnThreshold": 0.998,
            **settings,
        }

    @asynccontextmanager
    async def serving(self, **variables):
        self.conf.write_text("".join(f"{key}={value}\n" for key, value in self.settings.items()))
        self.process.log.write_text("")
        self.process.spawn(*COMMAND, "bookie", "--conf", self.conf, **variables)
        try:
            await until(lambda: " serves\n" in self.process.output() or not self.process.running, "the bookie")
            assert self.process.running, self.process.output()
            yield
        finally:
            await self.process.stop()
        assert (await self.process.exit_code(), "Traceback" in self.process.output()) == (0, False)


async def run(*words):
    done = await run_command(words, os.environ, together=True)
    assert not done.code, done.out


async def test_it_keeps_to_loopback_and_its_backups_restore_a_lost_store(tmp_path):
    http = free_port()
    bookie = PlainBookie(tmp_path, httpServerEnabled="true", httpServerPort=http, metadataBackupIntervalSec=1)
    await run("metadata", "init", "--uri", bookie.uri)
    async with bookie.serving(), bookkeeper.connect(bookie.uri) as client:
        assert listening_on(bookie.port) == listening_on(http) == ["0100007F"]
        async with await client.create_ledger(ensemble_size=1, write_quorum=1, ack_quorum=1) as writer:
            await writer.append(b"kept")
        # The next backup may have begun while the ledger was open.
        wanted = bookie.process.output().count("with 1 ledgers") + 2
        await until(lambda: bookie.process.output().count("with 1 ledgers") >= wanted, "a backup after the close")

    for path in tmp_path.glob("meta.db*"):
        path.unlink()
    await run("metadata", "restore", bookie.ledgers / "metadata-backups", "--uri", bookie.uri)
    async with bookie.serving(), bookkeeper.connect(bookie.uri) as client, await client.open_ledger(writer.id) as read:
        assert [entry.data for entry in await read.read(0, 0)] == [b"kept"]


async def test_java_is_blocked_until_the_file_itself_names_the_engine(tmp_path, monkeypatch):
    bookie = PlainBookie(tmp_path)
    await run("metadata", "init", "--uri", bookie.uri)
    for variables in {}, {"BK_ledgerStorageClass": java_class(DB)}:
        async with bookie.serving(**variables):
            assert bookie.marker.exists()
    bookie.settings["ledgerStorageClass"] = java_class(DB)
    async with bookie.serving():
        assert not bookie.marker.exists()
    await run("shell", "convert-to-interleaved-storage", "--conf", bookie.conf)
    assert bookie.marker.exists()
    del bookie.settings["ledgerStorageClass"]
    async with bookie.serving():
        assert not bookie.marker.exists()

    monkeypatch.setattr(engines, "convert", Mock(side_effect=InterruptedError))
    await command("shell", "convert-to-db-storage", "--conf", bookie.conf, code=1)
    assert bookie.marker.exists()


@pytest.mark.long
async def test_bookies_replace_a_lost_copy_by_themselves(tmp_path):
    async def ensemble():
        return set((await client.get_ledger_metadata(writer.id)).ensembles[0])

    first, lost, spare = (PlainBookie(tmp_path, name, bookieRestartGracePeriodSec=0) for name in ("b1", "b2", "b3"))
    await run("metadata", "init", "--uri", first.uri)
    async with first.serving(), bookkeeper.connect(first.uri) as client:
        async with lost.serving():
            await run("bookies", "list", "--wait", 2, "--uri", first.uri)
            async with await client.create_ledger(ensemble_size=2, write_quorum=2, ack_quorum=2) as writer:
                await writer.append(b"kept")
        async with spare.serving(), asyncio.timeout(280):
            while await ensemble() != {f"127.0.0.1:{each.port}" for each in (first, spare)}:
                await asyncio.sleep(1)
