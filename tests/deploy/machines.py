"""Hosts with nodes whose addresses, names and programs can change. Their disks are plain directories."""

import asyncio
import contextlib
import json
import socket
import uuid

from tests.chaos.process import until
from tests.support.joined import voters_in

from .cache import install
from .hosts import ALL_ADDRESSES, MOUNT_POINT, Host, require_hosts
from .network import INTERFACE, Network
from .nodes import NODE_DIRECTORY

PUBLIC, PRIVATE = ALL_ADDRESSES["host4"], "10.3.0.1"
"""The two sides of a NAT. Their 16-bit words have the same sum, so a translation keeps all checksums."""


class NatNetwork(Network):
    """Translates for a host at `PRIVATE`, which cannot reach its own public address."""

    def _receive(self, device):
        count = len(self._in_flight)
        super()._receive(device)
        if len(self._in_flight) > count and PRIVATE in self._devices:
            due, destination, data = self._in_flight.pop()
            if device == self._devices[PRIVATE]:
                data = data[:12] + socket.inet_aton(PUBLIC) + data[16:]
            elif destination == PUBLIC:
                destination, data = PRIVATE, data[:16] + socket.inet_aton(PRIVATE) + data[20:]
            self._in_flight.append((due, destination, data))


class Machine(Host):
    def __init__(self, root, name, network):
        super().__init__(root, name, network)
        self.root, self.join, self.disk = root, root / f"{name}.join", self.home / "disk"
        self.node, self._offset = None, 0
        self.disk.mkdir()
        self.resolve()

    def resolve(self, **changed):
        """Give this machine the usual names, except for these. None removes one."""
        names = {"localhost": "127.0.0.1", **ALL_ADDRESSES, **changed}
        (self.home / "hosts").write_text("".join(f"{at} {name}\n" for name, at in names.items() if at))

    async def boot(self, address=None):
        """Cut the power, and boot. With a new address, the machine also gets a new machine id."""
        await self.switch_off()
        if address:
            self.address = address
            (self.home / "etc/machine-id").write_text(uuid.uuid4().hex)
        await super().boot()
        mounts = f"mount -n --bind {self.disk} {MOUNT_POINT}; mount -n --bind {self.home}/hosts /etc/hosts"
        await self.shell(f"{mounts}; ip route add default dev {INTERFACE}")

    async def shell(self, script, check=True):
        variables = f"BOOKKEEPER_JOIN={self.join}", "BOOKIE_CONF=app.profile", "COLUMNS=1000"
        return await self.run("env", f"--chdir={self.root}", *variables, "sh", "-ec", script, check=check)

    def start(self, *options, command=("bookkeeper",)):
        self._offset = len(self.node.output()) if self.node else 0
        words = "node", "--dir", NODE_DIRECTORY, "--join", self.join, "--bookies", 1, *options
        self.node = self.start_service("node", *command, *words)

    async def stop(self):
        await self.stop_service(self.node)

    def output(self):
        return self.node.output()[self._offset :]

    async def logs(self, text):
        await until(lambda: text in self.output() or "service exited" in self.output(), f"{self.name} to log {text!r}")
        assert text in self.output()

    async def ready(self):
        await self.logs("node is ready")

    async def prints(self, script, text=""):
        """Repeat a command until it succeeds with a text in its output."""

        async def matches():
            print((done := await self.shell(script, check=False)).stdout)
            return not done.returncode and text in done.stdout

        await until(matches, f"{text!r} from {script}", interval=4)

    async def await_voters(self):
        async def vote():
            return len(voters_in(await self.shell("bookkeeper cluster status --json", check=False)) or ()) == 3

        await until(vote, "three voters", interval=4)

    def files(self):
        return {each: each.stat().st_mtime_ns for each in self.disk.rglob("*") if each.is_file()}

    def record(self):
        return json.loads((self.disk / "bookkeeper/etcd/machine.json").read_text().splitlines()[0])


async def start(machines, *options, **how):
    for each in machines:
        each.start(*options, **how)
    await asyncio.gather(*(each.ready() for each in machines))


@contextlib.asynccontextmanager
async def four_machines(root, *options, running=3, **how):
    """Yield four machines, of which the first `running` serve a cluster with the profile `app`."""
    install("etcd-server", "etcd-client", "curl")
    require_hosts("ext4")
    with NatNetwork() as network:
        machines = [Machine(root, f"host{number}", network) for number in (1, 2, 3, 4)]
        try:
            await asyncio.gather(*(each.boot() for each in machines))
            await machines[0].shell("bookkeeper cluster create host1 host2 host3")
            await start(machines[:running], *options, **how)
            if running == 3:
                await machines[0].await_voters()
            await machines[0].shell("bookkeeper profile create app --role full")
            yield machines
            assert not [each.name for each in machines if each.node and "Traceback" in each.node.output()]
        finally:
            for each in machines:
                await each.switch_off()
                print(f"--- {each.name} ---", *(each.output().splitlines()[-25:] if each.node else ()), sep="\n")
