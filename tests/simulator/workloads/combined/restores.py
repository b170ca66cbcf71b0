"""A simulated operator who backs up the metadata of a running cluster, loses the store, and restores the backup.

The operator follows `docs/deployments/restore.md`, and the checkers give up no acknowledged record of a stream.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from io import BytesIO
from typing import TypeVar

from bookkeeper.administration.backup.export import write_backup
from bookkeeper.administration.backup.files import BackupInfo, read_lines, verify
from bookkeeper.administration.backup.restore import restore
from bookkeeper.errors import BookKeeperError, NoSuchRecord, RecordChanged
from bookkeeper.metadata.cluster_state.backup_file import Header, Ledger, Line, TreeNode
from bookkeeper.metadata.cluster_state.restores import RestoreRecords
from bookkeeper.metadata.formats.ledger import parse
from bookkeeper.metadata.ledger_metadata import STREAM_MARK, LedgerMetadata
from bookkeeper.metadata.stores.memory import MemoryDriver
from bookkeeper.metadata.stores.records.ledgers import ledger_key
from bookkeeper.metadata.stores.records.store import Record, Table, Transaction
from bookkeeper.metadata.stores.records.store_client import INSTANCE_ID
from bookkeeper.restoring.access_copy import AccessCopy
from bookkeeper.restoring.baseline import summarise
from bookkeeper.restoring.ledgers import UnreadableEntry
from bookkeeper.restoring.roll_forward import absent_bookies, roll_forward
from bookkeeper.streams.segments.named import SPLIT_ROLL
from bookkeeper.streams.segments.store import start_sequence_id
from bookkeeper.streams.stream import Stream
from bookkeeper.types import BookieId

from ...checkers.adopted_ledgers import check_adopted
from ...checkers.history import Violation
from ...checkers.named_replicas import NamedReplicaChecker
from ...faults.nemesis import Nemesis
from ...world.cluster import URI
from ..ledgers.clients import Clients
from ..simulation import Died, Simulation
from ..streams.base import PATH, namespace_of
from .restored_rights import NAMESPACE, RestoredRights
from .rotating_backups import RotatingBackups
from .streams import StreamPrograms

T = TypeVar("T")

OPERATOR = "operator"

BACKUP_SECONDS = 0.5

Records = dict[str, Record]


class Restorer:
    """Takes a backup during a run, and restores it a few seconds later. In half of the runs it is a rotating one."""

    def __init__(
        self,
        sim: Simulation,
        nemesis: Nemesis,
        clients: Clients,
        replicas: NamedReplicaChecker,
        streams: StreamPrograms | None,
    ) -> None:
        self._sim, self._cluster, self._rng = sim, sim.cluster, sim.world.rng_for("restores")
        self._nemesis, self._clients, self._replicas, self._streams = nemesis, clients, replicas, streams
        self._versions = {
            each.ledger_id: [each] for each in map(sim.metadata.current, sim.metadata.ledger_ids()) if each
        }
        self._overruled = False
        self._rotating: RotatingBackups | None = None
        self._rights = RestoredRights(sim) if streams else None
        self._namespaces = [NAMESPACE, PATH] if streams else []
        self.displaced: dict[int, set[BookieId]] = {}
        """By ledger, the bookies that the restored metadata names, although their replicas had moved away."""
        sim.metadata.listeners.append(lambda _, now: self._versions.setdefault(now.ledger_id, []).append(now))

    async def run(self, seconds: float) -> None:
        """Back up and restore within about `seconds`, resume garbage collection, and give the clients time to work."""
        sim = self._sim
        if sim.world.rng_for("rotating backups").random() < 0.5:
            self._rotating = RotatingBackups(sim, OPERATOR, self._namespaces)
        if self._rights is not None:
            await self._rights.start()
        await self._restore_once(seconds)
        if self._rights is not None:
            await self._rights.close()
        if self._rotating is not None:
            sim.begin(OPERATOR, self._rotating.run())

    async def _restore_once(self, seconds: float) -> None:
        sim, rng = self._sim, self._rng
        await asyncio.sleep(rng.uniform(0.05, 0.3) * seconds)
        for _ in range(2 if self._rotating else 0):
            await sim.on(OPERATOR, self._back_up())
            await asyncio.sleep(0.5)
        for _ in range(30):  # prefer a moment at which a ledger with entries is open
            if all(self._versions[ledger_id][-1].closed for ledger_id in sim.tap.confirmed.keys() & self._versions):
                await asyncio.sleep(0.1)
        rolled = await self._await_roll()
        backup = await sim.on(OPERATOR, self._back_up())
        if rng.random() < 0.7:
            await self._await_change([line.id for line in read_lines(backup) if isinstance(line, Ledger) and line.open])
        await asyncio.sleep(rng.uniform(0.02, 0.6) * seconds)
        if not await self._await_refill():  # that would be a second loss of the same replicas
            return
        if rolled is not None:
            sim.world.sometimes("restore: the backup began during a roll")
        if self._rights is not None:
            await self._rights.stop_changing()
        sim.world.note(OPERATOR, "restores the metadata")
        self._replicas.suspended = True
        await sim.on(OPERATOR, self._restore(backup))
        sim.world.feature("restore")
        if self._rotating is not None:
            await sim.on(OPERATOR, self._repeat("the backup", self._rotating.check_restored_store))
        if rolled is not None:
            await sim.on(OPERATOR, self._check_numbering())
        if rng.random() < 0.5:
            for name in filter(self._cluster.is_serving, self._cluster.names):
                self._nemesis.spawn(self._cluster.stop_bookie(name), f"stop {name}")
        if rng.random() < 0.3:  # an impatient operator
            self._clients.resume()
        for step in (self._roll_forward, self._resume_gc):
            await self._despite_crashes(step)
        if self._rights is not None:
            await self._rights.check()
        sim.world.note(OPERATOR, "has resumed garbage collection")
        self._replicas.suspended, self._nemesis.protected = False, bool(self.displaced)
        self._clients.resume()
        await asyncio.sleep(3)

    async def _await_refill(self) -> bool:
        """Stop the clients and return True, unless a bookie keeps refilling. Only `--restoring` waits."""
        if self._nemesis.refilling() and not self._sim.options.restoring:
            return False
        self._clients.suspend()
        self._nemesis.protected = True
        for _ in range(40):
            if not self._nemesis.refilling():
                return True
            await asyncio.sleep(0.5)
        self._nemesis.protected = False
        self._clients.resume()
        return False

    async def _despite_crashes(self, step: Callable[[], Awaitable[None]]) -> None:
        """Run a step until it completes. The faults that aim at compaction also hit a client that adopts a copy."""
        while True:
            with suppress(Died):
                return await self._sim.on(OPERATOR, step())

    async def finish(self) -> None:
        """A bookie that the operator did not wait for reports the restore when it returns. Review that report too."""
        if self._overruled:
            await self._sim.on(OPERATOR, self._resume_gc())

    async def _await_roll(self) -> int | None:
        """In half of the runs, wait for a stream to have two open segments, and return the older one's ledger id.

        That state lasts only milliseconds, so the clients are frozen to let the backup see it.
        """
        if self._streams is None or self._sim.world.rng_for("backups during rolls").random() < 0.5:
            return None
        checker = self._streams.checker
        rolled: asyncio.Future[int] = asyncio.get_running_loop().create_future()

        def check() -> None:
            for stream in checker.streams.values():
                if len(stream.segments) > 1 and not stream.segments[-2].completed and not rolled.done():
                    self._clients.freeze(BACKUP_SECONDS)
                    rolled.set_result(stream.segments[-2].ledger_id)

        checker.listeners.append(check)
        self._sim.world.forced.add(SPLIT_ROLL)
        await asyncio.wait([rolled], timeout=2)
        self._sim.world.forced.discard(SPLIT_ROLL)
        checker.listeners.remove(check)
        return rolled.result() if rolled.done() else None

    async def _await_change(self, ledger_ids: list[int]) -> None:
        """Wait some seconds for one of these ledgers to get another ensemble, which outdates the backup the most."""
        before = {ledger_id: self._versions[ledger_id][-1].ensembles for ledger_id in ledger_ids}
        for _ in range(12):
            if all(self._versions[ledger_id][-1].ensembles == ensembles for ledger_id, ensembles in before.items()):
                await asyncio.sleep(0.5)

    async def _repeat(self, step: str, attempt: Callable[[], Awaitable[T]]) -> T:
        """Repeat a step until it succeeds. Raises `Violation` if it fails although no fault has hit its requests."""
        hits = self._cluster.faults.hits
        while True:
            before = hits[OPERATOR]
            try:
                return await attempt()
            except BookKeeperError as error:
                if hits[OPERATOR] == before:
                    raise Violation(f"{step} failed, and no fault explains it: {error!r}") from error
            self._sim.world.sometimes(f"restore: {step} is repeated")
            await asyncio.sleep(0.5)

    async def _back_up(self) -> BytesIO:
        if self._rotating is not None:
            await self._repeat("the backup", self._rotating.take)
            return await self._rotating.choose()
        runtime = self._cluster.client_runtime(OPERATOR)

        async def attempt() -> BytesIO:
            async with self._cluster.client(runtime):
                driver, file = self._cluster.driver(OPERATOR), BytesIO()
                instance_id, layout = await driver.admin.instance_id(), await driver.layout.read()
                header = Header(instance_id=instance_id or "", time_ms=runtime.wall_ms(), layout=layout)
                await write_backup(driver, header, self._namespaces, file)
            self._sim.world.note(OPERATOR, "has backed up the metadata")
            return file

        return await self._repeat("the backup", attempt)

    async def _restore(self, backup: BytesIO) -> None:
        """Wipe the store under the running bookies, and repeat `metadata restore` until it has completed."""
        cluster, store, contents = self._cluster, self._cluster.store, verify(backup)
        cookies, ledgers, checkers = store.records(Table.COOKIES), store.records(Table.LEDGERS), store.on_change
        lines, runtime = list(read_lines(backup)), cluster.client_runtime(OPERATOR)

        def watch(_topic: Table, key: str, record: Record | None) -> None:
            if key == INSTANCE_ID and record is not None and record.data.decode() == contents.instance_id:
                store.transact(partial(self._correct, lines, cookies, ledgers))
                self._update_checkers(lines)
                store.on_change = follow

        def follow(topic: Table, key: str, record: Record | None) -> None:
            assert checkers is not None
            on_closed = self._sim.metadata.on_closed
            if topic is Table.LEDGERS and record and STREAM_MARK.encode() in record.data:
                marked = key in store.records(Table.MARKS)
                check = partial(check_adopted, self._sim.tap.promises, self._nemesis.damaged, marked=marked)
                self._sim.metadata.on_closed = None if int(key) in deleted else check
                self._sim.metadata.adopting = True
            checkers(topic, key, record)
            if topic is Table.LEDGERS and int(key) in deleted:  # adopted from a bookie that had not yet collected it
                self._sim.history.forget(int(key))
            self._sim.metadata.on_closed, self._sim.metadata.adopting = on_closed, False
            if key.endswith("/roll-forward/state") and record is not None and b'"done":true' in record.data:
                store.on_change = checkers
                self._rolled_forward(lines, deleted)

        async def attempt() -> None:
            if store.on_change is watch:  # otherwise only the response to the last request was lost
                driver = MemoryDriver(store, runtime, name=OPERATOR)
                try:
                    await driver.open()
                    await restore(runtime, driver, URI, backup, contents, access=self._access_copy(contents))
                finally:
                    await driver.close()

        deleted = set(filter(self._sim.history.is_deleted, self._versions))
        if self._streams is not None:
            self._streams.checker.store_lost()
        cluster.restore_metadata({topic: [] for topic in Table})
        store.on_change = watch
        if self._rotating is not None:
            await self._rotating.check_empty_store()
        await self._repeat("the restore", attempt)
        assert store.on_change is not watch, "the restore has not written the instance id"

    def _access_copy(self, backup: BackupInfo) -> AccessCopy | None:
        return None if self._rights is None else self._rights.access_copy(backup.instance_id)

    async def _check_numbering(self) -> None:
        """Check that sequence ids grow across a restored roll, for a reader that comes before rolling forward."""
        with suppress(BookKeeperError):
            async with self._cluster.client(self._cluster.client_runtime(OPERATOR)) as bk:
                namespace = namespace_of(self._sim, bk)
                for name in [each async for each in namespace.list(recursive=True)]:
                    segments = (await (await Stream.load(namespace.context, name)).segments.load()).segments
                    if sum(not each.completed for each in segments) < 2:
                        continue
                    last, least = await namespace.last(name), start_sequence_id(segments, segments[-2].number) + 1
                    if last.position.segment == segments[-1].number and last.sequence_id < least:
                        raise Violation(f"after a restored roll, {name} ends at sequence id {last.sequence_id}")

    async def _roll_forward(self) -> None:
        """Repeat `metadata roll-forward` until it succeeds, and interrupt some attempts."""
        cluster, forces = self._cluster, False
        while True:
            try:
                async with cluster.client(cluster.client_runtime(OPERATOR)) as bk:
                    driver = cluster.driver(OPERATOR)
                    absent = await absent_bookies(driver, RestoreRecords(driver, await driver.admin.instance_id()))
                    gone = [each for each in map(cluster.bookie_id, self._nemesis.damaged) if each in absent]
                    async with asyncio.timeout(self._rng.random() * 0.5 if self._rng.random() < 0.5 else None):
                        # Its own task, since a failed task group would turn the timeout into a cancellation.
                        return await asyncio.ensure_future(roll_forward(bk, without=gone if gone or forces else None))
            except UnreadableEntry:
                self._sim.world.sometimes("restore: an entry is unreadable")
                forces = bool(self._nemesis.damaged)
            except BookKeeperError as error:
                self._sim.world.note(OPERATOR, f"cannot roll forward: {error}")
            except TimeoutError:
                self._sim.world.sometimes("restore: rolling forward is interrupted")
            await asyncio.sleep(0.5)

    def _correct(self, lines: list[Line], cookies: Records, ledgers: Records, tx: Transaction) -> None:
        """Apply the manual's remedies for changed cookies, and for plain ledgers that the backup no longer describes.
        Those need a newer backup or a rebuild, for which the lost store stands in. Streams get no help."""
        for key, cookie in cookies.items():
            tx.put(Table.COOKIES, key, cookie.data)
        _, rebuilt = summarise(lines, URI)
        for line in (each for each in lines if isinstance(each, Ledger) and not (each.open and each.id in rebuilt)):
            if ledger_key(line.id) in ledgers and not self._is_usable(parse(line.data, line.id)):
                self._sim.world.note(OPERATOR, f"puts the newest metadata of ledger {line.id} back")
                tx.put(Table.LEDGERS, ledger_key(line.id), ledgers[ledger_key(line.id)].data)

    def _update_checkers(self, lines: list[Line]) -> None:
        sim, store = self._sim, self._cluster.store
        sim.metadata.restored(store)
        for ledger_id in self._versions:
            metadata = sim.metadata.current(ledger_id)
            if metadata is None or sim.history.is_deleted(ledger_id):
                sim.history.forget(ledger_id)
            elif not metadata.closed and ledger_id in sim.history.ledgers:
                sim.history.ledgers[ledger_id].closed = None
            for promises in sim.tap.promises.values() if metadata is None or not metadata.closed else ():
                promises.fenced.pop(ledger_id, None)  # a bookie that loses its disk cannot know of this fence

    def _rolled_forward(self, lines: list[Line], deleted: set[int]) -> None:
        for ledger_id in sorted(deleted):
            self._sim.history.forget(ledger_id)
        if self._streams is not None:
            roots = [line for line in lines if isinstance(line, TreeNode) and line.path.endswith("/<default>")]
            ids = {
                root.path[len(PATH) + 1 :].rpartition("/")[0]: root.stamp for root in roots if root.namespace == PATH
            }
            self._streams.checker.rolled_forward(ids)

    def _is_usable(self, saved: LedgerMetadata) -> bool:
        """Whether the cluster must cope with this metadata of a ledger by itself.

        For a plain ledger it need not if a writer or a recovery changed the last ensemble afterwards, or if an ack
        quorum has moved.
        """
        versions, is_plain = self._versions[saved.ledger_id], STREAM_MARK not in saved.custom_metadata
        start = next(
            at for at, each in enumerate(versions) if (each.state, each.ensembles) == (saved.state, saved.ensembles)
        )
        displaced: set[BookieId] = set()
        for before, now in zip(versions[start:], versions[start + 1 :], strict=False):
            if is_plain and not before.closed and before.last_ensemble != now.last_ensemble:
                return False
            for first, ensemble in saved.ensembles.items():
                displaced.update(old for old, new in zip(ensemble, now.ensembles[first], strict=True) if old != new)
        if displaced:
            if is_plain and (len(displaced) >= saved.ack_quorum or self._nemesis.damaged):
                return False
            self.displaced[saved.ledger_id] = displaced
            self._sim.world.sometimes(f"restore: a ledger that is {saved.state.name} again had moved")
        return True

    async def _resume_gc(self) -> None:
        """Wait until every bookie that can start has reported, and run `metadata resume-gc --force`."""
        cluster = self._cluster

        async def attempt() -> None:
            async with cluster.client(cluster.client_runtime(OPERATOR)):
                driver = cluster.driver(OPERATOR)
                records = RestoreRecords(driver, await driver.admin.instance_id())
                while status := await records.status():
                    if set(status.unreported) <= set(map(cluster.bookie_id, self._nemesis.damaged)):
                        self._overruled |= bool(status.unreported)
                        with suppress(NoSuchRecord, RecordChanged):  # a bookie has ended or renewed the hold
                            await records.resume_gc(status.hold.version)
                            break
                    await asyncio.sleep(0.5)

        await self._repeat("resume-gc", attempt)
