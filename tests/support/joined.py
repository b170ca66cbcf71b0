"""A cluster of nodes with join files, on loopback addresses. `tests/deploy/joined.py` has one on separate hosts."""

import asyncio
import contextlib
import json
import os
import subprocess
import sys

from bookkeeper import ServerConfiguration
from bookkeeper.runtime.ports import free_port
from tests.chaos.process import PATIENCE, Process, until

from .commands import run_command
from .programs import require

COMMAND = sys.executable, "-m", "bookkeeper"


class Machine:
    def __init__(self, root, number, options):
        self.host, self.options = f"127.0.0.{number}", options
        self.directory, self.join = root / f"node{number}", root / f"{self.host}.join"
        self.conf = self.directory / "conf" / "node.conf"
        self.status_port, self.bookie_port, self.broker_port = free_port(6), free_port(3), free_port()
        self.process, self._offset = Process(root / f"node{number}.log"), 0

    def start(self, *options, join=True, command=COMMAND, **variables):
        self._offset = len(self.process.output()) if self.process.log.exists() else 0
        words = ["node", "--dir", self.directory, "--status-address", f"127.0.0.1:{self.status_port}"]
        words += ["--set", f"bookiePort={self.bookie_port}", "--bookies", 1]
        words += ["--join", self.join] if join else []
        if "--broker" in (*self.options, *options):
            words += ["--set", f"broker.listeners=SASL_SSL://{self.host}:{self.broker_port}"]
        self.process.spawn(*command, *words, *self.options, *options, **variables)

    def output(self):
        """Return the log since the last start."""
        return self.process.output()[self._offset :]

    async def logs(self, text):
        await until(lambda: text in self.output() or not self.process.running, f"{self.host} to log {text!r}")
        assert text in self.output()

    async def ready(self):
        await self.logs("node is ready")

    async def stop(self):
        await self.process.stop()

    def config(self):
        return ServerConfiguration.from_file(self.conf)


class JoinedCluster:
    def __init__(self, root, count, options):
        self.root, self._options, self.etcd_port = root, options, free_port(3)
        self.machines = [Machine(root, number, options) for number in range(1, count + 1)]

    async def run(self, *words, check=True):
        """Run a `bookkeeper` command in the cluster's directory. The result's `stdout` includes the error output."""
        async with asyncio.timeout(PATIENCE):
            ended = await run_command(words, os.environ, together=True, cwd=self.root)
        done = subprocess.CompletedProcess(words, ended.code, ended.out.decode())
        assert not (check and done.returncode), f"{words} exited with {done.returncode}:\n{done.stdout}"
        return done

    async def command(self, *words, check=True):
        """Run a `cluster` command with the newest join file."""
        return await self.run("cluster", *words, "--join", self.machines[-1].join, check=check)

    async def create(self, *options, check=True):
        where = "--dir", self.machines[0].directory, "--etcd-port", self.etcd_port
        return await self.run(
            "cluster", "create", *(each.host for each in self.machines), *where, *options, check=check
        )

    async def start(self, *machines):
        for machine in machines:
            machine.start()
        for machine in machines:
            await machine.ready()

    async def invite(self):
        machine = Machine(self.root, len(self.machines) + 1, self._options)
        await self.command("invite", machine.host)
        self.machines.append(machine)
        return machine

    async def await_voters(self, *machines):
        async def vote():
            return voters_in(await self.command("status", "--json", check=False)) == {each.host for each in machines}

        await until(vote, f"the voters {[each.host for each in machines]}", interval=1)

    async def stop(self):
        await asyncio.gather(*(machine.stop() for machine in self.machines))


def voters_in(status):
    """Return the voters in the result of `cluster status --json`, or None unless all members serve and vote."""
    members = [] if status.returncode else [row for row in json.loads(status.stdout) if row["role"] != "spare"]
    is_settled = members and all(row["role"] != "learner" and row["etcd"][0].isdigit() for row in members)
    return {row["host"] for row in members} if is_settled else None


@contextlib.asynccontextmanager
async def joined_cluster(root, count=3, *options, start=True):
    """Yield a `JoinedCluster` whose nodes get further `options`. With `start`, it is created and has its voters."""
    require("etcd")
    cluster = JoinedCluster(root, count, options)
    try:
        if start:
            await cluster.create()
            await cluster.start(*cluster.machines[:3])
            await cluster.await_voters(*cluster.machines[: 3 if count >= 3 else 1])
            await cluster.start(*cluster.machines[3:])
        yield cluster
    except BaseException:
        for log in sorted(root.glob("node*.log")):
            print(f"--- the end of {log} ---", *log.read_text(errors="replace").splitlines()[-40:], sep="\n")
        raise
    finally:
        await cluster.stop()
    for log in root.glob("node*.log"):
        _, traceback, rest = log.read_text(errors="replace").partition("Traceback")
        assert not traceback, f"{log} has a traceback:{rest[:3000]}"
