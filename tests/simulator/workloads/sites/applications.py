"""The applications of a site. What they know outlives the site, as if they ran elsewhere."""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count

from bookkeeper.client.client import BookKeeper
from bookkeeper.errors import StreamNotFoundError
from bookkeeper.streams.catalog import layout
from bookkeeper.streams.catalog.namespaces import bind
from bookkeeper.streams.dlsn import DLSN
from bookkeeper.streams.formats.binding import Binding, encode_binding
from bookkeeper.topics.acls import Acl, Operation, ResourceType
from bookkeeper.topics.catalog import Topics

from ...checkers.cuts import CutChecker
from ...world.cluster import URI
from ..broker.client import KafkaRecord, encode_batch
from ..broker.requests import checked
from ..broker.transactional import TransactionalProducer
from ..combined.transactions import ENDED
from ..simulation import Simulation
from ..streams.base import PATH, namespace_of
from .site import Site

GUARDED = "/guarded"
"""A namespace whose ACLs no broker enforces."""
TRANSFERS, PARTITIONS = "transfers", range(2)
LATEST = "latest"
"""A compacted topic."""
FOLLOWED, TRIMMED = "followed", "trimmed"
SUBSCRIBER = "subscriber"
BURST_SECONDS = 0.25


@dataclass
class Transfer:
    """A transaction, which also commits its number as the metadata of its group's offset."""

    number: int
    producer: TransactionalProducer
    values: list[bytes] = field(default_factory=list)
    is_pending: bool = True
    """Whether one of its requests lacks a response, so that a client would not commit it."""

    @property
    def name(self) -> tuple[str, int]:
        return "transaction", self.number


@dataclass
class Follower:
    """A reader that stores its position outside the cluster, together with its results."""

    position: str | None = None
    seen: list[bytes] = field(default_factory=list)


class Applications:
    """Programs that note their writes in `checker`. A payload is its write's name."""

    def __init__(self, sim: Simulation, checker: CutChecker) -> None:
        self._sim, self._checker = sim, checker
        self._numbers = count(1)
        self._burst_until = 0.0
        self.ledgers: dict[int, list[bytes]] = {}
        self.offsets: dict[bytes, int] = {}
        """Where records were acknowledged."""
        self.by_key: dict[bytes, list[bytes]] = defaultdict(list)
        self.transfers: list[Transfer] = []
        self.follower = Follower()
        self.subscribed: list[bytes] = []
        """The records that the subscriber has read."""
        self.revoked: set[Acl] = set()

    async def prepare(self, bk: BookKeeper) -> None:
        driver, rng = bk.context.driver, self._sim.world.rng_for("applications")
        for path in (PATH, GUARDED):
            await driver.tree.make(path)
            await bind(driver.tree, path, encode_binding(Binding.to(URI)))
            await driver.tree.create(layout.CLUSTER.below(path), (await driver.instance_id()).encode())
        namespace = namespace_of(self._sim, bk)
        await namespace.create(FOLLOWED)
        await Topics(namespace).create(TRANSFERS, len(PARTITIONS), {"segment.ms": rng.choice(("1500", "60000"))})
        compacted = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0", "file.delete.delay.ms": "500"}
        await Topics(namespace).create(LATEST, 1, {"segment.ms": "1500", **compacted})
        await Topics(namespace).create_offsets_topic(rng.choice((1, 2)))

    def start(self, site: Site, rng: random.Random) -> None:
        """Start a random choice of the programs."""
        programs = {
            "ledgers": self._write_ledgers,
            "writer": self._write_followed,
            "trimmer": self._write_trimmed,
            "creator": self._create_streams,
            "follower": self._follow,
            "subscriber": self._subscribe,
            "guard": self._revoke,
            "keys": self._produce_keys,
            "payer1": self._transfer,
            "payer2": self._transfer,
        }
        for name, program in programs.items():
            if name in ("ledgers", "payer1") or rng.random() < 0.7:
                site.run(f"{site.prefix}{name}", partial(program, site))

    def stop(self, site: Site, *, keep: tuple[str, ...] = ()) -> None:
        kept = {*site.workers, *site.brokers, *(site.prefix + name for name in keep)}
        site.stop(*sorted(site.running - kept))

    def expect_cut(self) -> None:
        """Write ledgers without pauses for a moment, so that a cut has adds on both sides of its instant."""
        self._burst_until = self._sim.world.loop.time() + BURST_SECONDS

    def _offer(self, kind: str) -> bytes:
        self._checker.sending(value := f"{kind} {next(self._numbers)}".encode())
        return value

    # --- ledgers ---

    async def _write_ledgers(self, _site: Site, bk: BookKeeper, rng: random.Random) -> None:
        """Write to several ledgers, each entry after the acknowledgement of the previous one."""
        writers = []
        for _ in range(3):
            shapes = [(1, 1, 1), (2, 2, 2), (2, 2, 2), (3, 2, 2), (3, 3, 2), (3, 3, 2)]
            size, write, ack = rng.choice(shapes)
            writers.append(await bk.create_ledger(ensemble_size=size, write_quorum=write, ack_quorum=ack))
            self._sim.allow_unclosed(writers[-1])
            self.ledgers[writers[-1].id] = []
        for _ in range(rng.choice((10, 60, 200))):
            writer = rng.choice(writers)
            self.ledgers[writer.id].append(value := self._offer("entry"))
            await writer.append(value)
            self._checker.acknowledged(value)
            if self._sim.world.loop.time() > self._burst_until:
                await asyncio.sleep(0.05)
        for writer in writers:
            await writer.close()
        self._checker.deleting(self.ledgers[writers[0].id])
        await bk.delete_ledger(writers[0].id)

    # --- streams ---

    async def _append(self, writer, kind: str) -> DLSN:
        position = await writer.append(value := self._offer(kind))
        self._checker.acknowledged(value)
        return position

    async def append_followed(self, bk: BookKeeper) -> bytes:
        async with namespace_of(self._sim, bk).open_writer(FOLLOWED) as writer:
            await writer.append(value := self._offer(FOLLOWED))
            self._checker.acknowledged(value)
        return value

    async def _write_followed(self, _: Site, bk: BookKeeper, rng: random.Random) -> None:
        async with namespace_of(self._sim, bk).open_writer(FOLLOWED, lock_timeout=5) as writer:
            for _ in range(rng.choice((3, 20, 100))):
                await self._append(writer, FOLLOWED)
                await asyncio.sleep(rng.choice((0.0, 0.1, 0.3)))

    async def _write_trimmed(self, _: Site, bk: BookKeeper, rng: random.Random) -> None:
        """Write a segment, and delete the earlier ones."""
        namespace = namespace_of(self._sim, bk)
        earlier = [name for name in self._checker.writes if isinstance(name, bytes) and name.startswith(b"trimmed")]
        async with namespace.open_writer(TRIMMED, create=True, lock_timeout=5) as writer:
            first = await self._append(writer, TRIMMED)
            await asyncio.sleep(rng.random())
            await self._append(writer, TRIMMED)
        self._checker.deleting(earlier)
        await namespace.truncate(TRIMMED, first, delete=True)

    async def _create_streams(self, _: Site, bk: BookKeeper, rng: random.Random) -> None:
        """Create a stream that no backup has yet, and perhaps delete it."""
        namespace, name = namespace_of(self._sim, bk), f"new{next(self._numbers)}"
        async with namespace.open_writer(name, create=True) as writer:
            await writer.append(value := self._offer(name))
            self._checker.acknowledged(value)
            await asyncio.sleep(rng.uniform(0.5, 2.5))
        if rng.random() < 0.5:
            self._checker.deleting([value])
            await namespace.delete(name)

    async def _follow(self, _: Site, bk: BookKeeper, rng: random.Random) -> None:
        follower = self.follower
        async with namespace_of(self._sim, bk).open_reader(FOLLOWED, follower.position) as reader:
            for _ in range(rng.choice((5, 100))):
                follower.seen += [each.payload for each in await reader.read(rng.choice((1, 500)), timeout=1)]
                follower.position = str(await reader.locate())

    async def _subscribe(self, _: Site, bk: BookKeeper, rng: random.Random) -> None:
        with suppress(StreamNotFoundError):
            async with namespace_of(self._sim, bk).open_reader(FOLLOWED, subscriber=SUBSCRIBER) as reader:
                while records := await reader.read(timeout=3):
                    self.subscribed += [each.payload for each in records]
                    await reader.ack()
                    await asyncio.sleep(rng.random() * 0.5)

    # --- topics ---

    async def _revoke(self, _: Site, bk: BookKeeper, rng: random.Random) -> None:
        acls = namespace_of(self._sim, bk, path=GUARDED).acls
        await acls.add([Acl(f"User:u{next(self._numbers)}", Operation.READ, ResourceType.TOPIC, "t")])
        await asyncio.sleep(rng.uniform(0.0, 3.0))
        for each in await acls.list():
            await acls.remove([each])
            self.revoked.add(each)

    async def _produce_keys(self, site: Site, bk: BookKeeper, rng: random.Random) -> None:
        """Write a few keys. A record of unknown fate ends its key's use, since it may overtake later ones."""
        client = site.kafka_client(bk)
        keys = [b"key %d" % next(self._numbers) for _ in range(3)]
        try:
            while True:
                await client.leader(LATEST, 0)
                self.by_key[key := rng.choice(keys)].append(value := self._offer(LATEST))
                result = checked(await client.produce(LATEST, 0, encode_batch([KafkaRecord(value, key)])))
                self._checker.acknowledged(value)
                self.offsets[value] = result["base_offset"]
                await asyncio.sleep(rng.choice((0.0, 0.2, 0.4)))
        finally:
            client.reset()

    async def _transfer(self, site: Site, bk: BookKeeper, rng: random.Random) -> None:
        name = bk.context.runtime.hostname().removeprefix(site.prefix)
        producer = TransactionalProducer(site.kafka_client(bk), name, 8)
        try:
            _succeeds(await producer.initialise(20_000))
            while True:
                self.transfers.append(transfer := Transfer(next(self._numbers), producer))
                await self._send(transfer, rng)
                commits = rng.random() < 0.8
                if commits:
                    self._checker.sending(transfer.name)
                _succeeds(await producer.end(commits))
                if commits:
                    self._checker.acknowledged(transfer.name)
        finally:
            producer.client.reset()

    async def _send(self, transfer: Transfer, rng: random.Random) -> None:
        producer = transfer.producer
        for partition in rng.sample(PARTITIONS, len(PARTITIONS)):
            transfer.is_pending = True
            _succeeds(await producer.add(TRANSFERS, partition))
            transfer.values.append(value := b"transfer %d/%d" % (transfer.number, partition))
            _succeeds(await producer.produce(TRANSFERS, partition, [KafkaRecord(value)]))
            transfer.is_pending = False
            await asyncio.sleep(rng.choice((0.0, 0.2, 0.5)))
        transfer.is_pending = True
        _succeeds(await producer.send_offset(f"{producer.name}s", TRANSFERS, 0, str(transfer.number)))


def _succeeds(code: int) -> None:
    checked({"error_code": code}, ENDED)
