"""Three hosts that each run an external etcd and `bookkeeper node --broker`, and a fourth for clients."""

import asyncio
import contextlib
import re
import time

from tests.chaos.process import Stuck, until

from .cache import install
from .hosts import DISK_BYTES, Host, require_hosts
from .kafka_load import PARTITIONS, TOPIC
from .load import Load
from .network import Network

NAMES = "host1", "host2", "host3"
URI = f"etcd://{';'.join(f'{name}:2379' for name in NAMES)}/ledgers"
ETCD_DIRECTORY, NODE_DIRECTORY = "/var/lib/etcd", "/var/lib/bookkeeper"
HEALING_SECONDS = 600
BROKER_STATE = re.compile(r"(?m)^broker_(?:registered|cluster_|log_end|\w+_partitions|\w+_errors|.*_count.*Produce).*")


def note(text):
    print(time.strftime("%H:%M:%S"), text, flush=True)


def etcd_command(name):
    return f"""
        etcd --name {name} --data-dir {ETCD_DIRECTORY}/bookkeeper
        --auto-compaction-retention 5m --quota-backend-bytes 8589934592 --snapshot-count 10000
        --listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls http://{name}:2380
        --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://{name}:2379
        --initial-cluster {",".join(f"{each}=http://{each}:2380" for each in NAMES)}""".split()


def node_command(name):
    return f"""
        bookkeeper node --uri {URI} --dir {NODE_DIRECTORY} --address {name} --init
        --set allowUnauthenticatedAccess=true --broker --set broker.listeners=PLAINTEXT://{name}:9092""".split()


class Cluster:
    def __init__(self, root, network, file_system, options, disk_bytes):
        self.network, self._options = network, options
        self.hosts = [Host(root, name, network, file_system, disk_bytes) for name in NAMES]
        self.client = Host(root, "client", network)
        self.load = Load(self.client, ",".join(f"{host.name}:9092" for host in self.hosts))
        self.etcds, self.nodes = {}, {}

    def start_etcd(self, host, *options):
        self.etcds[host] = host.start_service("etcd", *etcd_command(host.name), *options)

    def start_node(self, host, *options):
        command = node_command(host.name)
        self.nodes[host] = host.start_service("node", *command, *self._options, *options)

    async def start(self):
        await self.boot(*self.hosts)

    async def close(self):
        for host in (self.client, *self.hosts):
            await host.switch_off()
            host.discard_disk()

    async def boot(self, *hosts):
        """Switch hosts on. As on a real machine, their services start at once and in no order."""
        await asyncio.gather(*(host.boot() for host in hosts))
        for host in hosts:
            self.start_etcd(host)
            self.start_node(host)

    async def _responds(self, host, url, what, *options):
        async def succeeds():
            return not (await host.run("curl", "--fail", "--max-time", "30", *options, url, check=False)).returncode

        await until(succeeds, f"{what} of {host.name} to be ready", interval=0.5)

    async def store_ready(self):
        for host in self.hosts:
            await self._responds(host, "http://127.0.0.1:2379/health", "etcd")

    async def ready(self):
        for host in self.hosts:
            await self._responds(host, "http://127.0.0.1:9180/ready", "the node")

    async def command(self, *words, host=None, check=True):
        return await (host or self.client).run("bookkeeper", *words, "--uri", URI, check=check)

    async def start_load(self):
        await self.ready()
        await self.command("topic", "create", TOPIC, "--partitions", PARTITIONS, "--exist-ok")
        self.load.start()
        await self.load.progress()

    async def healthy(self):
        """Wait until `doctor` exits with 0, and return its report."""
        deadline = time.monotonic() + HEALING_SECONDS
        while (doctor := await self.command("doctor", check=False)).returncode:
            if time.monotonic() > deadline:
                raise Stuck(f"doctor still exits with {doctor.returncode}:\n{doctor.stdout}")
            await asyncio.sleep(5)
        return doctor.stdout

    async def verify(self):
        """End the load, verify every record, and require a healthy cluster."""
        await self.ready()
        await self.load.progress()
        await self.load.finish()
        await self.load.verify()
        note(f"verified {len(self.load.acknowledged):,} acknowledged records")
        note(f"doctor exits with 0:\n{await self.healthy()}")

    async def print_brokers(self):
        """Show which partitions each broker leads, and whether it has received or refused batches. It logs neither."""
        for host in self.hosts:
            with contextlib.suppress(Exception):  # the host may be off
                metrics = await host.run("curl", "--silent", "--max-time", "10", "http://127.0.0.1:9182/metrics")
                print(f"--- the broker of {host.name} ---", *BROKER_STATE.findall(metrics.stdout), sep="\n")

    async def finish(self):
        """Verify the cluster, and then all that its nodes have ever logged."""
        await self.verify()
        self.check_logs()

    def check_logs(self):
        for node in self.nodes.values():
            _, traceback, rest = (output := node.output()).partition("Traceback")
            assert not traceback, f"{node.log} has a traceback:{rest[:3000]}"
            assert "the service exited with 1\n" not in output, f"systemd would not restart it: {node.log}"


@contextlib.asynccontextmanager
async def three_hosts(root, *options, file_system="ext4", delay=0.0, disk_bytes=DISK_BYTES, kind=Cluster):
    """Boot a new `Cluster`, whose nodes get further `options`. The logs stay in `root`."""
    install("etcd-server", "etcd-client", "curl")
    require_hosts(file_system)
    with Network(delay) as network:
        cluster = kind(root, network, file_system, options, disk_bytes)
        try:
            await cluster.client.boot()
            await cluster.start()
            yield cluster
        except BaseException as error:
            if isinstance(error, Stuck):
                await cluster.print_brokers()
            for log in (service.log for service in (*cluster.etcds.values(), *cluster.nodes.values())):
                print(f"--- the end of {log} ---", *log.read_text(errors="replace").splitlines()[-40:], sep="\n")
            raise
        finally:
            await cluster.close()
