"""Three etcd members with the default timing and limits, which compact their history every two seconds."""

import asyncio
import contextlib
import json
import subprocess

from bookkeeper.metadata.stores.etcd.local_server import LocalEtcd

from .ensemble import Ensemble
from .process import Process, until


def etcdctl(members, *words):
    """Returns the output, or None on failure. Blocks."""
    endpoints = ",".join(member.address for member in members)
    done = subprocess.run(["etcdctl", f"--endpoints={endpoints}", *map(str, words)], capture_output=True, text=True)
    return None if done.returncode else done.stdout


class Member(Process):
    links = ()

    def __init__(self, root, number):
        super().__init__(root / f"etcd{number}.log")
        self.local = LocalEtcd(root / self.name)
        self.home, self.port, self.address = self.local.directory, self.local.port, self.local.address

    def configure(self, members):
        peers = ",".join(f"{each.name}={each.local.peer_url}" for each in members)
        self.local.flags = [f"--name={self.name}", f"--initial-cluster={peers}", "--auto-compaction-retention=2s"]

    def start(self):
        self.spawn(*self.local.command())

    async def status(self):
        output = self.running and await asyncio.to_thread(etcdctl, [self], "endpoint", "status", "-w", "json")
        return json.loads(output)[0]["Status"] if output else {}

    async def has_role(self, *roles):
        status = await self.status()
        leader = status.get("leader")
        return bool(leader) and ("leader" if leader == status["header"]["member_id"] else "follower") in roles

    def lagging(self):
        """When it resumes, it finds requests that are newer than its data."""
        return self.paused()


class EtcdEnsemble(Ensemble):
    scheme, server_class, data_directory = "etcd", Member, "data"

    def namespace_at(self, server, path):
        return f"distributedlog-{self.uri_of(server)}?namespace={path}"

    def delete_all(self, *paths):
        for path in paths:
            assert etcdctl(self.servers, "del", "--prefix", path) is not None

    async def compact(self):
        """Discard all history, including the revisions that transactions in flight are reading."""

        async def compacted():
            for leader in await self.with_role("leader"):
                if status := await leader.status():
                    return await asyncio.to_thread(etcdctl, [leader], "compact", status["header"]["revision"])
            return None

        await until(compacted, "a compaction")


async def compact_behind_watchers(cluster, rng):
    """A bookie is cut off while the history is compacted, a member is defragmented and the leader is killed."""
    with contextlib.ExitStack() as stack:
        for proxy in rng.choice(cluster.bookies).route:
            stack.enter_context(proxy.holding("responses"))
        for _ in range(3):
            await cluster.store.compact()
        await asyncio.to_thread(etcdctl, [rng.choice(cluster.store.servers)], "defrag")
        await rng.choice(await cluster.store.with_role("leader")).kill()
        await asyncio.sleep(rng.uniform(1, 6))
    await cluster.store.start()
