"""A cluster of an earlier release is upgraded one bookie at a time, under load from clients of both releases."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack, closing

import pytest

import bookkeeper.sync
from bookkeeper.runtime.ports import free_port
from tests.releases import load
from tests.support.waiting import wait_until
from tests.support.zookeeper import ServerThread

from .process import ROOT, run

pytestmark = [pytest.mark.long, pytest.mark.zookeeper]

RELEASES = {"0.1.0": "4cca877c", "0.2.0": "f29ce39a", "0.3.0": "1bcee8a2"}
BOOKKEEPER = (sys.executable, "-m", "bookkeeper")


@pytest.fixture
def zookeeper_server(tmp_path_factory):
    """One server per test, because the namespace has a fixed path."""
    with closing(ServerThread(tmp_path_factory.mktemp("zookeeper"))) as server:
        yield server


@pytest.fixture
def start(tmp_path):
    """Starts a process whose output goes to NAME.log. It is killed at the end of the test."""
    with ExitStack() as stack:

        def start(name, command, environ):
            log = stack.enter_context((tmp_path / f"{name}.log").open("w"))
            options = {"stdin": subprocess.PIPE, "stdout": log, "stderr": log, "env": os.environ | environ}
            process = stack.enter_context(subprocess.Popen(command, cwd=tmp_path, **options))
            stack.callback(process.kill)
            return process

        yield start


def configure(directory, uri):
    settings = {
        "metadataServiceUri": uri,
        "bookieId": directory.name,
        "bookiePort": free_port(),
        "advertisedAddress": "127.0.0.1",
        "listeningInterface": "lo",
        "allowLoopback": "true",
        "journalDirectories": directory / "journal",
        "ledgerDirectories": directory / "ledgers",
    }
    conf = directory.with_suffix(".conf")
    conf.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
    return conf


@pytest.mark.parametrize("version", RELEASES)
def test_rolling_upgrade(version, zookeeper_server, tmp_path, start):
    source = subprocess.check_output(["git", "archive", RELEASES[version], "src"], cwd=ROOT)
    subprocess.run(["tar", "x", "-C", tmp_path], input=source, check=True)
    releases = {"old": {"PYTHONPATH": str(tmp_path / "src")}, "new": {}}
    assert run(*BOOKKEEPER, "version", **releases["old"]).startswith(f"bookkeeper {version}")
    address = zookeeper_server.server.address
    uri, namespace = f"zk+hierarchical://{address}{zookeeper_server.new_root()}", f"distributedlog://{address}/streams"
    run(*BOOKKEEPER, "shell", "initnewcluster", "--uri", uri, **releases["old"])
    configurations = {name: configure(tmp_path / name, uri) for name in ("b1", "b2", "b3")}
    bookies, writers = {}, {}

    def start_bookie(name, release):
        command = (*BOOKKEEPER, "bookie", "--conf", configurations[name])
        bookies[name] = start(f"{name}-{release}", command, releases[release])
        wait_until(lambda: f"bookie {name} serves" in (tmp_path / f"{name}-{release}.log").read_text(), name, 120)

    def written(release):
        lines = (tmp_path / f"{release}.log").read_text().split("\n")[:-1]
        assert writers[release].poll() in (None, 0), "\n".join(lines[-40:])
        return json.loads(next((line for line in reversed(lines) if line.startswith("{")), '{"count": 0}'))

    def wait_for_appends():
        targets = {release: written(release)["count"] + 2000 for release in writers}
        wait_until(lambda: all(written(each)["count"] >= targets[each] for each in writers), "appends continue", 120)

    def start_writer(release):
        writers[release] = start(release, (sys.executable, load.__file__, "write", uri, release), releases[release])
        wait_for_appends()

    def run_spark(release):
        (tmp_path / "input").mkdir(exist_ok=True)
        (tmp_path / "input" / f"{release}.txt").write_text(f"{release}\n")
        run(sys.executable, load.__file__, "spark", namespace, tmp_path, cwd=tmp_path, **releases[release])

    for name in configurations:
        start_bookie(name, "old")
    start_writer("old")
    run_spark("old")
    start_writer("new")
    for name in configurations:
        bookies[name].terminate()
        assert bookies[name].wait() == 0
        wait_for_appends()
        start_bookie(name, "new")
        wait_for_appends()
    for writer in writers.values():
        writer.stdin.close()
        writer.wait()
    counts = {release: written(release) for release in writers}
    run_spark("new")

    with bookkeeper.sync.connect(uri) as client, bookkeeper.sync.open_namespace(namespace) as streams:

        def records(name):
            with streams.open_reader(name, tail=False) as reader:
                return [record.payload for record in reader]

        for release, found in counts.items():
            expected = [*map(load.payload, range(found["count"]))]
            with client.open_ledger(found["ledger"]) as ledger:
                assert [entry.data for entry in ledger] == expected
            assert records(release) == expected
        assert records("copy") == records("old")
        assert records("lines") == [b"old", b"new"]
