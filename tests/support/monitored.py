"""An in-process cluster with HTTP APIs and a console, whose disks and metadata store can fail."""

import asyncio
import http.client
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import dataclass
from urllib.parse import urlsplit

import pytest
from prometheus_client.parser import text_string_to_metric_families

import bookkeeper
from bookkeeper.autorecovery.daemon import run_autorecovery
from bookkeeper.bookie.bookie import Bookie
from bookkeeper.config import ServerConfiguration
from bookkeeper.console import pacing
from bookkeeper.console.service import ConsoleOptions, serve_console
from bookkeeper.errors import ServiceUnavailable
from bookkeeper.http_api.metrics import store
from bookkeeper.http_api.service import serving
from bookkeeper.metadata.stores.memory import StoreFaults
from bookkeeper.runtime import DiskUsage, TaskScope
from bookkeeper.runtime.ports import free_port
from bookkeeper.runtime.real import RealRuntime
from tests.support.bookie import METADATA_URI, GatedRuntime, bookie_config, init_cluster
from tests.support.http import Answer
from tests.support.waiting import until

ONE_COPY = {"ensemble_size": 1, "write_quorum": 1, "ack_quorum": 1}
TWO_COPIES = {"ensemble_size": 2, "write_quorum": 2, "ack_quorum": 2}


async def fetch(url, method="GET", *, token=None, tls=None, headers=()):
    def call():
        parts = urlsplit(url)
        if parts.scheme == "https":
            connection = http.client.HTTPSConnection(parts.netloc, timeout=60, context=tls)
        else:
            connection = http.client.HTTPConnection(parts.netloc, timeout=60)
        try:
            sent = dict(headers) | ({"Authorization": f"Bearer {token}"} if token else {})
            connection.request(method, f"{parts.path}?{parts.query}", headers=sent)
            response = connection.getresponse()
            return Answer(response.status, response.read().decode(), dict(response.getheaders()))
        finally:
            connection.close()

    return await asyncio.to_thread(call)


async def view(url, condition=lambda _: True, **credentials):
    """The JSON of a console view, once the first scan and census have finished and the condition holds."""

    async def check():
        data = (await fetch(url, **credentials)).json
        census = data.get("census", {"checked_age": 0, "unmeasured": 0})
        is_read = None not in (data["status"]["scan_age"], census["checked_age"]) and not census["unmeasured"]
        return is_read and "error" not in data and condition(data) and data

    return await until(check, f"the condition on {url}", pause=0.1)


def findings(data):
    return {finding["name"] for finding in data["findings"]}


class Store(StoreFaults):
    def __init__(self):
        self.down = False
        self.requests = Counter()

    async def before(self, client, operation):
        self.requests[operation] += 1
        if self.down:
            raise ServiceUnavailable("the store is stopped")


@dataclass
class Node:
    runtime: GatedRuntime
    bookie: Bookie
    url: str
    held: AsyncExitStack

    async def stop(self):
        await self.held.aclose()

    def fill_disk(self):
        self.runtime.usage = DiskUsage(10**13, 5 * 10**9, 1)

    async def metric(self, name, **labels):
        """The values of the matching series."""
        lines = (await fetch(f"{self.url}/metrics")).text.splitlines(keepends=True)
        families = text_string_to_metric_families("".join(line for line in lines if line.startswith(name)))
        return [s.value for f in families for s in f.samples if s.name == name and labels.items() <= s.labels.items()]

    async def reports(self, name, *values, **labels):
        async def check():
            return await self.metric(name, **labels) == list(values)

        await until(check, f"{name} is {values}", pause=0.1)


class Monitored:
    def __init__(self, directory, held):
        self.directory = directory
        self.held = held
        self.runtime = RealRuntime()
        self.store = Store()

    async def bookie(self, name, **settings):
        runtime, port = GatedRuntime(), free_port()
        runtime.services, runtime.usage = self.runtime.services, DiskUsage(10**13, 6 * 10**12, 1)
        api = {"httpServerEnabled": True, "httpServerHost": "127.0.0.1", "httpServerPort": port}
        own = {"bookieId": name, "listeningInterface": "lo", "diskCheckInterval": 200}
        config = bookie_config(self.directory / name, **api | own | settings)
        bookie, held = Bookie(runtime, config), await self.held.enter_async_context(AsyncExitStack())
        begins = await held.enter_async_context(serving(runtime, config, bookie))
        await bookie.start()
        held.push_async_callback(bookie.stop)
        if config.autoRecoveryDaemonEnabled:
            tasks = TaskScope(runtime, name)
            held.push_async_callback(tasks.close)
            tasks.spawn(run_autorecovery(runtime, config, name, begins), name="autorecovery")
        return Node(runtime, bookie, f"{'https' if config.httpServerTlsEnable else 'http'}://127.0.0.1:{port}", held)

    async def client(self):
        return await self.held.enter_async_context(bookkeeper.connect(METADATA_URI, runtime=self.runtime))

    async def console(self, interval=0.25, **settings):
        config = ServerConfiguration.from_mapping({"metadataServiceUri": METADATA_URI, **settings})
        options = ConsoleOptions(port=0, interval=interval)
        return await self.held.enter_async_context(serve_console(self.runtime, config, options))

    def token_file(self, *tokens):
        path = self.directory / f"{len(list(self.directory.glob('*.tokens')))}.tokens"
        path.write_text("\n".join(tokens))
        return str(path)


@pytest.fixture
async def monitored(tmp_path, monkeypatch):
    monkeypatch.setattr(store, "INTERVAL_SECONDS", 0.1)
    monkeypatch.setattr(pacing, "SCAN", pacing.Share(2))
    async with AsyncExitStack() as held:
        cluster = Monitored(tmp_path, held)
        await init_cluster(cluster.runtime)
        cluster.runtime.services[METADATA_URI].faults = cluster.store
        yield cluster
        cluster.store.down = False
