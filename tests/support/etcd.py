"""Real etcd servers for tests, and etcd as a store under test."""

import asyncio
import subprocess
from functools import partial
from itertools import count

from bookkeeper.errors import ServiceUnavailable
from bookkeeper.metadata import open_driver
from bookkeeper.metadata.stores.etcd.local_server import LocalEtcd
from bookkeeper.runtime.real import RealRuntime
from tests.support.metadata_stores import LONG_MS, RecordStoreUnderTest
from tests.support.programs import require

QUICK_ELECTION = ("--heartbeat-interval=50", "--election-timeout=250")
"""Starts sooner, and allows leases of one second."""


class Etcd(LocalEtcd):
    def __init__(self, directory, *flags):
        require("etcd")
        super().__init__(directory, flags=flags)
        self._scopes = count()

    def new_uri(self):
        return f"etcd://{self.address}/test{next(self._scopes)}"

    async def __aenter__(self):
        await self.start()
        return self

    async def __aexit__(self, *error):
        await self.kill()

    async def ctl(self, *words):
        """Run etcdctl against this member and return its output."""
        command = [require("etcdctl"), f"--endpoints={self.address}", "--dial-timeout=20s", "--command-timeout=20s"]
        done = await asyncio.to_thread(subprocess.run, [*command, *map(str, words)], capture_output=True, text=True)
        if done.returncode:
            raise ServiceUnavailable(f"etcdctl {words}: {done.stderr}")
        return done.stdout


def shared_server(directory):
    server = Etcd(directory, *QUICK_ELECTION)
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:  # leaves the tests' loop in place
        runner.run(server.start())
        yield server
        runner.run(server.kill())


def connection_of(driver):
    return driver._link.store.connection


class EtcdUnderTest(RecordStoreUnderTest):
    """A scope of its own in a server. Faults are injected at the driver's connection."""

    many = 5_000
    many_segments = 20_000

    def __init__(self, directory, server):
        super().__init__(directory)
        self.server = server
        self.uri = server.new_uri()

    def new(self, *, session_timeout_ms=LONG_MS):
        return open_driver(self.uri, RealRuntime(), {"zkTimeout": session_timeout_ms})

    def cut(self, driver):
        def refuse():
            raise ServiceUnavailable("cut off")

        connection = connection_of(driver)
        connection._current = refuse
        if connection._channel is not None:
            connection._fail_over(connection._channel, "cut off")

    def heal(self, driver):
        vars(connection_of(driver)).pop("_current", None)

    def lose_answer(self, driver, operation):
        store, connection = driver._link.store, connection_of(driver)

        async def call(method, request, **options):
            response = await type(connection).call(connection, method, request, **options)
            if options.get("write"):
                del connection.call
                raise ServiceUnavailable("the response is lost", maybe_applied=True)
            return response

        async def run(method, name, transaction, **options):
            if name == operation:
                del store.run, store.run_once
                connection.call = call
            return await method(name, transaction, **options)

        store.run, store.run_once = partial(run, store.run), partial(run, store.run_once)
