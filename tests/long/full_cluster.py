"""Three nodes with default settings, whose small disks a forgotten subscriber fills. Needs a mount namespace.

Run it as `python -m tests.long.full_cluster DIRECTORY [MEGABYTES]`.
"""

import asyncio
import base64
import contextlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from pathlib import Path

import confluent_kafka as ck

from bookkeeper.runtime.ports import free_port
from tests.broker.kills import COMMAND, Program
from tests.chaos import disks
from tests.chaos.etcd import EtcdEnsemble
from tests.chaos.process import until

NO_MOUNTS = 77
ORDERS = [b"order %d" % number for number in range(1000)]


def node(directory, number, uri, port):
    settings = {"machineId": f"machine{number}", "allowLoopback": "true", "bookiePort": free_port()}
    settings["broker.listeners"] = f"PLAINTEXT://127.0.0.1:{port}"
    words = ["node", "--dir", directory, "--init", "--broker", "--bookies=1", "--address=127.0.0.1", f"--uri={uri}"]
    words += [f"--status-address=127.0.0.1:{free_port(8)}", *(f"--set={key}={each}" for key, each in settings.items())]
    return Program(directory.parent.with_suffix(".log"), *COMMAND, *words, ready="bootstrap.servers=")


class User:
    def __init__(self, uri, ports):
        self.uri, self.servers = uri, {"bootstrap.servers": ",".join(f"127.0.0.1:{each}" for each in ports)}

    def run(self, line):
        done = subprocess.run([*COMMAND, *shlex.split(line), "--uri", self.uri], stdout=subprocess.PIPE, text=True)
        assert done.returncode == 0 or line.startswith("doctor"), line
        return done.stdout

    def findings(self, name):
        return [each for each in json.loads(self.run("doctor --json"))["findings"] if each["name"] == name]

    def produce(self, topic, values):
        """Return whether all values were stored."""
        producer, errors = ck.Producer(self.servers | {"enable.idempotence": True, "log_level": 0}), []
        for value in values:
            producer.produce(topic, value, on_delivery=lambda error, _: errors.append(error))
        return not producer.flush(15) and not any(errors)

    def is_refused(self):
        stored = self.produce("clicks", [os.urandom(100_000)] * 200)
        return not stored and any("grows too fast" in each["what"] for each in self.findings("partitions-failing"))

    def is_full(self):
        """Write without a broker, which would leave the rest of the disks to smaller topics."""
        lines = b"".join(base64.b64encode(os.urandom(75_000)) + b"\n" for _ in range(100))
        append = [*COMMAND, "stream", "append", "bulk", "--create", "--uri", self.uri]
        stored = subprocess.run(append, input=lines, capture_output=True).returncode == 0
        return not stored and self.findings("disk-full")

    async def consume(self, group):
        """Read and commit all orders as a new group."""
        settings, values = {"group.id": group, "auto.offset.reset": "earliest", "enable.auto.commit": False}, []
        with contextlib.closing(ck.Consumer(self.servers | settings | {"log_level": 0})) as consumer:
            consumer.subscribe(["orders"])

            def has_all():
                values.extend(each.value() for each in consumer.consume(1000, 1) if not each.error())
                return len(values) >= len(ORDERS)

            await until(has_all, f"the records of group {group}")
            assert values == ORDERS
            assert [(each.offset, each.error) for each in consumer.commit(asynchronous=False)] == [(len(ORDERS), None)]


async def main(root):
    store, ports = EtcdEnsemble(root), [free_port() for _ in range(3)]
    volumes, user = [disks.Disk(root / f"node{number}") for number in range(3)], User(store.uri, ports)
    nodes = [node(each.data, number, store.uri, ports[number]) for number, each in enumerate(volumes)]
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(store.stop)
        await asyncio.gather(store.start(), *(each.create() for each in volumes))
        for each in nodes:
            stack.push_async_callback(each.stop)
        await asyncio.gather(*(each.start() for each in nodes))
        user.run("topic create orders"), user.run("topic create clicks --partitions 3 --config retention.ms=10000")
        for partition in range(3):
            user.run(f"stream read clicks/{partition} --subscriber forgotten")
        assert user.produce("orders", ORDERS[:-1])
        await until(user.is_refused, "the refusal of the fastest topic", seconds=600, interval=0)
        assert user.produce("orders", ORDERS[-1:])
        await until(user.is_full, "full disks", seconds=600, interval=0)
        print("free MB:", [shutil.disk_usage(each.data).free >> 20 for each in volumes])
        await user.consume("on full disks")
        await nodes[0].stop(), await nodes[0].start()
        await user.consume("after a restart")
        print(user.run("doctor"), user.run("topic list"))
        largest = user.findings("space-held")[0]
        assert "subscriber forgotten" in largest["what"]
        for line in re.findall(r"`bookkeeper (.*?)`", largest["advice"]):
            user.run(line)
        started = time.monotonic()
        await until(lambda: user.produce("clicks", [bytes(100_000)] * 200), "writes", seconds=300)
        print(f"writes resumed after {time.monotonic() - started:.0f} s")
        await until(lambda: not user.findings("disk-full"), "free disks", seconds=300)
        await user.consume("afterwards")
        assert [each["lag"] for each in json.loads(user.run("group list --json"))] == [0, 0, 0]


if __name__ == "__main__":
    disks.enter_mount_namespace()
    if disks.KIND == "directory":
        sys.exit(NO_MOUNTS)
    disks.SIZE = int(sys.argv[2] if sys.argv[2:] else 400) << 20
    asyncio.run(main(Path(sys.argv[1])))
