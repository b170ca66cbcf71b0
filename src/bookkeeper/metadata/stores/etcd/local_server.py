"""Runs the `etcd` on PATH, on loopback, for `localbookie`, tests and benchmarks."""

from __future__ import annotations

import asyncio
import fcntl
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from ....errors import ConfigurationError, ServiceUnavailable
from ....runtime.ports import HOST, free_port

START_SECONDS = 60.0
STOP_SECONDS = 20.0
_READY = b"ready to serve client requests"


class LocalEtcd:
    """A single-member etcd server process, with clients on `port` and peers on the next port.

    `flags` override the default options. The directory remembers its port, because stream namespaces store the address.
    """

    def __init__(self, directory: str | Path, port: int = 0, *, flags: Sequence[str] = ()) -> None:
        self.directory = Path(directory).absolute()
        self._port_file = self.directory / "port"
        saved = self._port_file.read_bytes().strip() if self._port_file.is_file() else b""
        self.port = port or (int(saved) if saved.isdigit() else free_port(2))
        self.flags = list(flags)
        self.process: subprocess.Popen[bytes] | None = None

    @property
    def address(self) -> str:
        return f"{HOST}:{self.port}"

    @property
    def peer_url(self) -> str:
        return f"http://{HOST}:{self.port + 1}"

    @property
    def uri(self) -> str:
        return f"etcd://{self.address}/ledgers"

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def command(self) -> list[str]:
        """Return the server's command line. Raises `ConfigurationError` if etcd is not installed."""
        program = shutil.which("etcd")
        if program is None:
            raise ConfigurationError("etcd is not on PATH; install it, for example with `apt install etcd-server`")
        return [
            program,
            f"--data-dir={self.directory / 'data'}",
            f"--listen-client-urls=http://{self.address}",
            f"--advertise-client-urls=http://{self.address}",
            f"--listen-peer-urls={self.peer_url}",
            f"--initial-advertise-peer-urls={self.peer_url}",
            f"--initial-cluster=default={self.peer_url}",
            "--auto-compaction-retention=5m",
            *self.flags,
        ]

    async def start(self) -> str:
        """Start the server, wait until it serves, and return its URI. Raises `ConfigurationError`,
        `ServiceUnavailable`."""
        offset = self._spawn(self.command())
        deadline = asyncio.get_running_loop().time() + START_SECONDS
        try:
            while _READY not in (output := self._output(offset)):
                if not self.running or asyncio.get_running_loop().time() > deadline:
                    raise ServiceUnavailable(f"etcd did not start: {output[-500:].decode(errors='replace').strip()}")
                await asyncio.sleep(0.05)
        except BaseException:
            await self.kill()
            raise
        return self.uri

    def _spawn(self, command: list[str]) -> int:
        """Start the server process, and return the offset in its log at which this run's output begins."""
        self.directory.mkdir(parents=True, exist_ok=True)
        # Inherited ETCD_* variables could open other ports or join another cluster.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("ETCD_")}
        if arch := os.environ.get("ETCD_UNSUPPORTED_ARCH"):
            environment["ETCD_UNSUPPORTED_ARCH"] = arch
        with (self.directory / "server.log").open("ab") as log:
            try:
                fcntl.flock(log, fcntl.LOCK_EX | fcntl.LOCK_NB)  # the server inherits the lock
            except BlockingIOError:
                raise ConfigurationError(f"etcd is running in {self.directory} already: stop it first") from None
            self._port_file.write_text(f"{self.port}\n")
            offset = log.tell()
            self.process = subprocess.Popen(
                [sys.executable, "-m", "bookkeeper.cli.local.child", str(os.getpid()), "--exec", *command],
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,  # Ctrl-C must not stop it before the bookies
            )
            return offset

    def _output(self, offset: int) -> bytes:
        with (self.directory / "server.log").open("rb") as log:
            log.seek(offset)
            return log.read()

    async def stop(self) -> None:
        """Stop cleanly, or kill the server if that takes too long. Idempotent."""
        if self.process is not None:
            self.process.terminate()
            try:
                await asyncio.to_thread(self.process.wait, STOP_SECONDS)
            except subprocess.TimeoutExpired:
                await self.kill()

    async def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            await asyncio.to_thread(self.process.wait)
