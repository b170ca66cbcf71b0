"""Everything for a try-out, started by one command, as `make try-out` does: bookies, a Spark master and workers."""

from __future__ import annotations

import io
import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

import bookkeeper.sync
from bookkeeper.processes.spark_cluster import LocalSpark
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(600)


def listens(master: str) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", int(master.rpartition(":")[2]))) == 0


def listening_addresses(directory: Path) -> set[str]:
    """The addresses that the Spark daemons of this cluster listen on, in the kernel's notation."""
    sockets = set()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (process / "fd" / "1").readlink().parent == directory / "spark":
                for descriptor in (process / "fd").iterdir():
                    with suppress(OSError):
                        sockets.add(str(descriptor.readlink()))
    rows = [line.split() for table in Path("/proc/net").glob("tcp*") for line in table.read_text().splitlines()[1:]]
    return {row[1].partition(":")[0] for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in sockets}


def jobs_run(uri: str, master: str, directory: Path) -> None:
    with bookkeeper.sync.connect(uri) as bk, bk.create_ledger() as writer:
        writer.append_many([b"%d" % n for n in range(1000)])
    usage = [sys.executable, "-m", "bookkeeper", "spark", "usage", "--json"]
    environment = {**os.environ, "BOOKKEEPER_URI": uri, "MASTER": master}
    done = subprocess.run(usage, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["entries"] == 1000
    # A worker whose executor ends before the job does gets another for a moment, so these are not counted.
    for worker in ("worker1", "worker2"):
        log = (directory / "spark" / f"{worker}.log").read_text()
        assert "Asked to launch executor app-" in log, f"the job has an executor on {worker}"


@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL])
@pytest.mark.long
def test_jobs_run_on_a_cluster_of_one_command_which_leaves_nothing(tmp_path: Path, how: signal.Signals) -> None:
    command = [sys.executable, "-m", "bookkeeper", "localbookie", "3", "--dir", str(tmp_path), "--spark", "2"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as cluster:
        assert cluster.stdout is not None
        try:
            uri, master = (cluster.stdout.readline().strip().partition("=")[2] for _ in range(2))
            assert listens(master)
            assert {address[-8:] for address in listening_addresses(tmp_path)} == {"0100007F"}, "loopback only"
            if how is signal.SIGTERM:
                jobs_run(uri, master, tmp_path)
        finally:
            cluster.send_signal(how)
        assert cluster.wait(120) == (0 if how is signal.SIGTERM else -how)
    wait_until(lambda: not listens(master), "Spark's master has ended")
    logs = [tmp_path / "spark" / f"{name}.log" for name in ("master", "worker1", "worker2")]
    assert all(log.exists() for log in logs)


async def test_a_master_that_is_still_starting_is_asked_again(tmp_path, monkeypatch):
    pages = [b"Spark is starting up.", b'{"aliveworkers": 0}']
    monkeypatch.setattr("urllib.request.urlopen", lambda *_, **__: io.BytesIO(pages.pop(0)))
    await LocalSpark(tmp_path, 1)._until_alive(0)
    assert not pages


def test_what_is_missing_is_said_before_anything_is_started(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "bookkeeper", "localbookie", "1", "--dir", str(tmp_path / "x"), "--spark", "1"]
    environment = {**os.environ, "JAVA_HOME": "/nowhere"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert done.stderr.startswith("error: Spark needs Java, and JAVA_HOME=/nowhere has no java: install a JDK 17")
    assert not (tmp_path / "x").exists()
