"""Three ZooKeeper servers with the usual timing. Each reaches its leader through a proxy, so that it can lag."""

import asyncio
import contextlib
import os
import shutil

from kazoo.client import KazooClient
from kazoo.exceptions import NotEmptyError

from bookkeeper.metadata.stores.zookeeper.local_server import find_jars, find_java
from bookkeeper.runtime.ports import free_port

from .process import PATIENCE, Process, until
from .proxy import RESPONSES, Proxy


class Server(Process):
    def __init__(self, root, number):
        super().__init__(root / f"zookeeper{number}.log")
        self.number, self.home = number, root / self.name
        self.port, self.quorum_port, self.election_port = free_port(), free_port(), free_port()
        self.address = f"127.0.0.1:{self.port}"
        self.links = []

    def configure(self, servers):
        lines = [f"dataDir={self.home}", f"clientPort={self.port}", "clientPortAddress=127.0.0.1", "maxClientCnxns=0"]
        lines += ["tickTime=2000", "initLimit=10", "syncLimit=5", "admin.enableServer=false", "preAllocSize=1024"]
        for peer in servers:
            port = peer.quorum_port
            if peer is not self:  # a new leader starts to listen shortly after its election, hence the attempts
                self.links.append(Proxy(free_port(), ("127.0.0.1", port), connect_attempts=30))
                port = self.links[-1].port
            lines.append(f"server.{peer.number}=127.0.0.1:{port}:{peer.election_port}")
        self.home.mkdir()
        (self.home / "myid").write_text(f"{self.number}\n")
        (self.home / "zoo.cfg").write_text("\n".join(lines))

    def start(self):
        jvm = (find_java(), "-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1")
        main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
        self.spawn(*jvm, "-cp", os.pathsep.join(find_jars()), main, self.home / "zoo.cfg")

    async def has_role(self, *roles):
        with contextlib.suppress(OSError):
            async with asyncio.timeout(2):
                reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
                with contextlib.closing(writer):
                    writer.write(b"srvr")
                    status = (await reader.read()).decode()
            return any(f"Mode: {role}" in status for role in roles)
        return False

    @contextlib.contextmanager
    def lagging(self):
        with contextlib.ExitStack() as stack:
            for link in self.links:
                stack.enter_context(link.holding(RESPONSES))
            yield


class Ensemble:
    scheme, server_class, data_directory = "zk", Server, "version-2"

    def __init__(self, root):
        self.servers = [self.server_class(root, number) for number in (1, 2, 3)]
        for server in self.servers:
            server.configure(self.servers)
        self.uri = self.uri_of(*self.servers)
        self._proxies = [link for server in self.servers for link in server.links]

    def uri_of(self, *servers):
        return f"{self.scheme}://{';'.join(f'127.0.0.1:{server.port}' for server in servers)}/ledgers"

    def namespace_at(self, server, path):
        return f"distributedlog://{server.address}{path}"

    def route(self):
        """Separate proxies to the servers, to cut off one process; and the URI that leads through them."""
        proxies = [Proxy(free_port(), ("127.0.0.1", server.port)) for server in self.servers]
        self._proxies += proxies
        return proxies, self.uri_of(*proxies)

    async def start(self):
        """Start the servers that are not running, and wait until all have joined."""
        for proxy in self._proxies:
            await proxy.start()
        for server in self.servers:
            if not server.running:
                server.start()
        for server in self.servers:
            await until(lambda server=server: server.has_role("leader", "follower"), f"{server.name} to join")

    async def stop(self):
        await asyncio.gather(*(server.kill() for server in self.servers))
        for proxy in self._proxies:
            proxy.stop()

    async def with_role(self, role):
        async def matching():
            return [server for server in self.servers if await server.has_role(role)]

        return await until(matching, f"a {role}")

    async def snapshot(self):
        """Copy the data directories, as a volume snapshot would."""
        await self._copy(self.data_directory, "snapshot")

    async def roll_back(self):
        await self._copy("snapshot", self.data_directory)

    async def _copy(self, source, target):
        await self.stop()
        for server in self.servers:
            shutil.rmtree(server.home / target, ignore_errors=True)
            shutil.copytree(server.home / source, server.home / target)
        await self.start()

    def delete_all(self, *paths):
        """ZooKeeper's `deleteall`. Blocks."""
        client = KazooClient(",".join(server.address for server in self.servers))
        client.start(PATIENCE)
        try:
            for path in paths:
                for _ in range(10):  # running processes recreate their nodes until the instance id is gone
                    for child in client.get_children(path):
                        with contextlib.suppress(NotEmptyError):
                            client.delete(f"{path}/{child}", recursive=True)
                    if not client.get_children(path):
                        break
                client.delete(path)
        finally:
            client.stop()
            client.close()
