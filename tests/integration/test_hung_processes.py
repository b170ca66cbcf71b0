"""Real servers that hang, are paused, or have a log reader that stalls."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress

import pytest

from bookkeeper.runtime.ports import free_port
from tests.support.waiting import until

from .test_commands import environ
from .test_instances import ANY_DISK, children, new_cluster
from .test_node import SECONDS, Node, process_of

pytestmark = pytest.mark.long

TIMEOUT = 15


async def test_a_node_replaces_hung_processes_but_not_after_a_pause_of_the_machine(tmp_path):
    node = Node(tmp_path, "--broker", "--set", f"broker.listeners=PLAINTEXT://127.0.0.1:{free_port()}")
    console = ("--console", "--console-address", f"127.0.0.1:{free_port()}")
    async with node.ready("--init", "--bookies", 1, "--hang-timeout", TIMEOUT, *console) as running:
        pids = children(running.process.pid)
        for pid in (running.process.pid, *pids):
            os.kill(pid, signal.SIGSTOP)
        await asyncio.sleep(TIMEOUT + 2)
        for pid in (running.process.pid, *pids):
            os.kill(pid, signal.SIGCONT)
            await asyncio.sleep(0.3)
        await until(lambda: node.get("/ready")[0] == 200, "the node is ready", SECONDS, pause=0.2)
        assert children(running.process.pid) == pids

        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        for name in r"\d+", "autorecovery", "backup", "broker", "console", "maintenance":
            # No thread is marked as current if one of a native library has taken the signal.
            await running.says(rf"^\[{name}\] (Current thread|Thread) .*most recent call first")
        await running.says("^node is ready$", times=2)
        assert not set(children(running.process.pid)) & set(pids)
        await until(lambda: node.get("/ready")[0] == 200, "the node is ready", SECONDS, pause=0.2)

        os.kill(process_of(running, "bookie-1.conf"), signal.SIGSTOP)
        running.process.terminate()
        assert await running.ended() == 128 + signal.SIGUSR2


@contextmanager
def with_stalled_reader(*words, **variables):
    """Start a server whose output pipe is full, wait until it is ready, and at the end check that it stops cleanly."""
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    with suppress(BlockingIOError):
        while True:
            os.write(writer, b"\n")
    os.set_blocking(writer, True)
    name = f"bookkeeper-test-{os.getpid()}-{words[0]}"
    with open(reader), open(writer, "w"), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"\0{name}")
        manager.settimeout(SECONDS)
        command = [sys.executable, "-m", "bookkeeper", *map(str, words)]
        variables = environ(None) | variables | {"NOTIFY_SOCKET": f"@{name}"}
        with subprocess.Popen(command, stdout=writer, stderr=writer, env=variables) as process:
            try:
                assert manager.recv(100) == b"READY=1"
                yield process
                process.terminate()
                assert process.wait(SECONDS) == 0
            finally:
                process.kill()


async def test_a_node_restarts_a_process_and_stops_while_its_log_reader_stalls(tmp_path):
    node = Node(tmp_path, "--init", "--bookies", 1)
    with with_stalled_reader(*node.command) as process:
        os.kill(children(process.pid)[0], signal.SIGKILL)
        expected = {f'supervised_process_{name}{{process="bookie-1"}} 1' for name in ("up", "failures_total")}
        await until(lambda: expected <= set(node.get("/metrics")[1].splitlines()), "a restart", SECONDS, pause=0.5)


async def test_separate_servers_start_and_stop_while_their_log_readers_stall(tmp_path):
    settings = ANY_DISK | {"allowLoopback": "true", "listeningInterface": "lo"}
    variables = {f"BK_{key}": str(value) for key, value in settings.items()}
    variables["BOOKKEEPER_URI"] = uri = await new_cluster(tmp_path)
    commands = (
        ("bookie", "-u", uri, "-p", free_port(), "-j", tmp_path / "journal", "-l", tmp_path / "ledgers"),
        ("autorecovery",),
        ("stream", "maintain", "--every", 60, "--create"),
        ("metadata", "backup", tmp_path / "backups", "--every", 60),
        ("broker", "--port", 0),
        ("console", "--port", 0),
    )
    with ExitStack() as stack:
        bookie, *_ = [stack.enter_context(with_stalled_reader(*words, **variables)) for words in commands]
        bookie.send_signal(signal.SIGQUIT)
