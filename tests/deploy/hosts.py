"""Hosts made of namespaces, each with its own name, machine id, network stack and disk.

Every process here dies with the test's process. Mounts, loop devices and links belong to the namespaces, so they then
go as well. A disk's server stays outside its host, because the last process of a host unmounts the file system, and
would wait for itself.
"""

import asyncio
import ctypes
import os
import signal
import subprocess
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.chaos.process import PATIENCE, REPOSITORY, Process, until
from tests.support.programs import require, unavailable

from . import volatile_disk
from .cache import install
from .network import INTERFACE, MTU

ADDRESSES = {"host1": "10.0.0.1", "host2": "10.0.0.2", "host3": "10.0.0.3", "client": "10.0.0.9"}
ALL_ADDRESSES = ADDRESSES | {f"host{number}": f"10.0.0.{number}" for number in (4, 5, 6, 7)}
DISK_BYTES, MOUNT_POINT = 16 << 30, "/var/lib"
FORMAT = {"ext4": ("-E", "lazy_itable_init=0,lazy_journal_init=1"), "xfs": ()}
MOUNT_OPTIONS = {"ext4": "loop", "xfs": "loop,nouuid"}
ENVIRONMENT = {
    "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin:/sbin",
    **{
        name: os.environ[name]
        for name in ("BOOKKEEPER_COMPILED", "LD_LIBRARY_PATH", "PYTHONPATH")
        if name in os.environ
    },
}
CLONE_FS = 0x200
WITH_TEST = "setpriv", "--pdeathsig", "KILL"
SERVICE_MANAGER = """
    trap 'kill $!; wait $!; exit' TERM
    while :; do "$@" & wait $!; echo "the service exited with $?"; sleep 5 & wait $!; done"""


def require_hosts(file_system):
    install("iproute2", {"ext4": "e2fsprogs", "xfs": "xfsprogs"}[file_system])
    for device in ("/dev/fuse", "/dev/loop-control", "/dev/net/tun"):
        if not os.path.exists(device):
            unavailable(f"the hosts need {device}")


class Host:
    """A machine that is off until `boot`. With a `file_system`, it has a disk at `MOUNT_POINT`."""

    def __init__(self, root, name, network, file_system=None, disk_bytes=DISK_BYTES):
        self.name, self.address, self.home = name, ALL_ADDRESSES[name], root / name
        self._network, self._file_system, self._disk_bytes = network, file_system, disk_bytes
        self._holder, self._disk, self._processes = Process(root / name / "namespaces.log"), None, []
        (etc := self.home / "etc").mkdir(parents=True)
        names = {"localhost": "127.0.0.1", **ALL_ADDRESSES}
        (etc / "hosts").write_text("".join(f"{address} {name}\n" for name, address in names.items()))
        (etc / "hostname").write_text(f"{name}\n")
        (etc / "machine-id").write_text(f"{uuid.uuid4().hex}\n")
        (etc / "resolv.conf").touch()
        self._image = self.home / "disk.img"
        if file_system:
            self.new_disk()

    def new_disk(self):
        """Give the host, which must be off, an empty disk."""
        self.discard_disk()
        with self._image.open("xb") as image:
            image.truncate(self._disk_bytes)
        kind = self._file_system
        subprocess.run([require(f"mkfs.{kind}"), "-q", *FORMAT[kind], self._image], check=True)

    def path(self, path):
        """Return the path under which the test sees a file of the running host."""
        return Path(f"/proc/{self._holder.pid}/root{path}")

    def _inside(self, *argv):
        """Return a command for this host. It gets its own session, among which Linux shares the CPU. Otherwise a
        test with many containers would leave all hosts together as little as one of those."""
        assert self._holder.running, f"{self.name} is off"
        enter = "nsenter", f"--target={self._holder.pid}", "--net", "--mount", "--uts", f"--wdns={REPOSITORY}"
        variables = (f"{name}={value}" for name, value in ENVIRONMENT.items())
        return ["setsid", *enter, "env", "-i", *variables, *map(str, argv)]

    async def run(self, *argv, check=True, pass_fds=()):
        """Run a command to its end. The result's `stdout` includes the error output."""
        with subprocess.Popen(
            [*WITH_TEST, *self._inside(*argv)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            pass_fds=pass_fds,
        ) as child:
            try:
                output, _ = await asyncio.to_thread(child.communicate, timeout=PATIENCE)
            finally:
                child.kill()
        assert not (check and child.returncode), f"{argv} on {self.name} exited with {child.returncode}:\n{output}"
        return subprocess.CompletedProcess(argv, child.returncode, output)

    def threads(self):
        """Return a pool whose threads, and the processes that they start, are on this host."""

        def enter():
            libc = ctypes.CDLL(None)
            assert not libc.unshare(CLONE_FS)
            for kind in "net", "mnt":
                with open(f"/proc/{self._holder.pid}/ns/{kind}") as namespace:
                    assert not libc.setns(namespace.fileno(), 0)
            os.chdir(REPOSITORY)

        return ThreadPoolExecutor(initializer=enter)

    def spawn(self, name, *argv):
        self._processes.append(process := Process(self.home / f"{name}.log"))
        process.spawn(*self._inside(*argv))
        return process

    def start_service(self, name, *argv):
        """Run a command as a service manager does: restart it when it exits, and kill its children with it."""
        own_pids = "unshare", "--pid", "--kill-child", "--mount-proc"
        return self.spawn(name, *own_pids, "sh", "-c", SERVICE_MANAGER, name, *argv)

    async def stop_service(self, service):
        """Send SIGTERM to a service, through its manager, and wait for its end."""
        await self.run("nsenter", f"--pid=/proc/{service.pid}/ns/pid_for_children", "sh", "-c", "kill 1", check=False)
        await service.exit_code()

    async def boot(self):
        self._holder.spawn("unshare", "--net", "--mount", "--uts", "sleep", "infinity")
        # Until it has become `sleep`, its namespaces may still be the machine's.
        program = Path(f"/proc/{self._holder.pid}/comm")
        await until(lambda: program.read_text() == "sleep\n", f"the namespaces of {self.name}", interval=0.02)
        self._network.plug(self.address, self._holder.pid)
        script = f"""
            hostname {self.name}
            mount -n -t tmpfs run /run
            mount -n -t overlay -o "ro,lowerdir=$0:/etc" etc /etc
            ip link set lo up
            ip address add {self.address}/24 dev {INTERFACE}
            ip link set {INTERFACE} mtu {MTU} txqueuelen 10000 up
            touch /run/disk"""
        await self.run("sh", "-ec", script, self.home / "etc")
        if self._file_system:
            await self._mount_disk()

    async def _mount_disk(self):
        fuse = os.open("/dev/fuse", os.O_RDWR)
        try:
            options = f"fd={fuse},rootmode=100000,user_id=0,group_id=0"
            await self.run("mount", "-nic", "-t", "fuse", "-o", options, "disk", "/run/disk", pass_fds=[fuse])
            server = [*WITH_TEST, sys.executable, "-I", volatile_disk.__file__, self._image, str(fuse)]
            self._disk = subprocess.Popen(server, stdout=subprocess.PIPE, pass_fds=[fuse], start_new_session=True)
        finally:
            os.close(fuse)
        kind = self._file_system
        await self.run("mount", "-n", "-t", kind, "-o", MOUNT_OPTIONS[kind], "/run/disk", MOUNT_POINT)

    @property
    def disk_pid(self):
        """The process to which SIGUSR1 means that the power fails at the disk's next flush."""
        return self._disk.pid

    async def stop_disk(self):
        """Cut the disk's power, and leave the rest of the host running. Return the number of sectors that it lost."""
        self._disk.send_signal(signal.SIGUSR1)
        return int(await asyncio.to_thread(self._disk.stdout.readline))

    async def switch_off(self):
        """Stop without a word on the network or a further write to the disk. Does nothing if the host is off."""
        self._network.unplug(self.address)
        for process in self._processes:
            await process.kill()
        if self._disk:
            with self._disk:
                self._disk.kill()
        self._disk, self._processes = None, []
        await self._holder.kill()

    def discard_disk(self):
        self._image.unlink(missing_ok=True)


async def cut_power(*hosts):
    """Cut the power of several hosts at once. Return the number of sectors that their disks lost.

    The disks stop first, so a server that acknowledges before its data is durable has time to do so.
    """
    dropped = await asyncio.gather(*(host.stop_disk() for host in hosts))
    await asyncio.sleep(0.5)
    await asyncio.gather(*(host.switch_off() for host in hosts))
    return sum(dropped)
