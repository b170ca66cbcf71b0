"""The faults of `test_whole_path`."""

import asyncio
import json
import os
import random
import shutil
import signal
import struct
import threading
import time
from contextlib import suppress
from pathlib import Path

from tests.chaos.process import until

from . import greedy
from .cache import execute
from .hosts import MOUNT_POINT, cut_power
from .nodes import NODE_DIRECTORY, note
from .tiered import TieredCluster

CLOCK_JUMPS = -3, 8 * 24, 400 * 24
"""Hours beyond the limit of a record's timestamp, the life of offsets, and the life of a certificate."""
PROCESSES = b"\0broker\0", b"\0bookie\0", b"--initial-cluster"
FREE_SHARES = 0, 0.02
SLOW_BYTES_PER_SECOND = 25_000


class ClusterWithClocks(TieredCluster):
    """Each node's time of day has an offset. etcd bypasses the C library, and so keeps the right time."""

    async def start(self):
        execute("gcc", "-shared", "-fPIC", "-o", self.files / "clock.so", Path(__file__).with_name("clock.c"))
        await super().start()

    def start_node(self, host):
        (host.home / "clock").touch()
        self.set_clock(host, 0)
        super().start_node(host, f"LD_PRELOAD={self.files}/clock.so", f"CLOCK_OFFSET={host.home}/clock")

    def set_clock(self, host, hours):
        with (host.home / "clock").open("r+b") as file:
            file.write(struct.pack("q", hours * 3600))


def process_of(service, word):
    """Return the id of a service's own process whose command line has this word."""
    namespace = os.readlink(f"/proc/{service}/ns/pid_for_children")
    assert namespace != os.readlink("/proc/self/ns/pid")
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if os.readlink(process / "ns/pid") == namespace and word in (process / "cmdline").read_bytes():
                return int(process.name)
    return None


class Faults:
    """Consecutive seeds take each fault's variants in turn. Only the last four methods act as an operator."""

    def __init__(self, cluster, pipeline, seed):
        self._cluster, self._pipeline, self._seed, self._dice = cluster, pipeline, seed, random.Random(seed)
        self._configured_at = time.time()

    def in_random_order(self):
        unattended = self.lose_power, self.jump_a_clock, self.hang_a_process, self.slow_a_machine
        unattended += self.cut_off_the_bucket, self.flood_a_topic
        faults = [*unattended, self.fill_the_disks, self.replace_a_machine, self.destroy_the_store]
        return [*self._dice.sample(faults, len(faults)), self.lose_the_site]

    def _variant(self, variants):
        return variants[self._seed % len(variants)]

    def _victim(self):
        return self._dice.choice(self._cluster.hosts)

    async def lose_power(self):
        await cut_power(*(hosts := self._dice.sample(self._cluster.hosts, self._variant((3, 1, 2)))))
        if len(hosts) == 1:
            await self._pipeline.progress()
        await self._cluster.boot(*hosts)

    async def jump_a_clock(self):
        self._cluster.set_clock(host := self._victim(), self._variant(CLOCK_JUMPS))
        for _ in range(3):
            await self._pipeline.progress()
        self._cluster.set_clock(host, 0)

    async def hang_a_process(self):
        node, word = self._cluster.nodes[self._victim()], self._variant(PROCESSES)
        os.kill(hung := process_of(node.pid, word), signal.SIGSTOP)
        await until(lambda: process_of(node.pid, word) not in (None, hung), "the hung process to be replaced")

    async def slow_a_machine(self):
        """The victim leads etcd, and its whole link is narrow in both directions.

        The link barely carries etcd's own traffic. So the victim is demoted if its sessions survive the change of
        leader, and otherwise counts as failed.
        """

        async def leader():
            status = await self._cluster.shell("bookkeeper cluster status --json", check=False)
            rows = [] if status.returncode else json.loads(status.stdout)
            return next((row["host"] for row in rows if row["role"] == "leader"), None)

        async def is_avoided():
            self._pipeline.assert_running()
            report = (await self._cluster.command("doctor", "--json", host=other, check=False)).stdout
            findings = [each for each in ("demoted-machine", "lost-bookies") if f'"{each}"' in report]
            return await leader() not in (None, name) and findings

        name, network = await until(leader, "a leader"), self._cluster.network
        (victim,) = (each for each in self._cluster.hosts if name in (each.name, each.address))
        other = next(each for each in self._cluster.hosts if each is not victim)
        with (
            network.narrowing(lambda packet: packet.destination == victim.address, SLOW_BYTES_PER_SECOND),
            network.narrowing(lambda packet: packet.source == victim.address, SLOW_BYTES_PER_SECOND),
        ):
            note(str(await until(is_avoided, "the cluster to do without the slow machine", interval=5)))
            await self._pipeline.progress()

    async def cut_off_the_bucket(self):
        async def is_diagnosed():
            self._pipeline.assert_running()
            return '"bucket-failing"' in (await self._cluster.command("doctor", "--json", check=False)).stdout

        with self._cluster.bucket_outage():
            await until(is_diagnosed, "doctor to report the bucket", interval=10)
            await self._pipeline.progress()
        await self._cluster.await_recovery_point()

    async def flood_a_topic(self):
        await self._cluster.shell(f"""
            bookkeeper topic create {greedy.TOPIC} --partitions {greedy.PARTITIONS} {self._cluster.topic_options}
            bookkeeper profile create greedy --kafka --write {greedy.TOPIC}""")
        stop = threading.Event()
        flood = self._pipeline.on_client(greedy.flood, self._cluster.files / "greedy.librdkafka.json", stop)
        try:
            for _ in range(2):
                await self._pipeline.progress()
        finally:
            stop.set()
        stored_bytes = await flood
        note(f"the greedy client has stored {stored_bytes / 1e6:.0f} MB")
        assert stored_bytes
        await self._cluster.shell(f"bookkeeper topic delete {greedy.TOPIC} --force")

    async def fill_the_disks(self):
        async def is_diagnosed():
            self._pipeline.assert_running()
            report = (await self._cluster.command("doctor", "--json", check=False)).stdout
            return '"disk-full"' in report and '"partitions-failing"' in report

        for path in (paths := [host.path(f"{MOUNT_POINT}/other-program") for host in self._cluster.hosts]):
            usage = shutil.disk_usage(path.parent)
            with path.open("wb") as file:
                size = usage.free - int(usage.total * self._variant(FREE_SHARES))
                await asyncio.to_thread(os.posix_fallocate, file.fileno(), 0, size)
        await until(is_diagnosed, "doctor to report the full disks", interval=10)
        for path in paths:
            path.unlink()

    async def replace_a_machine(self):
        await cut_power(dead := self._victim())
        self._cluster.hosts.remove(dead)
        await self._cluster.add("host4")
        self._cluster.hosts.insert(0, dead)
        await self._cluster.retire(dead)

    async def destroy_the_store(self):
        """Follows "Recover from a lost majority". Debezium and the producer keep running."""
        cluster, first = self._cluster, self._victim()
        backups = first.path(f"{NODE_DIRECTORY}/backups")
        await until(
            lambda: any(each.stat().st_mtime > self._configured_at for each in backups.glob("*.backup")),
            "a backup that has the profiles",
            seconds=600,
        )
        for host in cluster.hosts:
            os.kill(etcd := process_of(cluster.nodes[host].pid, PROCESSES[-1]), signal.SIGSTOP)
            await host.run("sh", "-ec", f"rm -r {NODE_DIRECTORY}/etcd/data-*")
            os.kill(etcd, signal.SIGKILL)
        await asyncio.gather(self._pipeline.stop_jobs(), *(h.stop_service(cluster.nodes[h]) for h in cluster.hosts))
        note((await cluster.shell("bookkeeper cluster recover --force", first)).stdout)
        for host in cluster.hosts:
            cluster.start_node(host)
        await cluster.ready()
        note((await cluster.shell("bookkeeper metadata roll-forward; bookkeeper metadata resume-gc")).stdout)
        self._pipeline.start_jobs()

    async def lose_the_site(self):
        """Follows "Recover from the loss of a site". Nobody flushes before the loss."""
        await self._cluster.await_evictions()
        async with self._pipeline.interrupted():
            await self._cluster.await_recovery_point()
            await self._cluster.destroy()
            note(await self._cluster.recover_on("host5", "host6", "host7"))
        await self._cluster.shell("bookkeeper metadata resume-gc")
