"""Machines are cloned, replaced, renumbered and upgraded, and the cluster keeps its data."""

import asyncio
import os
import re
import shutil
import site
import sys
from pathlib import Path

import pytest

from .cache import ROOT
from .machines import PRIVATE, four_machines, start
from .manual import block
from .nodes import NODE_DIRECTORY

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

CERTS = f"{NODE_DIRECTORY}/certs"
ETCDCTL = (
    f"etcdctl --endpoints https://127.0.0.1:2379 --cacert {CERTS}/ca.crt --cert {CERTS}/tls.crt --key {CERTS}/tls.key"
)
STATUS = "curl -s --cacert app.profile --cert app.profile https://127.0.0.1:9180"
KAFKA_PROFILE = "bookkeeper profile create shop --kafka --write orders"
CLIENT = "import json, confluent_kafka; p = confluent_kafka.Producer(json.load(open('shop.librdkafka.json')))"


async def append(machine, text):
    await machine.shell(f"echo {text} | bookkeeper stream append log --create")


async def read(machine):
    return (await machine.shell("bookkeeper stream read log 2>/dev/null")).stdout.split()


async def produce(machine):
    """Write to each of three partitions with the Kafka profile."""
    send = "[p.produce('orders', 'x', partition=n, on_delivery=lambda e, _: errors.append(e)) for n in range(3)]"
    await machine.shell(f'python -c "{CLIENT}; errors = []; {send}; p.flush(200); assert errors == [None] * 3, errors"')


async def test_a_profile_and_doctor_verify_an_outside_name(tmp_path):
    options = "--broker", "--set", "broker.advertised.listeners=SASL_SSL://outside:9092"
    async with four_machines(tmp_path, "--broker", running=1) as (host1, client, *_):
        client.resolve(outside=host1.address)
        await host1.shell(f"cp {CERTS}/tls.key narrow.key")
        await host1.stop()
        await start([host1], *options, "--set", f"broker.ssl.keystore.location={tmp_path}/narrow.key")
        await client.prints("! bookkeeper doctor", "reject the broker at outside:9092: host name verification failed")
        await host1.stop()
        await start([host1], *options)
        await client.shell(f'{KAFKA_PROFILE}; python -c "{CLIENT}; p.list_topics(timeout=100)"')
        assert "reject the broker" not in (await client.shell("bookkeeper doctor", check=False)).stdout


async def test_a_clone_changes_nothing_and_joins_from_behind_nat_once_corrected(tmp_path):
    async with four_machines(tmp_path, "--broker") as (host1, host2, host3, clone):
        await host1.shell(f"bookkeeper topic create orders --partitions 3; {KAFKA_PROFILE}")
        await host1.shell(f"cp -a --sparse=always {host3.disk}/. {clone.disk}", check=False)  # files come and go
        own, clone.join, before = clone.join, host3.join, clone.files()
        clone.start("--broker")
        await clone.logs("another node runs as host3")
        await clone.prints(f"{STATUS}/ready", "has yet to prove its identity")
        await produce(host1)
        await host3.stop()
        await clone.logs("host3 does not lead to this machine")
        clone.resolve(host3=clone.address)
        await clone.logs("no other node has reached this one")
        await start([host3], "--broker")
        await produce(host1)
        await clone.stop()
        assert clone.files() == before

        shutil.rmtree(clone.disk / "bookkeeper")
        await host1.shell("bookkeeper cluster invite host4; bookkeeper cluster invite host5")
        clone.resolve()
        await clone.boot(PRIVATE)
        clone.join = tmp_path / "host5.join"
        clone.start()
        await clone.logs("host5 does not lead to this machine")
        await clone.stop()
        assert not clone.files()
        clone.join = own
        await start([clone])
        await host1.prints("bookkeeper bookies list --wait 4", "host4:3181")

        await asyncio.gather(*(each.boot() for each in (host1, host2, host3, clone)))
        for each in host1, clone:
            each.start()
            await each.logs("no machine serves the cluster's etcd")  # which follows the proof


async def test_replaced_containers_start_when_their_names_resolve_despite_a_proxy_variable(tmp_path):
    command = "env", "https_proxy=http://127.0.0.1:3128", "bookkeeper"
    async with four_machines(tmp_path, command=command) as (*machines, _):
        await append(machines[0], "one")
        for subnet, replaced in enumerate([machines[2:], machines], 1):
            await asyncio.gather(*(each.boot(f"10.{subnet}.0.{each.name[-1]}") for each in replaced))
            for each in replaced:
                each.resolve(**{each.name: None})
                each.start(command=command)
            await asyncio.gather(*(each.logs("cannot resolve this machine's address") for each in replaced))
            for each in machines:
                each.resolve(**{other.name: other.address for other in machines})
            await asyncio.gather(*(each.ready() for each in replaced))
            await machines[0].await_voters()
        assert await read(machines[2]) == ["one"]


async def test_all_machines_and_then_one_move_without_losing_a_write(tmp_path):
    async with four_machines(tmp_path, "--broker") as (*machines, client):
        host1, host2, host3 = machines
        await host1.shell(f"bookkeeper topic create orders --partitions 3; {KAFKA_PROFILE}")
        await append(client, "one")
        members = [each.record()["member"] for each in machines]
        await host1.stop()  # its member misses the next writes, and is the first to return
        await append(client, "two")
        await host3.shell(f"{ETCDCTL} put /last acknowledged")
        await asyncio.gather(*(each.boot(f"10.1.0.{each.name[-1]}") for each in machines))
        host1.start()
        await host1.logs("bookkeeper cluster move host1=NEW")
        await host1.stop()
        script = block("operate/move-machines.md", "cluster move")
        moved, *_ = await asyncio.gather(*(each.shell(script) for each in machines))
        await start([host1, host2], "--broker")
        assert "acknowledged" in (await host1.shell(f"{ETCDCTL} get /last")).stdout
        await start([host3], "--broker")
        await asyncio.gather(*(each.logs("etcd's member has moved") for each in machines))
        line = re.search("metadataServiceUri=.*", moved.stdout)[0]
        await client.shell(f"sed -i 's|^metadataServiceUri=.*|{line}|' app.profile")
        await client.shell(r"sed -i 's/host\(.:9092\)/10.1.0.\1/g' shop.librdkafka.json")
        await append(client, "three")
        await produce(client)

        await host3.stop()
        await host3.boot("10.0.0.6")
        await host3.shell("bookkeeper cluster move 10.1.0.3=host6")
        await start([host3], "--broker")
        await host3.logs("etcd's member has moved from 10.1.0.3 to host6")
        await client.prints("bookkeeper doctor")
        assert [each.record()["member"] for each in machines] == members

        await host2.stop()  # a moved machine can also get a new member
        shutil.rmtree(host2.disk / "bookkeeper/etcd")
        await start([host2], "--broker")
        await host1.await_voters()
        await host1.stop()
        await append(client, "four")
        await produce(client)
        assert await read(client) == ["one", "two", "three", "four"]


async def test_the_manual_upgrades_an_operating_system_and_bookies_need_no_local_etcd(tmp_path):
    """`NEW_PYTHON` and `NEW_ETCD` can name the new system's programs. Otherwise Python only changes its path, and gets
    the tests' packages instead of pip's, and etcd, which must never serve, only prints a version."""
    (system := tmp_path / "system").mkdir()
    python, etcd, environment = Path(sys.executable).resolve(), system / "etcd", tmp_path / "bookkeeper"
    page, places = "upgrade/operating-system.md", {"/opt/": f"{tmp_path}/"}
    install = block(page, "venv", places)
    packages = f"import site; site.addsitedir({site.getsitepackages()[0]!r})"
    link = f'{install.splitlines()[0]} --without-pip; cd {environment}/lib/*/site-packages; echo "{packages}" > t.pth'
    (settings := tmp_path / "node.env").write_text(f"PATH={system}\n")
    command = "sh", "-ac", f'. {settings}; exec {environment}/bin/python -m bookkeeper "$@"', "node"

    async with four_machines(tmp_path) as (host1, _, host3, _):
        shutil.copy(shutil.which("etcd"), etcd)
        (system / "python-old").symlink_to(python)
        await host3.shell(link.replace("python3", f"{system}/python-old", 1))
        await append(host1, "one")
        member = host3.record()["member"]

        keep = block(page, "command -v", places | {"/etc/bookkeeper": str(tmp_path), "/usr/local/bin": str(system)})
        await host3.shell(f"PATH={system}:$PATH; {keep}")
        await host3.shell("bookkeeper repair pause")
        await host3.stop()
        (system / "python-old").unlink()
        (system / "python3").symlink_to(os.environ.get("NEW_PYTHON", python))
        etcd.write_text(f"#!/bin/sh\nexec {os.environ.get('NEW_ETCD', 'echo etcd Version: 3.99.0')} $*\n")
        await host3.boot()
        assert (await host3.run(*command, "--help", check=False)).returncode
        await append(host1, "two")
        rebuild = f"PATH={system}:$PATH; {install if 'NEW_PYTHON' in os.environ else link}"
        assert not await (await asyncio.create_subprocess_exec("sh", "-ec", rebuild, cwd=ROOT)).wait()
        await start([host3], command=command)
        await host3.shell("bookkeeper repair resume")
        await host1.prints("bookkeeper doctor")

        await host3.stop()
        (tmp_path / "bookkeeper-etcd/etcd").rename(tmp_path / "kept")  # as if the first step had been skipped
        await start([host3], command=command)
        await host1.prints("! bookkeeper doctor", "cannot skip a minor release")
        voters = f"{STATUS}/metrics | grep ^etcd_serving_voters"
        await host1.prints(voters, "} 2")
        await host3.shell(f"bookkeeper shell bookiesanity --conf {NODE_DIRECTORY}/conf/bookie-1.conf")
        await host3.shell(f"NEXT=kept; {block(page, '$NEXT', places)}")
        await host1.prints(voters, "} 3")
        assert host3.record()["member"] == member
        assert await read(host3) == ["one", "two"]
