"""A standalone Spark cluster on this machine, for trying things out: a master, and workers that register with it.

Master and workers are the classes that Spark's own scripts start. Each is a child that ends when this process ends,
however it ends; a worker ends its executors. What they print goes to a file each:

    DIR/spark/master.log  DIR/spark/worker1.log  DIR/spark/work/...
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib.util
import json
import os
import subprocess
import sys
import urllib.request
from dataclasses import dataclass, field
from pathlib import Path

from ..runtime.ports import HOST, free_port
from .cluster import POLL_SECONDS, ClusterError, spawn_child, wait_or_kill

START_TIMEOUT_SECONDS = 120.0
STOP_TIMEOUT_SECONDS = 30.0
WORKER_MEMORY = "1g"
"""The memory that each worker offers to its executors."""


@dataclass
class LocalSpark:
    """A local standalone Spark cluster: a master and `workers` workers, which share the machine's cores."""

    directory: Path
    workers: int
    url: str = ""
    """The master's URL for `--master`, set by `start`."""
    page: str = ""
    """The master's web page."""
    _processes: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)

    async def start(self) -> None:
        """Start Spark's master and workers, and wait until all are registered. Raises `ClusterError`."""
        self.directory.mkdir(parents=True, exist_ok=True)
        port = free_port(2)
        page = port + 1
        self.url, self.page = f"spark://{HOST}:{port}", f"http://{HOST}:{page}"
        self._spawn("master", "Master", "--host", HOST, "--port", str(port), "--webui-port", str(page))
        cpus = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
        cores = max(1, cpus // self.workers)
        shape = ("--host", HOST, "--webui-port", "0", "--cores", str(cores), "--memory", WORKER_MEMORY)
        try:
            async with asyncio.timeout(START_TIMEOUT_SECONDS):
                await self._until_alive(0)
                for number in range(1, self.workers + 1):
                    self._spawn(f"worker{number}", "Worker", *shape, self.url)
                await self._until_alive(self.workers)
        except TimeoutError:
            raise ClusterError(f"Spark did not start within {START_TIMEOUT_SECONDS:.0f} s: {self.directory}") from None

    async def stop(self) -> None:
        """Stop Spark's master and workers, and kill those that do not exit in time."""
        for process in reversed(self._processes.values()):
            process.terminate()
        for process in self._processes.values():
            await wait_or_kill(process, STOP_TIMEOUT_SECONDS)

    def ended(self) -> list[str]:
        """Return the names of Spark's master and worker processes that have exited."""
        return [name for name, process in self._processes.items() if process.poll() is not None]

    def log(self, name: str) -> Path:
        """Return the path of the log file of Spark's master or of a worker."""
        return self.directory / f"{name}.log"

    def _spawn(self, name: str, kind: str, *arguments: str) -> None:
        home = _home()
        environment = {
            **os.environ,
            "SPARK_HOME": str(home),
            "SPARK_LOCAL_IP": HOST,
            "SPARK_WORKER_DIR": str(self.directory / "work"),
            "SPARK_MASTER_OPTS": "-Dspark.master.rest.enabled=false",
            "SPARK_DAEMON_MEMORY": "256m",
            "PYSPARK_PYTHON": sys.executable,
        }
        command = [str(home / "bin" / "spark-class"), f"org.apache.spark.deploy.{kind.lower()}.{kind}", *arguments]
        with self.log(name).open("wb") as log:
            self._processes[name] = spawn_child(["--exec", *command], environment, log)

    async def _until_alive(self, workers: int) -> None:
        """Wait until Spark's master reports this many live workers."""
        while await asyncio.to_thread(self._alive) < workers:
            if ended := self.ended():
                raise ClusterError(f"Spark {ended[0]} exited: see {self.log(ended[0])}")
            await asyncio.sleep(POLL_SECONDS)

    def _alive(self) -> int:
        """Return the Spark master's count of live workers, or -1 if it does not respond yet."""
        not_ready = OSError, ValueError  # a master that is still starting responds with a page that is not JSON
        with contextlib.suppress(*not_ready), urllib.request.urlopen(f"{self.page}/json/", timeout=5) as answer:
            return int(json.load(answer)["aliveworkers"])
        return -1


def _home() -> Path:
    """Return PySpark's installation directory, which serves as SPARK_HOME."""
    found = importlib.util.find_spec("pyspark")
    assert found is not None, "the caller has looked"
    assert found.origin is not None
    return Path(found.origin).parent
