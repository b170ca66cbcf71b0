"""Bookies in this process, and an operator who types the commands that `doctor` prints."""

import asyncio
import json
import os
import re
import shlex
import subprocess
import sys
from contextlib import AsyncExitStack

from typer.testing import CliRunner

import bookkeeper
from bookkeeper.bookie.bookie import Bookie
from bookkeeper.cli.app import app
from bookkeeper.cli.session import driver_of
from bookkeeper.cli.settings import Sources
from bookkeeper.http_api.service import serving
from bookkeeper.peers import open_peers
from bookkeeper.runtime.ports import free_port
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.testing.cluster import SETTINGS
from tests.support.bookie import GatedRuntime
from tests.support.waiting import until

ENTRIES = [b"%d" % number * 100 for number in range(6)]
PAUSE = 0.3


def follows(*names):
    """Declare the findings whose advice a test follows. The `op` fixture checks that it does."""

    def declare(test):
        test.findings = set(names)
        return test

    return declare


class Node:
    def __init__(self, home, uri, disks, settings):
        home.mkdir()
        port = free_port()
        self.id, self.conf, self.journal = f"127.0.0.1:{port}", home / "bk.conf", home / "journal"
        self.disks = [home / f"disk{number}" for number in range(disks)]
        self.runtime, self._stack = GatedRuntime(), AsyncExitStack()
        self.settings = {**SETTINGS, "metadataServiceUri": uri, "bookiePort": port, **settings}

    def configure(self, **changes):
        directories = {"journalDirectories": self.journal, "ledgerDirectories": ",".join(map(str, self.disks))}
        self.settings |= directories | changes
        self.conf.write_text("".join(f"{key}={value}\n" for key, value in self.settings.items()))

    async def start(self, **changes):
        self.configure(**changes)
        config = Sources(self.conf).load()
        self.bookie = Bookie(self.runtime, config, open_peers=open_peers)
        if config.httpServerEnabled:
            await self._stack.enter_async_context(serving(self.runtime, config, self.bookie))
        await self.bookie.start()
        self._stack.push_async_callback(self.bookie.stop)

    async def stop(self):
        await self._stack.aclose()


class Advice:
    """The advice of one finding. Its commands can be run only in the order in which it names them."""

    def __init__(self, op, finding):
        self._op, self._name, self.text = op, finding["name"], finding["advice"]
        self._commands = iter(re.findall(r"`bookkeeper ([^`]+)`", self.text))

    def _next(self, start, values):
        command = next((each for each in self._commands if each.startswith(start)), None)
        assert command, f"no further `{start}` in: {self.text}"
        self._op.followed.add(self._name)
        return re.sub(r"\b[A-Z]{3,}\b", lambda name: str(values[name[0]]), command)

    async def run(self, start, *more, code=0, **values):
        """Run the next command that begins with `start`, with `values` for its placeholders."""
        return await self._op.run(self._next(start, values), *more, code=code)

    async def pipe(self, start, data, **values):
        """The same in a process of its own, with `data` as its input."""
        words = [sys.executable, "-m", "bookkeeper", *shlex.split(self._next(start, values))]
        environment = os.environ | {"BOOKKEEPER_URI": self._op.uri}
        await asyncio.to_thread(subprocess.run, words, input=data, env=environment, check=True)

    async def start(self, start, *more):
        """The same for a server, which runs until the test ends."""
        words = [sys.executable, "-m", "bookkeeper", *shlex.split(self._next(start, {})), *map(str, more)]
        process = await asyncio.create_subprocess_exec(*words, env=os.environ | {"BOOKKEEPER_URI": self._op.uri})
        self._op.stack.push_async_callback(process.wait)
        self._op.stack.callback(process.kill)


class Operator:
    def __init__(self, root, stack):
        self.root, self.stack, self.uri = root, stack, f"sqlite://{root}/meta.db"
        self.nodes, self.ledgers, self.followed = [], [], set()

    async def add(self, disks=1, **settings):
        self.nodes.append(node := Node(self.root / f"b{len(self.nodes)}", self.uri, disks, settings))
        self.stack.push_async_callback(node.stop)
        await node.start()
        return node

    def store(self):
        return driver_of(self.uri, RealRuntime())

    async def write(self, copies=1, *, closed=True, **options):
        shape = {"ensemble_size": copies, "write_quorum": copies, "ack_quorum": copies}
        async with bookkeeper.connect(self.uri) as client, self.store() as store:
            async with client.create_ledger(**shape, **options) as writer:
                opened = await store.ledgers.read(writer.id)
                await writer.append_many(ENTRIES)
            if not closed:  # as if its writer had died
                await store.ledgers.write(writer.id, opened.value, (await store.ledgers.read(writer.id)).version)
        self.ledgers.append(writer.id)
        return writer.id

    async def run(self, command, *more, code=0):
        """Run a command and confirm its question. Returns its result."""
        words, options = [*shlex.split(command), *map(str, more)], {"input": "y\n", "catch_exceptions": False}
        result = await asyncio.to_thread(CliRunner().invoke, app, words, env={"BOOKKEEPER_URI": self.uri}, **options)
        assert code in (None, result.exit_code), result.output
        return result

    async def findings(self, *options):
        report = await self.run("doctor --json", *options, code=None)
        return {each["name"]: each for each in json.loads(report.stdout)["findings"]}

    async def advice(self, name, *options):
        async def reported():
            return (await self.findings(*options)).get(name)

        return Advice(self, await until(reported, f"doctor reports {name}", pause=PAUSE))

    async def gone(self, *names):
        async def absent():
            return (await self.findings()).keys().isdisjoint(names)

        await until(absent, f"doctor no longer reports {names}", pause=PAUSE)

    async def cured(self, *more):
        """Wait until no finding whose advice was followed is left, and check every ledger."""
        await self.gone(*self.followed, *more)
        async with bookkeeper.connect(self.uri) as client:
            for ledger_id in self.ledgers:
                async with client.open_ledger(ledger_id, recover=True) as reader:
                    assert [entry.data async for entry in reader.entries()] == ENTRIES
