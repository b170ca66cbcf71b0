"""Three secure nodes run a transactional processor, a compacted topic and a table job, and are destroyed."""

import asyncio
import json
import random
import re
import threading
import time
from collections import Counter
from contextlib import closing, contextmanager, suppress
from datetime import datetime

import confluent_kafka as ck
import pytest
from deltalake import DeltaTable

import bookkeeper
import bookkeeper.spark
from bookkeeper.spark.errors import StreamLossError
from bookkeeper.spark.session import close_idle
from tests.chaos.process import PATIENCE, Process, until
from tests.support import s3
from tests.support.joined import COMMAND
from tests.support.secure_site import URL, secure_site

pytestmark = [pytest.mark.long, pytest.mark.timeout(3000)]

PARTITIONS = {"orders": 3, "bookings": 3, "balances": 1}
ACCOUNTS = [f"account{number}" for number in range(20)]
RIGHTS = "--read '*' --write '*' --group '*' --transactional-id '*'"


def read(settings, topic):
    """Return a topic's committed messages."""
    options = {"group.id": "audit", "enable.partition.eof": True, "enable.auto.commit": False}
    with closing(ck.Consumer(settings | options)) as consumer:
        consumer.assign([ck.TopicPartition(topic, each, ck.OFFSET_BEGINNING) for each in range(PARTITIONS[topic])])
        found, ended = [], set()
        while len(ended) < PARTITIONS[topic]:
            message = consumer.poll(PATIENCE)
            if message.error():
                assert message.error().code() == ck.KafkaError._PARTITION_EOF, message.error()
                ended.add(message.partition())
            else:
                found.append(message)
    return found


def places(messages):
    return {(each.partition(), each.offset()): each.value() for each in messages}


def balances_of(settings):
    return Counter({each.key().decode(): int(each.value()) for each in read(settings, "balances")})


def is_compacted(settings):
    return read(settings, "balances")[0].offset() > 0


class Shop:
    """Places orders, and turns each into two bookings and two balances, exactly once."""

    def __init__(self):
        self.ordered = {}
        """By partition and offset, an order and the time of its acknowledgement."""
        self.processed = 0
        self._numbers = iter(range(1 << 60))
        self._stopped = threading.Event()

    @contextmanager
    def running(self, settings, *loops):
        self._stopped = stopped = threading.Event()
        threads = [threading.Thread(target=loop, args=(settings, stopped)) for loop in loops]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            stopped.set()
            for thread in threads:
                thread.join()

    def order(self, settings, stopped):
        def report(error, message):
            if error is None:
                self.ordered[message.partition(), message.offset()] = message.value(), time.time()

        producer = ck.Producer(settings | {"enable.idempotence": True})
        while not stopped.wait(0.01):
            payer, payee = random.sample(ACCOUNTS, 2)
            order = {"id": next(self._numbers), "payer": payer, "payee": payee, "amount": random.randint(1, 99)}
            producer.produce("orders", json.dumps(order), payer, on_delivery=report)
            producer.poll(0)
        producer.flush(5)
        producer.purge()

    def process(self, settings, stopped):
        producer = ck.Producer(settings | {"transactional.id": "processor"})
        producer.init_transactions(PATIENCE)
        balances = balances_of(settings)
        options = {"group.id": "processor", "auto.offset.reset": "earliest", "enable.auto.commit": False}
        with suppress(ck.KafkaException), closing(ck.Consumer(settings | options)) as consumer:
            consumer.assign([ck.TopicPartition("orders", each) for each in range(PARTITIONS["orders"])])
            while not stopped.is_set():
                if orders := [each for each in consumer.consume(20, 0.2) if not each.error()]:
                    self._book(producer, consumer, orders, balances)

    def _book(self, producer, consumer, orders, balances):
        producer.begin_transaction()
        for order in (json.loads(each.value()) for each in orders):
            for account, amount in (order["payer"], -order["amount"]), (order["payee"], order["amount"]):
                balances[account] += amount
                booking = {"order": order["id"], "account": account, "amount": amount}
                producer.produce("bookings", json.dumps(booking), account)
                producer.produce("balances", str(balances[account]), account)
            producer.flush(5)  # so that a cut finds open transactions with some of their records
        positions = consumer.position(consumer.assignment())
        producer.send_offsets_to_transaction(positions, consumer.consumer_group_metadata(), 10)
        producer.commit_transaction(10)
        self.processed += len(orders)


def check_books(settings):
    """Assert that bookings, balances and the group's offsets agree. Return the number of booked orders."""
    orders, bookings = read(settings, "orders"), [json.loads(each.value()) for each in read(settings, "bookings")]
    with closing(ck.Consumer(settings | {"group.id": "processor"})) as consumer:
        wanted = [ck.TopicPartition("orders", each) for each in range(PARTITIONS["orders"])]
        offsets = {each.partition: each.offset for each in consumer.committed(wanted, PATIENCE)}
    consumed = [json.loads(each.value())["id"] for each in orders if each.offset() < offsets[each.partition()]]
    assert Counter(each["order"] for each in bookings) == dict.fromkeys(consumed, 2)
    booked = Counter()
    for each in bookings:
        booked[each["account"]] += each["amount"]
    assert balances_of(settings) == booked
    assert booked.total() == 0
    return len(consumed)


async def update_table(site, table, **options):
    try:
        return await asyncio.to_thread(
            bookkeeper.spark.to_table, None, "/streams", "bookings", str(table), profile=site.profile, **options
        )
    finally:
        await asyncio.to_thread(close_idle)


def booked_in(table):
    rows = DeltaTable(table).to_pyarrow_table(columns=["order", "account"], engine="datafusion").to_pylist()
    return Counter((each["order"], each["account"]) for each in rows)


async def settings_of(site, old_settings):
    """Return the earlier site's user and password, with this site's address and CA."""
    await site.run("profile create address --kafka --read none --replace")
    return site.kafka_settings("address") | {key: old_settings[key] for key in ("sasl.username", "sasl.password")}


def can_log_in(settings):
    with suppress(ck.KafkaException):
        return bool(ck.Producer(settings).list_topics(timeout=10))
    return False


async def interrupt_creation(site):
    """Kill `cluster create` as soon as it has taken the bucket over."""
    process = Process(site.root / "create.log")
    words = site.creation(f"--from-bucket {URL} --out {site.root}").split()
    process.spawn(*COMMAND, *words, **site.credentials)
    await until(lambda: " over, so" in process.output() or not process.running, "the takeover", interval=0.02)
    assert process.running, process.output()
    await process.kill()


async def test_a_new_site_continues_from_the_bucket(tmp_path):
    (tmp_path / "s3").mkdir()
    shop, table = Shop(), tmp_path / "table"
    with s3.s3_server(tmp_path / "s3") as (endpoint, _):
        async with secure_site(tmp_path / "first", endpoint) as first:
            old_settings, revoked = await lose_first_site(first, endpoint, shop, table)
        destroyed_at = time.time()

        async with secure_site(tmp_path / "second", endpoint) as second:
            await interrupt_creation(second)
            report = await second.recover()
            settings = await settings_of(second, old_settings)
            assert not await asyncio.to_thread(can_log_in, settings | revoked)
            await check_loss(settings, report, shop, destroyed_at)
            await continue_work(second, settings, shop, table)
            before_move = places(await asyncio.to_thread(read, settings, "bookings"))
            await second.run("tier flush")
            await second.destroy()

        async with secure_site(tmp_path / "third", endpoint, machines=1) as third:
            await third.recover("--force")
            settings = await settings_of(third, old_settings)
            assert places(await asyncio.to_thread(read, settings, "bookings")) == before_move
            assert (await update_table(third, table)).records == 0
            await work_until(shop, settings, shop.processed + 100)
            await asyncio.to_thread(check_books, settings)


async def lose_first_site(site, endpoint, shop, table):
    """Return the settings of its Kafka clients, and the login of a user that was deleted at the last moment."""
    await site.found()
    for name in "shop", "leaver":
        await site.run(f"profile create {name} --kafka {RIGHTS}")
    for topic, partitions in PARTITIONS.items():
        await site.run(f"topic create {topic} --partitions {partitions}")
    await site.run("topic alter balances --config cleanup.policy=compact --config segment.ms=5000")
    settings, leaver = site.kafka_settings(), site.kafka_settings("leaver")

    with shop.running(settings, shop.order, shop.process):
        await until(lambda: shop.processed > 500, "some transactions")
        await update_table(site, table)
        await until(lambda: asyncio.to_thread(is_compacted, settings), "a compaction", interval=2)
        await site.run("tier flush")
        async with secure_site(site.root.with_name("drill"), endpoint, machines=1) as drill:
            code, output = await drill.attempt(drill.creation(f"--from-bucket {URL}"), **drill.credentials)
            assert code == 1
            assert "is still running" in output
            assert "destroy this drill" in await drill.recover("--drill")
            booked = await asyncio.to_thread(check_books, await settings_of(drill, settings))
            assert booked > 500
        assert (await site.status())["ownership"] == "owner"

        point = (await site.status())["recovery_point_ms"]

        async def has_new_point():
            return (await site.status())["recovery_point_ms"] > point

        await until(has_new_point, "a recovery point", interval=2)
        processed = shop.processed
        await until(lambda: shop.processed > processed + 40, "transactions after the point")
        await asyncio.gather(update_table(site, table), site.run("profile revoke leaver"))
        await site.destroy()
    return settings, {key: leaver[key] for key in ("sasl.username", "sasl.password")}


async def check_loss(settings, report, shop, destroyed_at):
    """Assert that every order from before the reported point is at its offset."""
    cut = datetime.fromisoformat(re.search(r"acknowledged before (.+?) UTC", report)[1] + "Z").timestamp()
    assert cut < destroyed_at
    orders = places(await asyncio.to_thread(read, settings, "orders"))
    for place, (value, acknowledged_at) in shop.ordered.items():
        assert orders.get(place) == value or (place not in orders and acknowledged_at > cut)
    ends = re.findall(r"partition orders/(\d) in /streams continues at offset (\d+)", report)
    assert {int(each): int(end) for each, end in ends} == Counter(partition for partition, _ in orders)
    await asyncio.to_thread(check_books, settings)
    print(f"lost {len(shop.ordered.keys() - orders.keys())} of {len(shop.ordered)} orders")


async def work_until(shop, settings, processed):
    with shop.running(settings, shop.order, shop.process):
        await until(lambda: shop.processed >= processed, "further transactions")


async def continue_work(site, settings, shop, table):
    await work_until(shop, settings, shop.processed + 200)
    await asyncio.to_thread(check_books, settings)

    bookings = [json.loads(each.value()) for each in await asyncio.to_thread(read, settings, "bookings")]
    with pytest.raises(StreamLossError, match="from which this site was recovered"):
        await update_table(site, table)
    await update_table(site, table, failOnDataLoss=False)
    assert booked_in(table).keys() >= {(each["order"], each["account"]) for each in bookings}

    await site.run("metadata resume-gc")
    await site.run("tier verify", **site.credentials)
    assert "[bucket-" not in (await site.attempt("doctor"))[1]
