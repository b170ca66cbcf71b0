"""Hosts whose nodes have join files and brokers, as in docs/start/cluster.md, and another for clients."""

import asyncio
from functools import partial

from tests.chaos.process import until
from tests.support.joined import voters_in

from .hosts import Host
from .kafka_load import TOPIC
from .load import Load
from .manual import block
from .nodes import NODE_DIRECTORY, Cluster, three_hosts


class JoinedCluster(Cluster):
    """Join files and profiles are in `files`, which all hosts see. Nodes and `shell` get the `variables`."""

    topic_options = ""
    """What the pipeline adds to `topic create`."""

    def __init__(self, root, network, file_system, options, disk_bytes):
        super().__init__(root, network, file_system, options, disk_bytes)
        self._new_host = partial(Host, root, network=network, file_system=file_system, disk_bytes=disk_bytes)
        self.files = root / "files"
        self.files.mkdir()
        self.variables = []
        self.load = Load(self.client, str(self.files / "load.librdkafka.json"))

    def join_file(self, host):
        return self.files / f"{host.name}.join"

    def start_etcd(self, host):
        """The node does that."""

    def start_node(self, host, *variables):
        command = "bookkeeper", "node", "--dir", NODE_DIRECTORY, "--join", self.join_file(host), "--broker"
        self.nodes[host] = host.start_service("node", "env", *self.variables, *variables, *command, *self._options)

    async def start(self):
        await asyncio.gather(*(host.boot() for host in self.hosts))
        await self.shell(block("start/cluster.md", "cluster create", {"/opt/bookkeeper/bin/": ""}), self.hosts[0])
        for host in self.hosts:
            self.start_node(host)
        await self.ready()
        await self.store_ready()
        await self.shell("bookkeeper profile create admin --role full")

    async def shell(self, script, host=None, check=True):
        """Run commands with the manual's variables, by default on the newest host."""
        host = host or self.hosts[-1]
        variables = f"BOOKKEEPER_JOIN={self.join_file(host)}", f"BOOKIE_CONF={NODE_DIRECTORY}/conf/node.conf"
        environment = "env", f"--chdir={self.files}", *self.variables, *variables
        return await host.run(*environment, "sh", "-ec", script, check=check)

    async def command(self, *words, host=None, check=True):
        profile = self.files / "admin.profile"
        return await (host or self.client).run("bookkeeper", *words, "--conf", profile, check=check)

    async def ready(self):
        for host in self.hosts:
            trust = "--cacert", f"{NODE_DIRECTORY}/certs/ca.crt"
            await self._responds(host, "https://127.0.0.1:9180/ready", "the node", *trust)

    async def store_ready(self):
        async def vote():
            return len(voters_in(await self.shell("bookkeeper cluster status --json", check=False)) or ()) == 3

        await until(vote, "three voters", interval=2)

    async def create_load_profile(self, name="load"):
        await self.shell(f"bookkeeper profile create {name} --kafka --write {TOPIC} --read {TOPIC} --group '*'")

    async def start_load(self):
        await self.create_load_profile()
        await super().start_load()

    async def add(self, name):
        await self.shell(f"bookkeeper cluster invite {name}")
        self.hosts.append(host := self._new_host(name))
        await self.boot(host)
        await self.ready()

    async def retire(self, host):
        await self.shell(f"bookkeeper cluster retire {host.name}")
        await host.switch_off()
        host.discard_disk()
        self.hosts.remove(host)
        assert "Traceback" not in self.nodes.pop(host).output()


joined_hosts = partial(three_hosts, kind=JoinedCluster)
