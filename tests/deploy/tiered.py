"""Hosts with join files and a bucket. The store runs on the clients' host, which is outside the site."""

import asyncio
import json
import re
import time
from contextlib import ExitStack
from urllib.parse import urlsplit

from tests.chaos.process import until
from tests.support import s3
from tests.support.secure_site import URL

from .hosts import cut_power
from .joined import JoinedCluster
from .nodes import NODE_DIRECTORY

EVICTIONS = re.compile(r"(?m)^bookie_tier_evictions\S* (\S+)")


class TieredCluster(JoinedCluster):
    topic_options = "--config segment.ms=20000 --config local.retention.ms=1000"

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._store, self._endpoint = ExitStack(), None

    async def start(self):
        (directory := self.client.home / "store").mkdir()
        server = s3.s3_server(directory, volume_mb=256, address=self.client.address)
        threads = self._store.enter_context(self.client.threads())
        self._endpoint, _ = await asyncio.wrap_future(threads.submit(self._store.enter_context, server))
        self.variables = [f"{name}={value}" for name, value in s3.client_environment(self._endpoint).items()]
        await super().start()
        await self.shell(f"bookkeeper tier enable {URL}")

    async def close(self):
        self._store.close()
        await super().close()

    def bucket_outage(self):
        store = self.client.address, urlsplit(self._endpoint).port
        return self.network.dropping(lambda packet: (packet.destination, packet.port) == store)

    async def await_evictions(self):
        async def has_evicted(host):
            login = "--cacert", f"{NODE_DIRECTORY}/certs/ca.crt", "--cert", self.files / "admin.profile"
            metrics = await host.run("curl", "--fail", "--silent", *login, "https://127.0.0.1:9180/metrics")
            return any(map(float, EVICTIONS.findall(metrics.stdout)))

        for each in self.hosts:
            await until(lambda host=each: has_evicted(host), f"{each.name} to evict a ledger", interval=5)

    async def await_recovery_point(self):
        """Wait until the cluster has, by itself, stored all that it acknowledged before this call."""

        async def has_point():
            status = json.loads((await self.shell("bookkeeper tier status --json", check=False)).stdout)
            return (status["recovery_point_ms"] or 0) > wanted_ms

        wanted_ms = time.time() * 1000
        await until(has_point, "a new recovery point", interval=5)

    async def destroy(self):
        await cut_power(*self.hosts)
        while self.hosts:
            self.hosts.pop().discard_disk()

    async def recover_on(self, *names):
        """Start a new site from the bucket, and return its report."""

        async def roll_forward():
            done = await self.shell("bookkeeper metadata roll-forward", check=False)
            return not done.returncode and done.stdout

        self.hosts += map(self._new_host, names)
        await asyncio.gather(*(host.boot() for host in self.hosts))
        await self.shell(f"bookkeeper cluster create {' '.join(names)} --from-bucket {URL}", self.hosts[0])
        for host in self.hosts:
            self.start_node(host)
        await self.ready()
        report = await until(roll_forward, "the new site to roll forward", interval=5)
        await self.shell("bookkeeper profile create admin --role full --replace")
        return report
