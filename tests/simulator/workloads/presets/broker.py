"""The `broker` workload: Kafka producers and a consumer group use one topic while its three brokers fail. Another
writer appends directly to the streams that store the topic.

Further producers write to a second topic, which is deleted and created again, so that its leader forgets them.
Retention or DeleteRecords keeps emptying a third topic, whose producer loses responses and is slow to retry.
Meanwhile an operator may switch the namespace to the current formats.

Every record that a producer reports as delivered must be in the log, at its reported offset, and after that producer's
earlier records. It is there once, unless the producer gave up on an earlier batch. A leader epoch has one leader.
Every fetched record must be in the final log, and no offset may be reported as out of range. The group must process
every record, and never get a committed offset that is lower than an acknowledged one. It also continues on full disks.
A second group has the consumer protocol: no partition ever has two owners, and in the end each has one.

In some runs a greedy client keeps one broker busy until the end, and in some, quotas throttle the other clients. They
must finish their work all the same.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count

from bookkeeper.broker.apis.fetch_collector import READ_SECONDS
from bookkeeper.broker.errors import Code
from bookkeeper.broker.network.messages import Message
from bookkeeper.broker.partitions.partition import Partition
from bookkeeper.client.client import BookKeeper
from bookkeeper.errors import BookKeeperError
from bookkeeper.namespace.namespace import Namespace
from bookkeeper.topics.catalog import Topics
from bookkeeper.topics.errors import TopicExistsError, TopicNotFoundError
from bookkeeper.topics.replicas import MIN_INSYNC

from ...checkers.history import Violation
from ...checkers.leaks import check_leaks
from ...faults.disks import ALMOST_FULL, FULL, ONLY_RESERVE, leave_free
from ...world.disk import CAPACITY
from ..broker.brokers import SimulatedBrokers
from ..broker.client import CLIENT_ID, RETRIABLE, KafkaClient, KafkaRecord, encode_batch
from ..broker.formats import AUTHORIZER, FormatSwitch
from ..broker.greedy import GREEDY, GreedyClient
from ..broker.members import SETTINGS, ConsumerProtocolGroup
from ..broker.producer import SimulatedProducer
from ..broker.requests import GROUP, PARTITIONS, REJOIN, RequestFailed, checked, join_group
from ..broker.sessions import FetchSession
from ..simulation import Died, Simulation
from ..streams.base import namespace_of, namespace_on
from .base import Preset

TOPIC, RECREATED, EMPTIED = "t", "u", "v"
CLIENTS = "clients"
REQUEST_SECONDS = 2.5
MEMBERS: list[Message] = [
    {"subscribed_topic_regex": "[tuv]"},
    {"subscribed_topic_names": [TOPIC, RECREATED], "instance_id": "static"},
    {"subscribed_topic_names": [TOPIC, EMPTIED], "server_assignor": "range"},
]


class BrokerWorkload(Preset):
    """One seed of the `broker` workload."""

    seconds = 8.0
    kinds = (
        "kill client", "power off client", "pause client", "expire session", "cut off from store", "cut off client",
        "cut off client", "power off bookie",
    )  # fmt: skip
    """The clients that these faults hit are the brokers."""
    fault_count = 5

    def __init__(self, sim: Simulation) -> None:
        super().__init__(sim)
        sim.world.options = replace(sim.world.options, buggify=self.rng.choice([0.0, 1.0, 4.0]))
        settings = {"tail.cache.bytes": self.rng.choice([0, 2000, 1 << 20]), "log.retention.check.interval.ms": 1000}
        self.brokers = SimulatedBrokers(sim, 3, settings | SETTINGS | AUTHORIZER)
        self.members = ConsumerProtocolGroup(
            "h", sim.world.rng_for("members"), lambda: asyncio.get_running_loop().time(), self.counts
        )
        self.acknowledged: dict[bytes, tuple[int, int]] = {}
        """Maps each acknowledged record's value to its (partition, offset). The offset is -1 if the broker reported
        none, which can happen for a resent batch."""
        self.fetched: dict[tuple[int, int], bytes | None] = {}
        self.reported_ends = [0] * PARTITIONS
        self.committed = [0] * PARTITIONS
        self.commits_sent: set[tuple[int, int]] = set()
        self.producers: dict[SimulatedProducer, tuple[str, int]] = {}
        self.since_deletion: dict[bytes, bool] = {}
        """The values for `RECREATED` that no deletion can have removed, and whether each was reported as delivered."""
        self.producing = True
        self.formats = FormatSwitch(sim, self.counts, lambda: self.producing)
        self.logs: list[list[bytes | None]] = []

    def _on_log(self, record: logging.LogRecord) -> None:
        super()._on_log(record)
        if record.levelno >= logging.ERROR and record.name.startswith(("bookkeeper.broker", "bookkeeper.runtime")):
            self.sim.fail(Violation(f"a broker logged {record.getMessage()}: {record.exc_info}"))

    # --- clients ---

    async def producer(self, number: int) -> None:
        """Run an idempotent producer. Some give up on a batch after a few attempts."""
        topic, partition = (TOPIC, number % PARTITIONS) if number < 3 else (RECREATED, 0)

        def delivered(values: list[bytes], offset: int) -> None:
            for index, value in enumerate(values):
                if topic == TOPIC:
                    self.acknowledged[value] = partition, offset if offset < 0 else offset + index
                elif value in self.since_deletion:
                    self.since_deletion[value] = True

        client, rng, numbers = self.brokers.client(CLIENTS, REQUEST_SECONDS), self.rng, count()
        issued = await client.retry(partial(client.call, None, "InitProducerId", transactional_id=None))
        producer = SimulatedProducer(client, rng, issued["producer_id"], (topic, partition), delivered)
        self.producers[producer], attempts = (topic, partition), rng.choice((2, 1000, 1000))
        while self.producing or producer.pending:
            for _ in range(min(rng.randint(1, 3), producer.room) * self.producing):
                values = [b"p%d-%d" % (number, next(numbers)) for _ in range(rng.randint(1, 4))]
                producer.add([KafkaRecord(value, timestamp=rng.randrange(1000)) for value in values])
                self.since_deletion |= dict.fromkeys(values if topic == RECREATED else (), False)
            if not await producer.send(self.busy):
                self.counts["produce retries"] += 1
                if producer.pending[0].attempts >= attempts:
                    self.counts["expired batches"] += 1
                    producer.expire()
            await asyncio.sleep(rng.uniform(0.4, 2))

    async def slow_producer(self) -> None:
        """Write to the third topic. As its only writer, it must find each record at the offset of its number."""
        client, sequence = self.brokers.client(CLIENTS, REQUEST_SECONDS), 0
        issued = await client.retry(partial(client.call, None, "InitProducerId", transactional_id=None))
        while True:
            batch = encode_batch([KafkaRecord(b"v")], (issued["producer_id"], 0, sequence))
            produce = partial(client.produce, EMPTIED, 0, batch)
            result = await client.retry(produce, attempts=1000)  # longer than `_fill_disks` waits
            if result["base_offset"] != sequence:
                raise Violation(f"record {sequence} of an emptied topic is not stored exactly once: {result}")
            if not self.producing:
                return
            sequence += self.rng.random() < 0.4  # otherwise the response counts as lost
            await asyncio.sleep(self.rng.uniform(0, 4))

    async def empty(self, namespace: Namespace) -> None:
        """Delete the third topic's records in competition with its leader's retention."""
        client = self.brokers.client(CLIENTS, REQUEST_SECONDS)
        topics = [{"name": EMPTIED, "partitions": [{"offset": -1}]}]
        while self.producing:
            await asyncio.sleep(self.rng.uniform(0, 4))
            with suppress(BookKeeperError, OSError):
                if self.rng.random() < 0.5:
                    await namespace.purge(f"{EMPTIED}/0")
                else:
                    await client.call(await client.leader(EMPTIED, 0), "DeleteRecords", topics=topics)
            client.reset()

    async def recreate(self, topics: Topics) -> None:
        """Delete the second topic and create it again, a few times."""
        for _ in range(self.rng.randint(0, 2)):
            await asyncio.sleep(self.rng.uniform(1, 4))
            await self._until_done(partial(topics.delete, RECREATED), TopicNotFoundError)
            await self._until_done(partial(topics.finish, RECREATED), TopicNotFoundError)
            self.since_deletion.clear()
            await asyncio.sleep(self.rng.uniform(0, 2))
            await self._until_done(partial(topics.create, RECREATED), TopicExistsError)

    async def require_three_copies(self, namespace: Namespace) -> None:
        """Sometimes raise the first topic's `min.insync.replicas` for a while, which makes its leaders reopen their
        writers. A writer that opens meanwhile must wait for three copies."""
        if self.rng.random() < 0.6:
            return
        topics = Topics(namespace)
        await asyncio.sleep(self.rng.uniform(0, 5))
        await self._until_done(partial(topics.configure, TOPIC, lambda _: {MIN_INSYNC: "3"}), TopicNotFoundError)
        with suppress(BookKeeperError):
            async with namespace.open_writer(f"{TOPIC}/0", lock_timeout=4) as writer:
                self.acknowledged[b"quorums-0"] = 0, (await writer.append_batch([b"quorums-0"])).sequence_ids[0]
                ledger_id = writer.core.open_segment.metadata.ledger_id
                if (await namespace.client.get_ledger_metadata(ledger_id)).ack_quorum < 3:
                    raise Violation(f"ledger {ledger_id} acknowledges fewer copies than {MIN_INSYNC} asks for")
                self.counts["raised quorums"] += 1
        await asyncio.sleep(self.rng.uniform(0, 2))
        await self._until_done(partial(topics.configure, TOPIC, lambda _: {MIN_INSYNC: None}), TopicNotFoundError)

    @staticmethod
    async def _until_done(operation: Callable[[], Awaitable[object]], done: type[BookKeeperError]) -> None:
        while True:
            with suppress(BookKeeperError):
                with suppress(done):
                    await operation()
                return
            await asyncio.sleep(0.5)

    async def native_writer(self, namespace: Namespace) -> None:
        """Occasionally bypass the Kafka brokers: lock the stream that stores a topic partition and append a record
        directly, as Spark's sink does."""
        for number in count():
            await asyncio.sleep(self.rng.uniform(1, 8))
            if not self.producing:
                return
            partition, value = self.rng.randrange(PARTITIONS), b"native-%d" % number
            with suppress(BookKeeperError):
                async with namespace.open_writer(f"{TOPIC}/{partition}", lock_timeout=4) as writer:
                    self.acknowledged[value] = partition, (await writer.append_batch([value])).sequence_ids[0]
                    self.counts["native records"] += 1

    async def consumer(self) -> None:
        """Run one member of the consumer group until cancelled. If an offset commit fails, it rejoins as a new member,
        because that commit could still arrive late and overwrite a newer one.

        Like Kafka's clients, it has a connection of its own to the coordinator, which a throttled fetch does not mute.
        """
        client, member_id = self.brokers.client(CLIENTS, 2 * REQUEST_SECONDS), ""
        fetcher = self.brokers.client(CLIENTS, 2 * REQUEST_SECONDS)
        while True:
            try:
                member_id, generation, partitions = await join_group(client, member_id)
                self.counts["assignments"] += 1
                await self._consume(client, fetcher, member_id, generation, partitions)
            except (OSError, RequestFailed) as error:
                if error.args != (Code.REBALANCE_IN_PROGRESS,):
                    member_id = ""
                    client.reset()
                    await asyncio.sleep(0.5)

    async def _consume(
        self, client: KafkaClient, fetcher: KafkaClient, member_id: str, generation: int, partitions: bytes
    ) -> None:
        positions = {}
        for partition in partitions:
            acknowledged = self.committed[partition]
            positions[partition] = max(checked(await client.committed(GROUP, TOPIC, partition))["committed_offset"], 0)
            if positions[partition] < acknowledged:
                raise Violation(f"offset {acknowledged} was committed, but {positions[partition]} is returned")
            if (partition, positions[partition]) in self.commits_sent:  # its response may have been lost
                self.committed[partition] = max(self.committed[partition], positions[partition])
        while True:
            for partition, position in positions.items():
                if records := await self._fetch(fetcher, partition, position):
                    positions[partition] = end = position + records
                    self.commits_sent.add((partition, end))
                    member = {"member_id": member_id, "generation_id_or_member_epoch": generation}
                    checked(await client.commit(GROUP, TOPIC, partition, end, **member), RETRIABLE | REJOIN)
                    self.committed[partition] = max(self.committed[partition], end)
            heartbeat = await client.to_group("Heartbeat", GROUP, member_id=member_id, generation_id=generation)
            checked(heartbeat, RETRIABLE | REJOIN)
            await asyncio.sleep(0.6)

    async def _fetch(self, client: KafkaClient, partition: int, offset: int) -> int:
        """Fetch from a partition once, and return the number of records. Raises `Violation` if their offsets have a
        gap, or a value differs from an earlier fetch."""
        try:
            records = checked(await client.fetch(TOPIC, partition, offset, 300))["records"]
        except (OSError, RequestFailed):
            client.reset()
            return 0
        return self._note_fetched(partition, offset, records)

    async def follower(self, name: str) -> None:
        """Keep a fetch session with one broker, for a changing choice of partitions, whoever leads them."""
        client, positions = self.brokers.client(CLIENTS, REQUEST_SECONDS), [0] * PARTITIONS
        session = FetchSession(client, self.brokers.address(name), TOPIC)
        while True:
            await asyncio.sleep(self.rng.uniform(0, 1))
            if self.rng.random() < 0.2:
                await self._query_ends(client, name)
            offsets = {index: at for index, at in enumerate(positions) if self.rng.random() < 0.9}
            served = self.brokers.running[name].partitions.open if name in self.brokers.running else {}
            due = {n for n, at in offsets.items() if (TOPIC, n) in served and served[TOPIC, n].log.end > at}
            due -= _with_slow_reads({n: served[TOPIC, n] for n in due}, offsets)
            partitions, sent_at = {n: served[TOPIC, n] for n in due}, asyncio.get_running_loop().time()
            try:
                results = await session.fetch(offsets)
            except (OSError, RequestFailed):
                client.reset()
                continue
            due -= _with_slow_reads(partitions, offsets)
            may_have_left_reads = asyncio.get_running_loop().time() - sent_at >= READ_SECONDS
            if due - results.keys() and not may_have_left_reads:
                raise Violation(f"a fetch session omits records of the partitions {sorted(due - results.keys())}")
            for index, result in results.items():
                with suppress(RequestFailed):
                    positions[index] += self._note_fetched(index, offsets[index], checked(result)["records"])
                    self.counts["incremental fetches"] += session.epoch > 1

    async def _query_ends(self, client: KafkaClient, name: str) -> None:
        """Ask a broker for each partition's latest offset in a request of its own, all at once, as librdkafka does."""
        wanted = ({"partition_index": index, "timestamp": -1} for index in range(PARTITIONS))
        queries = [[{"name": TOPIC, "partitions": [each]}] for each in wanted]
        try:
            connection = await client.connect(self.brokers.address(name))
            async with asyncio.timeout(client.timeout):
                for index, response in enumerate([connection.send("ListOffsets", topics=each) for each in queries]):
                    with suppress(RequestFailed):
                        end = checked((await response)["topics"][0]["partitions"][0])["offset"]
                        self.reported_ends[index] = max(self.reported_ends[index], end)
                        self.counts["pipelined offset queries"] += 1
        except OSError:
            client.reset()

    def _note_fetched(self, partition: int, offset: int, records: dict[int, KafkaRecord]) -> int:
        if list(records) != list(range(offset, offset + len(records))):
            raise Violation(f"a fetch from offset {offset} returned the offsets {list(records)}")
        for at, record in records.items():
            if self.fetched.setdefault((partition, at), record.value) != record.value:
                raise Violation(f"offset {at} of partition {partition} was fetched with two values")
        return len(records)

    async def greedy_client(self) -> None:
        """Sometimes keep a broker busy, from a random moment on."""
        rng = self.sim.world.rng_for("greedy")
        if rng.random() < 0.3:
            target = self.cluster.machine(rng.choice(self.brokers.names))
            await asyncio.sleep(rng.uniform(0, 3))
            await GreedyClient(self.brokers, target, CLIENTS, self.counts).run()

    async def set_quotas(self, namespace: Namespace) -> None:
        """Sometimes set quotas that the clients exceed. The simulated clients ignore the throttle time."""
        rng = self.sim.world.rng_for("quotas")
        if rng.random() < 0.6:
            return
        await asyncio.sleep(rng.uniform(0, 2))
        byte_rates = partial(namespace.quotas.set, client_id=CLIENT_ID, producer_byte_rate=600, consumer_byte_rate=400)
        request_time = partial(namespace.quotas.set, client_id=GREEDY, request_percentage=rng.choice([20, 1000]))
        for change in (byte_rates, request_time):
            await self._until_done(change, TopicExistsError)
        while self.producing:
            await asyncio.sleep(1)
            for broker in list(self.brokers.running.values()):
                accounts = await broker.service.accounts.heaviest()
                throttled = [each.client.client_id for each in accounts if each.throttled_seconds]
                self.counts["throttled clients"] += throttled.count(CLIENT_ID)

    # --- faults ---

    async def supervise(self, name: str) -> None:
        """Restart a broker whenever it dies."""
        while True:
            await self.cluster.machine(name).death()
            self.brokers.kill(name)
            await asyncio.sleep(self.rng.uniform(0.5, 6))
            await self.brokers.start(name)

    async def disturb(self) -> None:
        """Sometimes stop a broker cleanly, cut it off from the Kafka clients or the bookies, or fill the disks."""
        kinds = "stop broker", "cut clients off", "cut bookies off", "fill disks", "fill disks", "", ""
        name, kind = self.rng.choice(self.brokers.names), self.rng.choice(kinds)
        await asyncio.sleep(self.rng.uniform(0, 4))
        if not kind or name not in self.brokers.running or not self.sim.allow_fault(kind, name):
            return
        if kind == "stop broker":
            with suppress(Died):
                await self.brokers.stop(name)
            self.brokers.kill(name)
        elif kind == "fill disks":
            await self._fill_disks()
        elif kind == "cut bookies off":
            await self._cut_bookies_off(name)
        else:
            self.sim.cut(name, CLIENTS)
            await asyncio.sleep(self.rng.uniform(0.5, 6))
            self.sim.cut(name, CLIENTS, False)

    async def _fill_disks(self) -> None:
        """Keep the bookies full until the group has rebalanced, and has committed every acknowledged record."""
        await self._almost_fill_disks()
        shares = [FULL, FULL, FULL, self.rng.choice((1.0, FULL, ONLY_RESERVE))]
        for name, share in zip(self.rng.sample(self.cluster.names, self.bookies), shares, strict=True):
            leave_free(self.cluster, name, share)
        await asyncio.sleep(self.rng.uniform(1, 4))
        assignments = self.counts["assignments"]
        self.consumers.append(self.watch(self.sim.begin(CLIENTS, self.consumer())))
        for _ in range(120):
            await asyncio.sleep(1)
            drained = all(offset < self.committed[partition] for partition, offset in self.acknowledged.values())
            if drained and self.counts["assignments"] > assignments:
                break
        else:
            raise Violation("the group makes no progress on full disks")
        self.counts["groups on full disks"] += 1
        for name in self.cluster.names:
            leave_free(self.cluster, name, 1.0)

    async def _almost_fill_disks(self) -> None:
        """Vary the headroom around the least that the topic needs, so that brokers refuse some batches."""
        for _ in range(self.rng.randrange(5)):
            share = ALMOST_FULL + self.rng.choice((0, 2_000, 20_000, 200_000)) / CAPACITY
            for name in self.cluster.names:
                leave_free(self.cluster, name, share)
            await asyncio.sleep(self.rng.uniform(0.5, 3))
        for broker in self.brokers.running.values():
            self.counts["batches refused for space"] += broker.traffic.errors["Produce", "KAFKA_STORAGE_ERROR"]

    async def _cut_bookies_off(self, name: str) -> None:
        """Keep a broker from the bookies until the producers have finished, which they must do without it."""
        while self.producing or any(each.pending for each in self.producers):
            for bookie in self.cluster.names:
                self.sim.cut(name, bookie)  # again, because the end of the planned faults heals the network
            await asyncio.sleep(0.2)
        self.counts["brokers aside"] += sum(each.cluster.withdrawn for each in self.brokers.running.values())
        for bookie in self.cluster.names:
            self.sim.cut(name, bookie, False)

    # --- the run ---

    async def start_preset(self) -> list[str]:
        sim, namespace = self.sim, await namespace_on(self.sim, CLIENTS)
        configs = {"segment.bytes": self.rng.choice(["1024", "1000000"])}
        topic = await sim.on(CLIENTS, Topics(namespace).create(TOPIC, PARTITIONS, configs))
        self.members.topics[bytes.fromhex(topic.id)] = TOPIC
        await sim.on(CLIENTS, Topics(namespace).create(RECREATED))
        await sim.on(CLIENTS, Topics(namespace).create(EMPTIED, 1, {"retention.ms": "1"}))
        await sim.on(CLIENTS, self.formats.prepare(namespace))
        await self.brokers.start()
        writers = [*map(self.producer, range(5)), self.native_writer(namespace), self.recreate(Topics(namespace))]
        writers += [self.slow_producer(), self.empty(namespace), self.require_three_copies(namespace)]
        writers += [self.formats.operate(namespace), self.formats.write(namespace, (TOPIC, EMPTIED))]
        writers.append(self.set_quotas(namespace))
        self.writers = [self.watch(sim.begin(CLIENTS, work)) for work in writers]
        self.consumers = [self.watch(sim.begin(CLIENTS, self.consumer())) for _ in range(2)]
        self.consumers += [self.watch(sim.begin(CLIENTS, self.follower(name))) for name in self.brokers.names]
        self.consumers.append(self.watch(sim.begin(CLIENTS, self.greedy_client())))
        for fields in MEMBERS:
            work = self.members.run(self.brokers.client(CLIENTS, REQUEST_SECONDS), **fields)
            self.consumers.append(self.watch(sim.begin(CLIENTS, work)))
        self.supervisors = [self.watch(asyncio.ensure_future(self.supervise(name))) for name in self.brokers.names]
        if self.cluster_faults:
            self.writers.append(self.watch(asyncio.ensure_future(self.disturb())))
        self.lose_store_messages(self.rng.choice([0, 0, 0.02]))
        return self.brokers.names

    async def finish_preset(self) -> None:
        sim = self.sim
        await asyncio.sleep(self.rng.uniform(0, 1))
        self.producing = self.members.churning = False
        await sim.until(lambda: all(task.done() for task in self.writers), 150)
        await sim.until(
            lambda: sum(each.cluster.active for each in self.brokers.running.values()) == len(self.brokers.names)
        )
        self.logs = await sim.on(CLIENTS, self._final_logs(await namespace_on(sim, CLIENTS)))
        self._check(self.logs)
        await sim.on(CLIENTS, self._check_recreated(await namespace_on(sim, CLIENTS)))
        await sim.until(lambda: self.committed == [len(log) for log in self.logs], 60)
        topics = await sim.on(CLIENTS, Topics(await namespace_on(sim, CLIENTS)).find([TOPIC, RECREATED, EMPTIED]))
        partitions = sorted((bytes.fromhex(each.id), index) for each in topics for index in range(each.partitions))
        await sim.until(lambda: self.members.owned() == partitions, 60)
        for task in (*self.consumers, *self.supervisors):
            task.cancel()
        await self._stop_brokers()

    async def check_preset(self, bk: BookKeeper) -> None:
        namespace = namespace_of(self.sim, bk, path="/ns")
        await self.formats.check(namespace)
        for partition, log in enumerate(self.logs):
            async with namespace.open_reader(f"{TOPIC}/{partition}", tail=False) as reader:
                if [record.value async for record in reader] != log:
                    raise Violation(f"partition {partition} has changed since its brokers stopped")

    async def _final_logs(self, namespace: Namespace) -> list[list[bytes | None]]:
        """Return each partition's record values, read directly from the stream that stores it. Also fetches them
        through a broker, for `_check` to compare."""
        client, logs = self.brokers.client(CLIENTS), []
        for partition in range(PARTITIONS):
            stream = f"{TOPIC}/{partition}"
            await namespace.recover(stream)
            end, offset = (await client.retry(partial(client.list_offset, TOPIC, partition)))["offset"], 0
            while offset < end:
                offset += await self._fetch(client, partition, offset)
            async with namespace.open_reader(stream, tail=False) as reader:
                logs.append([record.value async for record in reader])
            if end < self.reported_ends[partition]:
                raise Violation(f"the latest offset of {stream} fell from {self.reported_ends[partition]} to {end}")
            if end != len(logs[-1]):
                raise Violation(f"{stream} has {len(logs[-1])} records, but its latest offset is {end}")
            if findings := [finding async for each in namespace.verify(stream) for finding in each.findings]:
                raise Violation(f"{stream} fails verification: {findings}")
        return logs

    def _check(self, logs: list[list[bytes | None]]) -> None:
        for (partition, offset), fetched in self.fetched.items():
            if logs[partition][offset : offset + 1] != [fetched]:
                raise Violation(f"{fetched!r} was fetched at offset {offset}, but is not there in the end")
        for value, (partition, offset) in self.acknowledged.items():
            if value not in (logs[partition] if offset < 0 else logs[partition][offset : offset + 1]):
                raise Violation(f"{value!r} was acknowledged at offset {offset}, but is not there")
        for log in logs:
            self._check_order(log)
        leaders = {(target, *pair) for producer, target in self.producers.items() for pair in producer.leaders}
        if len({each[:2] for each in leaders}) < len(leaders):  # late metadata can then stall librdkafka for good
            raise Violation(f"a leader epoch has two leaders: {sorted(leaders)}")
        self.counts["records"] += len(self.acknowledged)

    def _check_order(self, log: list[bytes | None]) -> None:
        latest: dict[bytes, int] = {}
        for at, value in enumerate(log):
            source, _, number = (value or b"").partition(b"-")
            if value in log[:at] and any(value in each.renumbered for each in self.producers):
                continue
            if source != b"native" and int(number) <= latest.get(source, -1):
                raise Violation(f"record {int(number)} of {source!r} is stored after record {latest[source]}")
            latest[source] = int(number)

    async def _check_recreated(self, namespace: Namespace) -> None:
        await Topics(namespace).finish(RECREATED)
        await namespace.recover(f"{RECREATED}/0")
        async with namespace.open_reader(f"{RECREATED}/0", tail=False) as reader:
            log = [record.value async for record in reader]
        if missing := [value for value, delivered in self.since_deletion.items() if delivered and value not in log]:
            raise Violation(f"{missing} were reported as delivered, but are not stored")
        self._check_order(log)

    async def _stop_brokers(self) -> None:
        for name, broker in list(self.brokers.running.items()):
            await self.brokers.stop(name)
            service = broker.service
            if service.receiving.used or service.producing.used or service.sending.used:
                raise Violation(f"{name} has not released its memory")
        await asyncio.sleep(0.5)
        check_leaks(self.sim.world, self.brokers.names)


def _with_slow_reads(partitions: dict[int, Partition], offsets: dict[int, int]) -> set[int]:
    """Return the partitions whose read at their offset still runs in the background, so that a fetch may omit them."""
    return {
        index
        for index, partition in partitions.items()
        for (offset, *_), read in partition.slow_reads._slow.items()
        if offset == offsets[index] and read.result is None
    }
