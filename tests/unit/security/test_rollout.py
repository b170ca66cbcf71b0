"""The procedures of docs/deployments/tls.md, on a cluster that is being written to."""

import asyncio
import shutil
from contextlib import AsyncExitStack, suppress
from pathlib import Path

from bookkeeper.errors import BKError
from bookkeeper.runtime.real import RealRuntime
from bookkeeper.security.certificates import Authority, write_private
from tests.support.bookie import running_bookie
from tests.support.secured import ROLES, assert_refused, client_of
from tests.support.waiting import until

REFRESH = {"tlsCertFilesRefreshDurationSeconds": 1}


class Cluster:
    def __init__(self, directory, stack):
        self.directory, self.stack, self.runtime = directory, stack, RealRuntime()
        self.bookies = {}

    async def restart(self, name, settings):
        if name in self.bookies:
            await self.bookies[name].stop()
        own = {"bookieId": name, "listeningInterface": "lo", "handshakeTimeoutMs": 60_000, "zkTimeout": 120_000}
        running = running_bookie(self.directory / name, self.runtime, **own | settings)
        self.bookies[name] = await self.stack.enter_async_context(running)


class Load:
    """Appends numbered entries until `stop`. Any failed append fails the test."""

    def __init__(self, client, writer):
        self.client, self.writer, self.count, self.running = client, writer, 0, True
        self.task = asyncio.create_task(self.run())

    async def run(self):
        while self.running:
            await self.writer.append_many([b"%d" % (self.count + n) for n in range(10)])
            self.count += 10
            await asyncio.sleep(0.01)

    async def continues_with(self, bookie):
        await until(lambda: self.client.bookie_space(bookie), pause=0.02)
        goal = self.count + 30
        await until(lambda: self.count >= goal or (self.task.done() and self.task.result()), pause=0.01)

    async def stop(self):
        self.running = False
        await self.task
        await self.writer.close()


async def test_plaintext_to_mutual_tls_and_a_new_ca_without_a_failed_append(pki, tmp_path):
    async def load(settings):
        client = await stack.enter_async_context(client_of(cluster.bookies["a"], settings))
        return Load(client, await client.create_ledger(ensemble_size=3, write_quorum=3, ack_quorum=2))

    async def reconnect():
        await asyncio.sleep(1.01)  # the refresh interval
        for name, bookie in cluster.bookies.items():
            for connection in bookie.connections():
                connection.abort()
            await secured.continues_with(name)

    async with AsyncExitStack() as stack:
        cluster, tls = Cluster(tmp_path, stack), pki.bookie_settings() | REFRESH
        for name in "abcd":
            await cluster.restart(name, {})
        plain = await load({})
        for name in "abcd":
            await cluster.restart(name, tls | {"tlsRequired": False})
            await plain.continues_with(name)
        secured = await load(pki.client_settings() | REFRESH)
        await plain.stop()
        for name in "abcd":
            await cluster.restart(name, tls)
            await secured.continues_with(name)

        retired = pki.client_settings("retired")
        old, pki.authority = pki.authority, Authority()
        write_private(Path(pki.ca), old.certificate + pki.authority.certificate)
        await reconnect()
        pki.issue("bookie")
        pki.issue("client")
        await reconnect()
        write_private(Path(pki.ca), pki.authority.certificate)
        await reconnect()
        await secured.stop()

        await assert_refused(cluster.bookies["a"], {}, "requires TLS")
        await assert_refused(cluster.bookies["a"], retired, "not trusted")
        for each in (plain, secured):
            async with await secured.client.open_ledger(each.writer.id) as reader:
                assert [int(entry.data) for entry in await reader.read(0, each.count - 1)] == list(range(each.count))


async def test_a_bookie_with_an_expired_certificate_stops_neither_writers_nor_recovery(pki, tmp_path):
    async with AsyncExitStack() as stack:
        cluster = Cluster(tmp_path, stack)
        for name in "abc":
            await cluster.restart(name, pki.bookie_settings(name, expired=name == "c"))
        client = await stack.enter_async_context(client_of(cluster.bookies["a"], pki.client_settings()))
        writer = await client.create_ledger(ensemble_size=3, write_quorum=3, ack_quorum=2)
        await writer.append_many([b"entry"] * 6)
        async with await client.open_ledger(writer.id, recover=True) as reader:
            assert len(await reader.read(0, 5)) == 6
        await writer.close()


async def test_a_bookie_refills_itself_from_secured_peers(pki, tmp_path):
    settings = pki.bookie_settings(role="ops")
    repair = {"dataIntegrityChecking": True, "dataIntegrityStampMissingCookies": True}
    async with AsyncExitStack() as stack:
        cluster = Cluster(tmp_path, stack)
        for name in "ab":
            await cluster.restart(name, settings | ROLES)
        client = await stack.enter_async_context(client_of(cluster.bookies["a"], settings))
        async with await client.create_ledger(ensemble_size=2, write_quorum=2, ack_quorum=2) as writer:
            await writer.append(b"entry")
        await cluster.bookies["b"].stop()
        shutil.rmtree(tmp_path / "b")
        await cluster.restart("b", settings | ROLES | repair)

        async def refilled():
            with suppress(BKError):
                return list(await client.list_entries_of(writer.id, "b")) == [0]

        await until(refilled, pause=0.05)
