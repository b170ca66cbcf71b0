"""`bookkeeper node` with real processes: forming a cluster, restarts, lost disks and lost metadata."""

import asyncio
import http.client
import os
import shutil
import signal
import ssl
import subprocess
import urllib.error
import urllib.request
from contextlib import AsyncExitStack, asynccontextmanager, closing
from pathlib import Path

import pytest

import bookkeeper
from bookkeeper.runtime.ports import free_port
from tests.support.certificates import Pki
from tests.support.etcd import Etcd
from tests.support.programs import require
from tests.support.waiting import until

from .test_commands import run, start
from .test_instances import ANY_DISK, Running, children

SECONDS = 240.0
DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Node:
    """A node's directory and ports, which stay the same across its starts."""

    def __init__(self, directory, *options):
        self.directory, self.port, self.status_port = directory, free_port(4), free_port(8)
        settings = [
            word
            for key, value in (ANY_DISK | {"bookiePort": self.port}).items()
            for word in ("--set", f"{key}={value}")
        ]
        self.command = (
            "node",
            "--dir",
            directory,
            "--status-address",
            f"127.0.0.1:{self.status_port}",
            *settings,
            *options,
        )

    @asynccontextmanager
    async def started(self, *options):
        running = Running(await start(*self.command, *options), SECONDS)
        try:
            yield running
        finally:
            if running.process.returncode is None:
                running.process.terminate()
            await running.ended()

    @asynccontextmanager
    async def ready(self, *options):
        async with self.started(*options) as running:
            await running.says("^node is ready$")
            yield running

    async def refusal(self, *options):
        """Return the exit code and the error of a start that fails."""
        async with self.started(*options) as running:
            return await running.ended(), running.said[-1]

    def get(self, path, token=None):
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        try:
            response = DIRECT.open(
                urllib.request.Request(f"http://127.0.0.1:{self.status_port}{path}", headers=headers)
            )
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status, response.read().decode()


def process_of(running, word):
    (pid,) = [each for each in children(running.process.pid) if word in Path(f"/proc/{each}/cmdline").read_text()]
    return pid


async def read_stream(uri):
    result = await run("stream", "read", "log", uri=uri)
    assert result.code == 0, result.err
    return result.out


@pytest.mark.slow
async def test_a_lone_node_serves_restarts_a_process_and_stops_its_broker_first(tmp_path):
    (token := tmp_path / "token").write_text("t" * 32)
    (conf := tmp_path / "node.conf").write_text(
        f"broker.listeners=PLAINTEXT://127.0.0.1:{free_port()}\nhttpServerAdminTokenPath={token}\n"
    )
    node, uri = Node(tmp_path / "node", "--conf", conf, "--broker"), f"sqlite://{tmp_path}/node/meta.db"
    async with node.ready(
        "--init", "--bookies", 3, "--console", "--console-address", f"127.0.0.1:{free_port()}"
    ) as running:
        await running.says("^This is a lone node")
        assert not [line for line in running.said if "unknown setting" in line]
        assert (await run("stream", "append", "log", "--create", uri=uri, stdin=b"one\n")).code == 0
        await until(lambda: node.get("/ready") == (200, "OK\n"), "the node is ready", pause=0.2)
        os.kill(process_of(running, "autorecovery.conf"), signal.SIGRTMIN + 1)
        await running.says("^node is ready$", times=2)
        assert node.get("/metrics")[0] == 401
        metrics = node.get("/metrics", "t" * 32)[1].splitlines()
        assert 'supervised_process_failures_total{process="autorecovery"} 1' in metrics
        assert {'bookie_SERVER_STATUS{process="bookie-3"} 1', 'broker_registered{process="broker"} 1'} <= set(metrics)

        pids, broker = children(running.process.pid), process_of(running, "broker.properties")
        os.kill(broker, signal.SIGSTOP)
        running.process.terminate()
        await until(lambda: len(children(running.process.pid)) == 4, "only the broker and the bookies remain")
        assert not [line for line in running.said if "ended with exit code" in line]
        os.kill(broker, signal.SIGCONT)
        assert await running.ended() == 0
        assert not any(Path(f"/proc/{pid}").exists() for pid in pids)


@pytest.mark.long
async def test_a_node_survives_one_broken_bookie_and_waits_for_lost_metadata(tmp_path):
    node, uri = Node(tmp_path), f"sqlite://{tmp_path}/meta.db"
    async with node.ready("--init", "--bookies", 4):
        assert (await run("stream", "append", "log", "--create", uri=uri, stdin=b"one\n")).code == 0

    (ledgers := tmp_path / "ledgers" / "instance-4").rename(aside := tmp_path / "aside")
    shutil.rmtree(tmp_path / "backups")
    async with node.started() as running:
        await running.says("no data in .*instance-4: mount the disk")
        await running.says(f"bookie on port {node.port + 3} ended .* restarting")
        await until(
            lambda: node.get("/ready") == (503, "bookie-4: has failed; see the log\n"),
            "the others are ready",
            pause=0.2,
        )
        assert await read_stream(uri) == "one\n"
        shutil.rmtree(ledgers, ignore_errors=True)
        aside.rename(ledgers)
        await running.says("^node is ready$")
        await until(lambda: list(tmp_path.glob("backups/*.backup")), "a backup is taken", pause=0.2)

    for path in tmp_path.glob("meta.db*"):
        path.unlink()
    async with node.started("--init") as running:
        await running.says("is empty, but this node has data.*metadata restore")
        assert node.get("/ready")[0] == 503
        restored = await run("metadata", "restore", tmp_path / "backups", "--conf", tmp_path / "conf" / "node.conf")
        assert restored.code == 0, restored.err
        await running.says("^node is ready$")
        assert await read_stream(uri) == "one\n"


@pytest.fixture(params=["etcd", "zookeeper"])
def uri(request):
    server = request.getfixturevalue(f"{request.param}_server")
    return server.new_uri() if request.param == "etcd" else server.uri(server.new_root())


@pytest.mark.long
async def test_three_nodes_form_one_cluster_and_one_is_refilled(tmp_path, uri):
    options = ("--uri", uri, "--init", "--bookies", 1, "--set", "allowLoopback=true")
    nodes = [Node(tmp_path / str(number), *options, "--address", f"127.0.0.{number}") for number in (1, 2, 3)]
    async with AsyncExitStack() as stack:
        started = [await stack.enter_async_context(node.started()) for node in nodes]
        for running in started:
            await running.says("^node is ready$")
        assert sum("created the cluster" in line for running in started for line in running.said) == 1
        async with (
            bookkeeper.connect(uri) as bk,
            bk.create_ledger(ensemble_size=3, write_quorum=3, ack_quorum=3) as ledger,
        ):
            await ledger.append(b"on all three")

        for refill, expected in (((), 1), (("--refill",), 2)):
            mistaken = Node(tmp_path / "new", *options, "--address", "127.0.0.2")
            code, error = await mistaken.refusal("--set", f"bookiePort={nodes[1].port}", *refill)
            assert (code, "is running already: pass this machine's own --address" in error) == (expected, True)

        await until(lambda: list(nodes[0].directory.glob("backups/*.backup")), "a backup", pause=0.1)
        started[0].process.terminate()
        assert await started[0].ended() == 0
        (nodes[0].directory / "node.json").unlink()
        for lost in (("journal", "ledgers"), ("",)):  # a backup can reach the new disk before the node stops
            for name in lost:
                shutil.rmtree(nodes[0].directory / name)
            code, error = await nodes[0].refusal()
            assert code == 1
            assert error.endswith("pass --refill")
        await stack.enter_async_context(nodes[0].ready("--refill"))
        async with bookkeeper.connect(uri) as bk, asyncio.timeout(SECONDS):
            while 0 not in await bk.list_entries_of(ledger.id, f"127.0.0.1:{nodes[0].port}"):
                await asyncio.sleep(0.5)


@pytest.mark.parametrize(
    ("options", "code", "remedy"),
    [
        (("--uri", "etcd:/oops"), 1, "etcd://"),
        (("--uri", ""), 1, "omit the option"),
        (("--uri", "etcd://127.0.0.1:1/ledgers", "--address", "127.0.0.1"), 1, "pass --address"),
        (("--set", "gcWaitTime=soon"), 1, "gcWaitTime"),
        (("--set", "bookieId=mine"), 1, "remove bookieId"),
        ((), 1, "pass --init"),
        (("--set", "nothing"), 1, "KEY=VALUE"),
        (("--broker", "--set", "broker.listeners=nonsense"), 1, "listeners"),
        (("--status-address", "9180"), 1, "HOST:PORT"),
    ],
)
async def test_a_mistake_ends_the_start_with_its_remedy(tmp_path, options, code, remedy):
    result = await run(*Node(tmp_path).command, *options)
    assert result.code == code
    assert remedy in result.err.splitlines()[-1]
    assert not (tmp_path / "ledgers").exists()


@pytest.mark.slow
async def test_a_new_node_does_not_wait_long_for_a_wrong_store(tmp_path):
    local = ("--address", "127.0.0.1", "--set", "allowLoopback=true")
    silent = Node(tmp_path / "a", "--uri", f"etcd://127.0.0.1:{free_port()}/ledgers", *local)
    empty = Node(tmp_path / "b", "--uri", f"sqlite://{tmp_path}/other.db", *local)
    (first, unreachable), (second, no_cluster) = await asyncio.gather(silent.refusal(), empty.refusal())
    assert (first, second) == (2, 1)
    assert unreachable.endswith("start it, or correct --uri")
    assert no_cluster.endswith("pass --init to create one")


@pytest.mark.long
async def test_a_node_sees_its_processes_with_any_certificate(tmp_path):
    """The certificate allows only `serverAuth`, names only the machine, and has another issuer than the clients'."""
    clients, key, certificate = Pki(tmp_path / "pki"), tmp_path / "node.key", tmp_path / "node.pem"
    request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=node"
    request += " -addext subjectAltName=DNS:localhost -addext extendedKeyUsage=serverAuth"
    subprocess.run([require("openssl"), *request.split(), "-keyout", key, "-out", certificate], check=True)
    (conf := tmp_path / "node.conf").write_text(
        f"httpServerTlsEnable=true\nhttpServerKeyStorePath={key}\nhttpServerCertificatePath={certificate}\n"
        f"httpServerTrustStorePath={clients.ca}\nallowLoopback=true\n"
    )
    node, context = Node(tmp_path / "node"), ssl.create_default_context(cafile=certificate)

    def get(path, offset=0):
        port = node.status_port + offset
        with closing(http.client.HTTPSConnection("localhost", port, context=context)) as connection:
            connection.request("GET", path)
            return connection.getresponse().read().decode()

    async with node.ready("--init", "--bookies", 1, "--conf", conf, "--address", "localhost"):
        await until(lambda: get("/ready") == "OK\n", "the node is ready", pause=0.2)
        assert "bookie_disk_full" not in get("/metrics") + get("/metrics", 3)
        context.load_cert_chain(clients.issue("prometheus").combined)
        assert 'bookie_disk_full{process="bookie-1"' in get("/metrics")
        assert "autorecovery_up 1" in get("/metrics", 1)
        assert "bookie_disk_full" in get("/metrics", 3)


@pytest.mark.slow
async def test_an_ignored_security_setting_stops_a_new_cluster(tmp_path):
    node = Node(tmp_path, "--init", "--broker", "--set", "listeners=SASL_PLAINTEXT://127.0.0.1:9093")
    before = await node.refusal()
    assert (await run("metadata", "init", uri=f"sqlite://{tmp_path}/meta.db")).code == 0
    for code, error in (before, await node.refusal()):
        assert (code, "write broker.listeners" in error) == (1, True)
    assert not (tmp_path / "ledgers").exists()


@pytest.mark.long
async def test_an_ignored_security_setting_stops_an_existing_cluster_too(tmp_path):
    node = Node(tmp_path, "--broker", "--set", f"broker.listeners=PLAINTEXT://127.0.0.1:{free_port()}")
    setting = "authorizer.class.name=StandardAuthorizer"
    async with node.ready("--init", "--bookies", 3):
        pass
    code, error = await node.refusal("--set", setting)
    assert (code, "write broker.authorizer.class.name" in error) == (1, True)
    async with node.ready("--set", f"broker.{setting}"):
        assert "broker_acls" in node.get("/metrics")[1]
        assert (await run("config", "check", "--conf", node.directory / "conf" / "node.conf")).code == 0


@pytest.mark.slow
async def test_a_node_with_data_waits_while_etcd_denies_it(tmp_path):
    store = Etcd(tmp_path / "etcd")
    try:
        options = "--uri", await store.start(), "--address", "127.0.0.1", "--set", "allowLoopback=true", "--bookies", 1
        node, new = Node(tmp_path / "node", *options), Node(tmp_path / "new", *options)
        async with node.ready("--init"):
            pass
        for words in "user add root:secret", "role add root", "user grant-role root root", "auth enable":
            await store.ctl(*words.split())
        assert (await new.refusal())[0] == 1
        async with node.started() as running:
            await running.says("waiting: .*check etcdUser")
            await store.ctl("--user", "root:secret", "auth", "disable")
            await running.says("^node is ready$")
    finally:
        await store.stop()
