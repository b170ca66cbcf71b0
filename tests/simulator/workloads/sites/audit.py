"""Reads all that a site has, as its applications would after a recovery."""

from __future__ import annotations

from collections.abc import Hashable
from functools import partial

from bookkeeper.autorecovery.tiering import checking
from bookkeeper.broker.errors import Code
from bookkeeper.client.client import BookKeeper
from bookkeeper.errors import NoSuchLedgerOnMetadataError, StreamStateError
from bookkeeper.namespace.namespace import Namespace
from bookkeeper.streams.errors import StalePositionError
from bookkeeper.streams.reading.records import Record

from ...checkers.history import Violation
from ..broker.requests import checked
from ..broker.transactional import TransactionalProducer
from ..simulation import Simulation
from ..streams.base import namespace_of
from .applications import FOLLOWED, GUARDED, LATEST, PARTITIONS, SUBSCRIBER, TRANSFERS, TRIMMED, Applications
from .site import Site


class Audit:
    """Checks a healthy site whose applications are stopped. Calls raise `Violation`."""

    def __init__(self, sim: Simulation, site: Site, applications: Applications) -> None:
        self._sim, self._site, self._applications = sim, site, applications

    async def contents(self) -> set[Hashable]:
        """Return the names of the writes that the site has."""
        found: set[Hashable] = set()
        for read in (self._read_ledgers, self._read_streams, self._read_keys, self._read_transfers):
            found |= await self._site.insist("the site's data is unreadable", read)
        return found

    async def check_uploads(self) -> None:
        verification = await self._site.insist(
            "the bucket is unreadable", lambda bk: checking.verify(self._site.driver_of(bk), bk, lambda *_: None)
        )
        if verification.damaged:
            raise Violation(f"the bucket lacks objects that the site needs: {verification.damaged}")

    async def check_revocations(self, revoked: set) -> None:
        acls = await self._site.operate(lambda bk: namespace_of(self._sim, bk, path=GUARDED).acls.list())
        if undone := revoked.intersection(acls):
            raise Violation(f"the recovery has undone a revocation: {undone}")

    # --- contents ---

    async def _read_ledgers(self, bk: BookKeeper) -> set[Hashable]:
        found: set[Hashable] = set()
        for ledger_id, sent in [*self._applications.ledgers.items()]:
            try:
                reader = await bk.open_ledger(ledger_id, recover=True)
            except NoSuchLedgerOnMetadataError:
                continue
            async with reader:
                entries = [bytes(entry.data) async for entry in reader.entries()]
            if entries != sent[: len(entries)]:
                raise Violation(f"ledger {ledger_id} has {entries}, which its writer has not sent")
            found.update(entries)
        return found

    async def _read_streams(self, bk: BookKeeper) -> set[Hashable]:
        namespace = namespace_of(self._sim, bk)
        names = [name async for name in namespace.list() if name in (FOLLOWED, TRIMMED) or name.startswith("new")]
        return {each.payload for name in names for each in await _records(namespace, name)}

    async def _read_keys(self, bk: BookKeeper) -> set[Hashable]:
        """Return each key's last record, and the earlier ones, which compaction may have removed."""
        applications, found = self._applications, set[Hashable]()
        for record in await _records(namespace_of(self._sim, bk), f"{LATEST}/0"):
            if applications.offsets.get(record.value, record.sequence_id) != record.sequence_id:
                raise Violation(f"{record.value} has moved to offset {record.sequence_id}")
            sent = applications.by_key[record.key]
            found.update(sent[: sent.index(record.value) + 1])
        return found

    async def _read_transfers(self, bk: BookKeeper) -> set[Hashable]:
        namespace = namespace_of(self._sim, bk)
        if unfinished := await namespace.transactions.list():
            raise StreamStateError(f"transactions hang: {unfinished}")
        values = [each.value for at in PARTITIONS for each in await _records(namespace, f"{TRANSFERS}/{at}")]
        if len(values) != len(set(values)):
            raise Violation("a transfer's record is there twice")
        committed = [each for each in self._applications.transfers if not set(values).isdisjoint(each.values)]
        for transfer in committed:
            if len(set(values).intersection(transfer.values)) != len(PARTITIONS):
                raise Violation(f"transaction {transfer.number} is torn")
        for name in sorted({each.producer.name for each in self._applications.transfers}):
            last = max((each.number for each in committed if each.producer.name == name), default=-1)
            if (offset := await self._committed_offset(bk, f"{name}s")) != last:
                raise Violation(f"the last transaction of {name} is {last}, but its group continues at {offset}")
        return {each.name for each in committed}

    async def _committed_offset(self, bk: BookKeeper, group: str) -> int:
        client = self._site.kafka_client(bk)
        client.read_committed = True
        found = await TransactionalProducer(client, group, 300).retry(partial(client.committed, group, TRANSFERS, 0))
        client.reset()
        return int(checked(found)["metadata"] or -1)

    # --- clients that have outlived the earlier site ---

    async def resume_producers(self) -> None:
        """Let each producer go on where it was, as it does when the brokers' address leads to the new site."""

        async def resume(bk: BookKeeper) -> None:
            for transfer in {each.producer.name: each for each in self._applications.transfers}.values():
                producer = TransactionalProducer(self._site.kafka_client(bk), transfer.producer.name, 300)
                producer.producer_id, producer.epoch = transfer.producer.producer_id, transfer.producer.epoch
                self._sim.world.sometimes("sites: a producer has outlived its site")
                code = await (producer.add(TRANSFERS, 0) if transfer.is_pending else producer.end(True))
                producer.client.reset()
                if code is Code.NONE:
                    raise Violation(f"{producer.name} has gone on with transaction {transfer.number} at the new site")

        await self._site.operate(resume)

    async def resume_readers(self, found: set[Hashable], new_record: bytes) -> None:
        """Check that the readers learn of a loss, and get every record that they have not seen."""
        follower, subscribed = self._applications.follower, self._applications.subscribed

        async def resume(bk: BookKeeper) -> None:
            namespace = namespace_of(self._sim, bk)
            everything = [each.payload for each in await _records(namespace, FOLLOWED)]
            assert everything[-1] == new_record
            try:
                rest = await _payloads(namespace, follower.position)
                if not found.issuperset(follower.seen):
                    raise Violation(f"a reader has seen lost records, but continues at {follower.position}")
            except StalePositionError as error:
                self._sim.world.sometimes("sites: a saved position is beyond the cut")
                follower.position = error.first_available
                rest = await _payloads(namespace, follower.position)
            follower.seen = [each for each in follower.seen if each in found]
            if follower.seen + rest != everything:
                raise Violation(f"a reader has seen {follower.seen[-3:]}, and continues with {rest[:3]}")
            if skipped := set(everything).difference(subscribed, await _payloads(namespace, subscriber=SUBSCRIBER)):
                raise Violation(f"the subscriber skips {sorted(skipped)}")

        await self._site.insist("a reader cannot continue", resume)


async def _records(namespace: Namespace, name: str) -> list[Record]:
    await namespace.recover_abandoned(name)
    async with namespace.open_reader(name, tail=False) as reader:
        return [each async for each in reader]


async def _payloads(namespace: Namespace, start: str | None = None, **options: str) -> list[bytes]:
    async with namespace.open_reader(FOLLOWED, start, tail=False, **options) as reader:
        return [each.payload async for each in reader]
