"""Profiles, the replacement of the CA and every port, on clusters of real nodes and with real clients."""

import asyncio
import base64
import contextlib
import json
import subprocess
import zlib
from functools import partial
from pathlib import Path

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer

import bookkeeper
from bookkeeper import ClientConfiguration
from bookkeeper.node.join_file import JoinFile
from bookkeeper.runtime.ports import free_port
from bookkeeper.security.cluster_ca import ClusterCa
from bookkeeper.security.secret_files import write_secret
from bookkeeper.topics.acls import Acl, Operation, Permission, ResourceType
from tests.broker import java
from tests.support.joined import joined_cluster
from tests.support.ports import Visitor, family, listening
from tests.support.waiting import until

pytestmark = pytest.mark.slow

SHOP = "--kafka", "--write", "shop.*", "--read", "shop.orders", "--group", "billing", "--transactional-id", "shop-*"


async def profile(cluster, *words, check=True):
    return await cluster.run("profile", *words, "--join", cluster.machines[0].join, check=check)


async def refused(command, reason):
    done = await command
    assert done.returncode, done.stdout
    assert reason in " ".join(done.stdout.split())


async def listed(cluster):
    return {row["name"]: row for row in json.loads((await profile(cluster, "list", "--json")).stdout)}


async def kafka_profile(cluster, name, *options):
    await profile(cluster, "create", name, *SHOP, *options)
    return json.loads((cluster.root / f"{name}.librdkafka.json").read_text())


async def produce(producer, topic, value):
    """Return the code of the error, or None."""
    errors = []
    try:
        producer.produce(topic, value, on_delivery=lambda error, _: errors.append(error and error.code()))
    except KafkaException as error:  # the topic's metadata has arrived before the record was queued
        return error.args[0].code()
    await asyncio.to_thread(producer.flush, 120)
    return errors[0]


async def produce_with_java(cluster, name, value):
    path = cluster.root / f"{name}.java.properties"
    servers = path.read_text().split()[0].removeprefix("bootstrap.servers=")
    options = "--bootstrap-server", servers, "--producer.config", path, "--topic", "shop.orders", "--sync"
    command = java.command(
        "ConsoleProducer", *options, "--message-send-max-retries", 100, "--request-timeout-ms", 30000
    )
    await asyncio.to_thread(subprocess.run, command, input=value + b"\n", check=True, timeout=300)


async def consume(cluster, name, count):
    lines = (cluster.root / f"{name}.librdkafka.properties").read_text().splitlines()
    settings = dict(line.split("=", 1) for line in lines) | {"group.id": "billing", "auto.offset.reset": "earliest"}
    with contextlib.closing(Consumer(settings)) as consumer:
        consumer.subscribe(["shop.orders"])
        return [each.value() for each in await asyncio.to_thread(consumer.consume, count, 120)]


async def carry(cluster, *machines):
    for machine in machines:
        write_secret(machine.join, (cluster.root / "new" / machine.join.name).read_bytes())
        await machine.logs(f"issued a certificate from CA {JoinFile.read(machine.join).authority().fingerprint}")


async def open_ports(machine, cluster, visitor, ledger_id, console_port):
    """Return the names of the machine's ports that give data to a visitor. Fails for a port that is not known."""
    status, ports = machine.status_port, listening(machine.process.pid)
    assert ports.pop(status + 2) == {"127.0.0.1"}, "the broker's metrics have no TLS"
    clients = {
        cluster.etcd_port: ("etcd", visitor.etcd),
        cluster.etcd_port + 1: ("peers", visitor.etcd),
        cluster.etcd_port + 2: ("gateway", visitor.etcd),
        machine.bookie_port: ("bookie", partial(visitor.bookie, insider=machine.config(), ledger_id=ledger_id)),
        machine.broker_port: ("broker", visitor.kafka),
        status: ("status", visitor.http),
        status + 1: ("autorecovery", visitor.http),
        status + 3: ("api", visitor.http),
        console_port: ("console", visitor.http),
    }
    assert ports.keys() == clients.keys()
    hosts = {port: "127.0.0.1" if bound == {"127.0.0.1"} else machine.host for port, bound in ports.items()}
    return {name for port, (name, gets_data) in clients.items() if await gets_data(hosts[port], port)}


def exposed_text(cluster):
    """Return all that must be free of secrets: logs, arguments, variables, settings, backups and etcd's files."""
    paths = list(cluster.root.glob("*.log"))
    for machine in cluster.machines:
        paths += [Path(f"/proc/{pid}/{name}") for pid in family(machine.process.pid) for name in ("cmdline", "environ")]
        paths += [each for name in ("conf/*", "etcd/**/db") for each in machine.directory.glob(name)]
    contents = [path.read_bytes() for path in paths if path.is_file()]
    for line in (cluster.root / "last.backup").read_text().splitlines():
        contents += [line.encode(), data := base64.urlsafe_b64decode(json.loads(line).get("data", ""))]
        with contextlib.suppress(zlib.error):
            contents.append(zlib.decompress(data))
    return b"".join(contents)


def key_line(text):
    return text.partition("PRIVATE KEY-----")[2].split()[1]


async def test_profiles_are_created_listed_and_revoked(tmp_path):
    async with joined_cluster(tmp_path, 1, "--broker") as cluster:
        (machine,) = cluster.machines
        await profile(cluster, "create", "app", "--role", "full")
        assert machine.host in (await cluster.run("bookies", "list", "--conf", "app.profile")).stdout
        async with bookkeeper.connect_admin(profile=tmp_path / "app.profile") as admin:
            assert (await admin.cluster.identity()).exists
        await refused(profile(cluster, "create", "app", check=False), "pass --replace")

        first, second = await kafka_profile(cluster, "shop"), await kafka_profile(cluster, "shop", "--replace")
        assert {each.stat().st_mode & 0o77 for each in (*tmp_path.glob("shop.*"), tmp_path / "app.profile")} == {0}
        rows = await listed(cluster)
        assert (rows["app"]["state"], rows["shop"]["principal"]) == ("valid", f"User:{second['sasl.username']}")
        assert "Write TransactionalId:shop-*" in rows["shop"]["access"]

        async def only_second_logs_in():
            visitors = (Visitor(tmp_path / "shop.ca.crt", login=login) for login in (first, second))
            return [await each.kafka(machine.host, machine.broker_port) for each in visitors] == [False, True]

        await until(only_second_logs_in)
        await check_renewal_lifts_no_limit(cluster, second["sasl.username"])
        await profile(cluster, "revoke", "shop")
        async with bookkeeper.open_namespace("/streams", profile=tmp_path / "app.profile") as namespace:
            assert (await namespace.users.list(), await namespace.acls.list()) == ([], [])
        await profile(cluster, "revoke", "app")
        await refused(cluster.run("bookies", "list", "--conf", "app.profile", check=False), "profile app was revoked")


async def check_renewal_lifts_no_limit(cluster, user):
    async with bookkeeper.open_namespace("/streams", profile=cluster.root / "app.profile") as namespace:
        denial = Acl(f"User:{user}", Operation.WRITE, ResourceType.TOPIC, "shop.audit", permission_type=Permission.DENY)
        await namespace.acls.add([denial])
        await namespace.quotas.set(user=user, producer_byte_rate=1000)
        before = (await listed(cluster))["shop"]["access"]
        await profile(cluster, "create", "shop", "--kafka", "--replace")
        assert (await listed(cluster))["shop"]["access"] == before
        await profile(cluster, "create", "shop", "--kafka", "--read", "other", "--replace")
        renewed = (await listed(cluster))["shop"]
        assert {*renewed["access"].split(", ")} == {"Read Topic:other", "Deny Write Topic:shop.audit"}
        limits = {f"User:{each.user}": each.limit for each in await namespace.quotas.list()}
        assert limits[renewed["principal"]] == 1000
    await refused(profile(cluster, "create", "new", "--kafka", "--replace", check=False), "would allow nothing")


async def test_no_port_of_a_node_serves_data_without_credentials(tmp_path):
    console = free_port()
    async with joined_cluster(
        tmp_path, 1, "--broker", "--console", "--console-address", f"127.0.0.1:{console}"
    ) as cluster:
        (machine,) = cluster.machines
        shop, ca = await kafka_profile(cluster, "shop"), tmp_path / "shop.ca.crt"
        async with bookkeeper.connect(config=ClientConfiguration.from_file(machine.conf)) as client:
            ledger = await client.create_ledger(ensemble_size=1, write_quorum=1, ack_quorum=1)
            await ledger.append(b"entry")
            await ledger.close()
        for visitor in (Visitor(), Visitor(ca)):
            assert not await open_ports(machine, cluster, visitor, ledger.id, console), "served without credentials"
        insider = Visitor(ca, machine.directory / "certs" / "tls.key", shop)
        served = {"etcd", "peers", "bookie", "broker", "status", "autorecovery", "api", "console"}
        assert await open_ports(machine, cluster, insider, ledger.id, console) == served


@pytest.mark.long
@pytest.mark.timeout(1500)
async def test_clients_outlast_a_new_ca_and_no_port_serves_others(tmp_path):
    async with joined_cluster(tmp_path, 3, "--broker", start=False) as cluster:
        machines, app = cluster.machines, tmp_path / "app.profile"
        consoles = {machine: free_port() for machine in machines}
        for machine, port in consoles.items():
            machine.options += ("--console", "--console-address", f"{machine.host}:{port}")
        await cluster.create()
        await cluster.start(*machines)
        await cluster.await_voters(*machines)
        for name in ("app", "leaked"):
            await profile(cluster, "create", name, "--role", "full")
        shop, revoked = await kafka_profile(cluster, "shop"), await kafka_profile(cluster, "revoked")
        old_ca = JoinFile.read(machines[0].join).authority()
        await check_revocation(cluster, revoked)

        async with (
            bookkeeper.open_namespace("/streams", profile=app) as namespace,
            bookkeeper.connect(
                config=ClientConfiguration.from_file(tmp_path / "leaked.profile", metadataTimeoutSec=20)
            ) as leaked,
        ):
            async with leaked.create_ledger(ensemble_size=3, write_quorum=3, ack_quorum=3) as ledger:
                await ledger.append(b"entry")
            values = await write_during(replace_ca(cluster), namespace, shop)
            for machine in machines:  # its connections were open
                with pytest.raises(bookkeeper.BookKeeperError):
                    await leaked.list_entries_of(ledger.id, f"{machine.host}:{machine.bookie_port}")
        await refused(cluster.run("bookies", "list", "--conf", "leaked.profile", check=False), "ask for a new profile")
        read = await cluster.run("stream", "read", "events", "--conf", app)
        assert read.stdout.encode().split() == values
        await kafka_profile(cluster, "new")
        for name in ("shop", "new"):
            await produce_with_java(cluster, name, name.encode())
        assert await consume(cluster, "shop", len(values) + 2) == [*values, b"shop", b"new"]
        states = {name: row["state"] for name, row in (await listed(cluster)).items()}
        assert states == {"app": "valid", "leaked": "revoked", "new": "valid", "shop": "valid"}

        for name, authority in {"retired": old_ca, "foreign": ClusterCa.create()}.items():
            identity = authority.issue_node(machines[0].host)
            write_secret(tmp_path / name, identity.key + identity.chain)
        ca, native = tmp_path / "new.ca.crt", {"bookie", "status", "autorecovery", "api", "console"}
        visitors = {
            "a node": (Visitor(ca, machines[0].directory / "certs" / "tls.key"), native | {"etcd", "peers"}),
            "a native profile": (Visitor(ca, app), native | {"gateway"}),
            "a Kafka profile": (Visitor(ca, login=shop), {"broker"}),
            "no TLS": (Visitor(), set()),
            "no credentials": (Visitor(ca), set()),
            "another cluster": (Visitor(ca, tmp_path / "foreign", shop | {"sasl.password": "other"}), set()),
            "an old join file": (Visitor(ca, tmp_path / "retired"), set()),
            "revoked profiles": (Visitor(ca, tmp_path / "leaked.profile", revoked), set()),
        }
        for machine in machines:
            assert await Visitor(ca).http("127.0.0.1", machine.status_port, ["/ready"])
            for name, (visitor, expected) in visitors.items():
                assert await open_ports(machine, cluster, visitor, ledger.id, consoles[machine]) == expected, name

        await cluster.run("metadata", "backup", "last.backup", "--conf", app)
        keys = old_ca.encode(), JoinFile.read(machines[0].join).ca, app.read_text()
        text = exposed_text(cluster)
        assert shop["sasl.username"].encode() in text
        assert not [each for each in (*map(key_line, keys), shop["sasl.password"]) if each.encode() in text]
        assert b'"name":"app"' in (tmp_path / "last.backup").read_bytes()


async def check_revocation(cluster, settings):
    """A profile allows only its topics, and its open connection loses them with the revocation."""
    producer = Producer(settings)
    assert await produce(producer, "shop.other", b"allowed") is None
    assert await produce(producer, "payroll", b"denied") == KafkaError.TOPIC_AUTHORIZATION_FAILED
    await profile(cluster, "revoke", "revoked")
    assert await until(partial(produce, producer, "shop.other", b"denied")) == KafkaError.TOPIC_AUTHORIZATION_FAILED


async def write_during(work, namespace, settings):
    """Write the same values with one native writer and one Kafka producer, neither of which may fail."""
    values, producer = [], Producer(settings | {"enable.idempotence": True})
    await namespace.create("events")
    async with namespace.open_writer("events") as writer, asyncio.TaskGroup() as tasks:
        working = tasks.create_task(work)
        while True:
            is_last = working.done()
            values.append(b"%d" % len(values))
            await writer.append(values[-1])
            assert await produce(producer, "shop.orders", values[-1]) is None
            if is_last:
                return values
            await asyncio.sleep(0.2)


async def replace_ca(cluster):
    *others, last = cluster.machines
    await refused(cluster.command("replace-ca", "--out", ".", check=False), "exists, and has another cluster or CA")
    await cluster.command("replace-ca", "--out", "new")
    written = (path := cluster.root / "new" / last.join.name).read_bytes()
    path.unlink()  # as after an interruption
    await cluster.command("replace-ca", "--out", "new")
    assert path.read_bytes() == written

    await refused(cluster.command("replace-ca", "--finish", check=False), "first CA")
    await carry(cluster, last)
    await refused(cluster.command("replace-ca", "--finish", check=False), f"not in use on {others[0].host}")
    assert "ca-replacement" in (await cluster.run("doctor", "--json", "--conf", "app.profile", check=False)).stdout
    await carry(cluster, *others)
    await profile(cluster, "create", "app", "--replace")
    await refused(cluster.command("replace-ca", "--out", "newer", check=False), "unfinished")
    await cluster.command("replace-ca", "--finish")
    await cluster.command("replace-ca", "--finish")
    assert "ca-replacement" not in (await cluster.run("doctor", "--json", "--conf", "app.profile", check=False)).stdout
