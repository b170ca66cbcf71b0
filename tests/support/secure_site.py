"""Secure nodes with brokers and a bucket, run as `docs/recover/site.md` says."""

import asyncio
import contextlib
import json
import os
import shlex
import shutil

from tests.chaos.process import PATIENCE, until

from . import s3
from .commands import run_command
from .joined import joined_cluster

URL = f"s3://{s3.BUCKET}/production"
LONE_NODE = "--bookies", 3, "--set", "allowTooFewMachines=true"


class SecureSite:
    """Only the nodes and the commands that need them get the bucket's `credentials`."""

    def __init__(self, cluster, endpoint):
        self.cluster, self.root = cluster, cluster.root
        self.credentials = s3.client_environment(endpoint)
        self.profile = str(self.root / "app.profile")

    async def attempt(self, line, **variables):
        """Run a command in the shell of the first machine, and return its exit code and all its output."""
        first = self.cluster.machines[0]
        variables |= {"BOOKKEEPER_JOIN": str(first.join), "BOOKIE_CONF": str(first.conf)}
        async with asyncio.timeout(PATIENCE):
            ended = await run_command(shlex.split(line), os.environ | variables, together=True, cwd=self.root)
        return ended.code, " ".join(ended.out.decode().split())

    async def run(self, line, **variables):
        code, output = await self.attempt(line, **variables)
        assert code == 0, f"`{line}` exited with {code}:\n{output}"
        return output

    def creation(self, options=""):
        machines = self.cluster.machines
        hosts = " ".join(each.host for each in machines)
        return f"cluster create {hosts} --dir {machines[0].directory} --etcd-port {self.cluster.etcd_port} {options}"

    async def start(self):
        for machine in self.cluster.machines:
            machine.start(**self.credentials)
        for machine in self.cluster.machines:
            await machine.ready()
        await self.run("profile create app --role full")

    async def found(self):
        """Create the first site, and give it the bucket."""
        await self.run(self.creation())
        await self.start()
        await self.cluster.await_voters(*self.cluster.machines)
        await self.run(f"tier enable {URL}", **self.credentials)

    async def recover(self, options=""):
        """Start from the bucket, and return the report."""
        await self.run(self.creation(f"--from-bucket {URL} {options}"), **self.credentials)
        await self.start()
        return await self.report()

    async def report(self):
        async def roll_forward():
            code, output = await self.attempt("metadata roll-forward")
            return code == 0 and output

        return await until(roll_forward, "the site to roll forward", interval=1)

    async def status(self):
        return json.loads(await self.run("tier status --json"))

    def kafka_settings(self, name="shop"):
        return json.loads((self.root / f"{name}.librdkafka.json").read_text()) | {"log_level": 0}

    async def destroy(self):
        await asyncio.gather(*(machine.process.kill() for machine in self.cluster.machines))
        for machine in self.cluster.machines:
            shutil.rmtree(machine.directory, ignore_errors=True)


@contextlib.asynccontextmanager
async def secure_site(root, endpoint, machines=3):
    """Yield a site that is not created yet."""
    root.mkdir()
    options = LONE_NODE if machines == 1 else ()
    async with joined_cluster(root, machines, "--broker", *options, start=False) as cluster:
        yield SecureSite(cluster, endpoint)
