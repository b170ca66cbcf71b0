"""A process loads only the parts of the package that it uses. Imports are most of its start time and idle memory."""

from __future__ import annotations

import subprocess
import sys

import pytest
from typer.testing import CliRunner

import bookkeeper.administration
from bookkeeper.cli.app import COMMANDS, app
from bookkeeper.testing import EmbeddedCluster

STORAGE = {"bookkeeper.bookie.bookie", "bookkeeper.bookie.storage.storage", "bookkeeper.bookie.journal.journal"}
STREAMS = {"bookkeeper.streams.stream", "bookkeeper.restoring.roll_forward"}
DOCTOR = {"bookkeeper.doctor.checks"}
BROKER = {"bookkeeper.broker.server", "kafka"}
REPAIR = {"bookkeeper.autorecovery.repair"}

PROCESSES = {
    "node": (
        "cli.node node.joined broker.startup administration.bookies administration.cluster",
        STORAGE | STREAMS | DOCTOR | BROKER | REPAIR,
    ),
    "bookie": (
        "cli.server bookie.bookie http_api.service http_api.api.this_bookie http_api.api.collection",
        STREAMS | DOCTOR | BROKER,
    ),
    "autorecovery": ("cli.server autorecovery.daemon sites.service http_api.service", STORAGE | STREAMS | BROKER),
    "maintenance": ("cli.stream", STORAGE | DOCTOR | BROKER | REPAIR),
    "backup": ("cli.metadata", STORAGE | STREAMS | DOCTOR | BROKER | REPAIR),
    "broker": ("cli.broker broker.server broker.startup broker.metrics", STORAGE | REPAIR),
}
"""For each process of a node, the modules that it imports to start, and those that must not come with them."""


def modules_after(statements: str, *arguments: str) -> set[str]:
    program = f"import sys\n{statements}\nprint('\\n', *sys.modules)"
    output = subprocess.check_output([sys.executable, "-c", program, *arguments], text=True)
    return set(output.splitlines()[-1].split())


@pytest.mark.parametrize("process", PROCESSES)
def test_a_process_of_a_node_does_not_load_the_code_of_the_others(process: str) -> None:
    needed, unwanted = PROCESSES[process]
    loaded = modules_after("\n".join(f"import bookkeeper.{name}" for name in needed.split()))
    assert loaded & unwanted == set()


def test_autorecovery_serves_its_api_and_metrics_without_the_bookies_code() -> None:
    program = """
from contextlib import AsyncExitStack
from bookkeeper.bookie.live_settings import LiveSettings
from bookkeeper.config import ServerConfiguration
from bookkeeper.http_api import service
from bookkeeper.runtime.real import run

async def main(runtime):
    config = ServerConfiguration()
    metrics = service.Metrics(runtime, config, None, LiveSettings(config))
    async with AsyncExitStack() as held:
        service._api(runtime, config, metrics, None, held)
        metrics.page()

run(main)
"""
    assert modules_after(program) & STORAGE == set()


def test_a_bookie_loads_its_services_before_it_registers(tmp_path) -> None:
    """An import blocks the event loop, so a later one would delay requests and the renewal of the session."""
    program = """
import asyncio, os
from bookkeeper.bookie.bookie import Bookie
from bookkeeper.cli import server
from bookkeeper.config import ServerConfiguration
from bookkeeper.runtime.real import run

class ExitingBookie(Bookie):
    async def start(self):
        print(*sys.modules, flush=True)
        os._exit(0)

async def main(runtime):
    config = ServerConfiguration(journalDirectories=sys.argv[1], ledgerDirectories=sys.argv[1])
    await server._run(runtime, ExitingBookie(runtime, config), config, {}, lambda _: None, asyncio.Event())

run(main)
"""
    loaded = modules_after(program, str(tmp_path))
    assert {"bookkeeper.autorecovery.daemon", "bookkeeper.administration.backup.standby"} <= loaded


def test_the_unwanted_modules_exist() -> None:
    unwanted = STORAGE | STREAMS | DOCTOR | BROKER | REPAIR
    assert unwanted <= modules_after(f"import {', '.join(unwanted)}")


def test_listing_bookies_loads_neither_servers_nor_streams() -> None:
    command = "from bookkeeper.cli.app import app\napp(standalone_mode=False)"
    with EmbeddedCluster(1) as cluster:
        loaded = modules_after(command, "bookies", "list", "--uri", cluster.uri)
    assert "bookkeeper.administration.bookies" in loaded
    assert not loaded & (STORAGE | DOCTOR | BROKER | REPAIR | {"bookkeeper.streams", "h11"})


def test_only_the_named_subcommand_is_built() -> None:
    assert [*COMMANDS["bookies"].load("bookies", "list").commands] == ["list"]
    assert "decommission" in COMMANDS["bookies"].load("bookies", "--help").commands
    assert "'list'" in CliRunner().invoke(app, ["bookies", "lisst"]).output


def test_every_name_of_administration_loads_on_first_use() -> None:
    names = bookkeeper.administration.__all__
    assert [getattr(bookkeeper.administration, name).__name__ for name in names] == names
    assert {*names} <= {*dir(bookkeeper.administration)}
    assert not hasattr(bookkeeper.administration, "Bookkeeper")
