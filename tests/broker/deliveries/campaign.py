"""Runs the nodes, the clients, the faults and the changes of topics."""

import asyncio
import contextlib
import itertools
import os
import random
import signal
import sys
import time
from collections import Counter

import bookkeeper
from bookkeeper.errors import BookKeeperError
from bookkeeper.runtime.ports import free_port
from bookkeeper.topics.catalog import Topics
from bookkeeper.topics.offsets import partition_offsets
from tests.broker import java
from tests.broker.kills import COMMAND, Program
from tests.chaos.diagnosis import expect_diagnosis
from tests.chaos.etcd import EtcdEnsemble
from tests.chaos.process import Process, Stuck, until
from tests.chaos.proxy import Proxy
from tests.ci.jobs import with_descendants

from .clients import CAUSED_BY_BROKER, KEPT, PARTITIONS, Client, read_log
from .faults import FAULTS, LINK_FAULTS, OUTAGES

STALL_SECONDS = 100
"""After a fault, a client may need its request timeout of up to 60 s. Its delivery timeout is longer than this."""


class Node(Program):
    """A node whose Kafka clients and metadata requests pass through relays."""

    def __init__(self, root, number, member):
        self.relay = Proxy(free_port(), ("127.0.0.1", port := free_port()))
        self.store_link = Proxy(free_port(), ("127.0.0.1", member.port))
        settings = {
            "machineId": f"machine{number}",
            "allowLoopback": "true",
            "bookiePort": free_port(),
            "diskUsageThreshold": 0.999,
            "diskUsageWarnThreshold": 0.998,
            "broker.listeners": f"PLAINTEXT://127.0.0.1:{port}",
            "broker.advertised.listeners": f"PLAINTEXT://127.0.0.1:{self.relay.port}",
            "broker.num.partitions": PARTITIONS,
            "broker.log.retention.check.interval.ms": 1000,
        }
        words = ["node", "--dir", root / f"node{number}", "--init", "--broker", "--bookies=1", "--address=127.0.0.1"]
        words += [
            f"--uri=etcd://127.0.0.1:{self.store_link.port}/ledgers",
            f"--status-address=127.0.0.1:{free_port(8)}",
        ]
        words += [f"--set={key}={value}" for key, value in settings.items()]
        super().__init__(root / f"node{number}.log", *COMMAND, *words, ready="bootstrap.servers=")

    async def kill(self):
        for pid in [*with_descendants([self.pid])] if self.running else ():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        await super().kill()


class Campaign:
    def __init__(self, root, seed):
        self.root, self.seed, self.rng, self.counts = root, seed, random.Random(seed), Counter()
        self.store = EtcdEnsemble(root)
        self.nodes = [Node(root, number, member) for number, member in enumerate(self.store.servers)]
        self.servers = ",".join(f"127.0.0.1:{node.relay.port}" for node in self.nodes)
        librdkafka = sys.executable, "-m", f"{__package__}.librdkafka"
        commands = {"librdkafka1": librdkafka, "librdkafka2": librdkafka, "java": java.command("Deliveries.java")}
        self.clients = [Client(root / f"{name}.log", command) for name, command in commands.items()]
        self.topics = {KEPT: 0}
        """The topics that are written, and for each the time after which no record has been deleted on purpose."""
        self.diagnoses = []
        self._ending = False

    async def run(self, minutes, faults=FAULTS):
        async with contextlib.AsyncExitStack() as stack:
            await self._start(stack)
            async with asyncio.TaskGroup() as tasks:
                watchdog = expect_diagnosis(self._waiting_since, self._doctor)
                watchers = [*map(tasks.create_task, (watchdog, *(each.follow() for each in self.clients)))]
                producing, changing = tasks.create_task(self._produce()), tasks.create_task(self._change_topics())
                await until(lambda: all(all(each.positions) for each in self.clients), "the first records")
                await self._inject([FAULTS[name] for name in faults], time.monotonic() + 60 * minutes)
                self._ending = True
                await changing
                producing.cancel()
                await self._final_check()
                for each in watchers:
                    each.cancel()
        return sum((each.counts for each in self.clients), self.counts)

    async def _start(self, stack):
        stack.push_async_callback(self.store.stop)
        await self.store.start()
        for node in self.nodes:
            for proxy in (node.relay, node.store_link):
                await proxy.start()
                stack.callback(proxy.stop)
            stack.push_async_callback(node.kill)
        await asyncio.gather(*(node.start() for node in self.nodes))
        client = await stack.enter_async_context(bookkeeper.connect(self.store.uri))
        self.namespace = await stack.enter_async_context(bookkeeper.open_namespace("/streams", client=client))
        await Topics(self.namespace).create(KEPT, PARTITIONS, {"segment.bytes": "100000"})
        for each in self.clients:
            await each.start(self.servers)
            stack.push_async_callback(each.kill)

    async def _produce(self):
        """Send small bursts, because librdkafka has several batches in flight only while they hold few records."""
        while True:
            target = self.rng.choice([*self.topics]), self.rng.randrange(PARTITIONS)
            for _ in range(self.rng.randint(1, 4)):
                for client in self.clients if target[0] in self.topics else ():
                    client.send(*target)
                await asyncio.sleep(self.rng.uniform(0.005, 0.08))

    # --- faults ---

    async def _inject(self, faults, deadline):
        rng = random.Random(self.seed)
        faults += 3 * [each for each in faults if each not in OUTAGES]
        for fault in (each for _ in itertools.count() for each in rng.sample(faults, len(faults))):
            others = [] if fault in OUTAGES else rng.choices(LINK_FAULTS, k=rng.randint(0, 2))
            step = [*zip([fault, *others], rng.sample(self.nodes, 3), strict=False)]
            print(time.strftime("%X"), ", ".join(f"{each.__name__} {node.name}" for each, node in step), flush=True)
            self.counts.update(each.__name__ for each, _ in step)
            await asyncio.gather(*(each(self, node) for each, node in step))
            await self.catch_up()
            if time.monotonic() > deadline:
                return

    async def catch_up(self):
        """Wait until every record so far has been reported, which shows that no partition stalls."""
        began = time.monotonic()

        async def wait(client):
            def oldest():
                return next((each for each in client.outstanding.values() if each.time < began), None)

            while record := oldest():
                assert time.monotonic() < began + STALL_SECONDS, f"{client.name} is stalled at {record}"
                await asyncio.sleep(0.2)
            if (seconds := time.monotonic() - began) > 5:
                print(f"         {client.name} resumed after {seconds:.0f} s", flush=True)

        await asyncio.gather(*map(wait, self.clients))

    def _waiting_since(self):
        oldest = (next(iter(each.outstanding.values())).time for each in self.clients if each.outstanding)
        return min(oldest, default=time.monotonic())

    async def _doctor(self):
        (doctor := Process(self.root / "doctor.log")).log.write_text("")
        doctor.spawn(*COMMAND, "doctor", "--json", "--disk-full=0.999", "-u", self.store.uri)
        code = await doctor.exit_code()
        self.diagnoses.append(doctor.output())
        return code, doctor.output()

    # --- topics ---

    async def _change_topics(self):
        """Let the producers create a topic. Check it, and delete it or let its records expire, again and again."""
        catalog, names = Topics(self.namespace), (f"passing{number}" for number in itertools.count())
        name = next(names)
        while not self._ending:
            self.topics[name] = since = time.monotonic()
            await asyncio.sleep(self.rng.uniform(3, 12))
            await until(lambda n=name, t=since: any(each.delivered(n, t) for each in self.clients), f"a use of {name}")
            await self._compare(name)
            del self.topics[name]
            self.counts[change := self.rng.choice(["expire", "recreate", "replace"])] += 1
            print(time.strftime("%X"), f"({change} {name})", flush=True)
            await (self._expire if change == "expire" else self._delete)(catalog, name)
            name = next(names) if change == "replace" else name

    async def _delete(self, catalog, name):
        old = await catalog.get(name)

        async def deleted():
            with contextlib.suppress(BookKeeperError):  # a broker that is cut off holds a lock
                if (now := (await catalog.stored()).get(name)) is None or now.id != old.id:
                    return True
                await (catalog.delete if now.partitions else catalog.finish)(name)
            return False

        await until(deleted, f"the deletion of {name}")

    async def _expire(self, catalog, name):
        async def is_empty():
            with contextlib.suppress(BookKeeperError):
                return all(start == end for start, end in await partition_offsets(self.namespace, topic))

        topic = await catalog.configure(name, lambda _: {"retention.ms": "1000"})
        await until(is_empty, f"the records of {name} to expire", interval=1)
        await catalog.configure(name, lambda _: {"retention.ms": "-1"})

    # --- checks ---

    async def _compare(self, topic):
        delivered = {client: client.delivered(topic, self.topics[topic]) for client in self.clients}
        log = await asyncio.to_thread(read_log, self.servers, topic)
        for client, numbers in delivered.items():
            client.check(numbers, log)
        return log

    async def _final_check(self):
        async def is_healthy():
            return (await self._doctor())[0] == 0

        await self.catch_up()
        log = await self._compare(KEPT)
        ends = [sum(partition == index for partition, _ in log) for index in range(PARTITIONS)]
        for client in self.clients:
            with contextlib.suppress(Stuck):
                await until(lambda each=client: each.positions == ends, "a consumer to finish")
            assert client.positions == ends, f"{client.name} is at {client.positions} of {ends}: {client.last_output()}"
        assert not [found[0] for each in self.clients if (found := CAUSED_BY_BROKER.search(each.log.read_text()))]
        assert not [node.log for node in self.nodes if "Traceback" in node.output()]
        await until(is_healthy, "doctor to report a healthy cluster", interval=5)
