"""A scripted cluster with a bucket."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from typing import Any, TypeVar

from bookkeeper.autorecovery.tiering.switching import enable
from bookkeeper.bucket.damage import request_scan
from bookkeeper.metadata.cluster_state.bookie_records import cluster_directory
from bookkeeper.metadata.cluster_state.tier_config import StoredTierConfig, TierConfig, Tuning
from bookkeeper.metadata.cluster_state.tier_record import LocalRetention, is_tiered, with_local_retention
from bookkeeper.metadata.cluster_state.tier_reports import BookieReport, bookie_reports
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.protocol import messages as m
from bookkeeper.protocol import v3
from tests.simulator.workloads.ledgers.programs import PASSWORD
from tests.simulator.workloads.simulation import SHORT_TIMEOUTS
from tests.simulator.world.disk import Volume
from tests.support.bookie import RawClient

from .healing import Healer, until
from .scenario import Scenario

T = TypeVar("T")

URL = "s3://history/cluster"
TUNING = Tuning(head_seconds=5.0, round_seconds=0.5, local_seconds=1.0, block_bytes=2000, part_bytes=6000)
KEEPING = replace(TUNING, local_seconds=3600.0)


def content(entry_id: int, size: int = 100) -> bytes:
    return (b"%d." % entry_id * size)[:size]


CONTENTS = [content(entry_id) for entry_id in range(100)]


class Tiered(Scenario):
    """Bookies, the autorecovery `healer`, and the client `bk` on the machine `c`. No checker observes them."""

    def __init__(
        self, bookies: int = 3, tuning: Tuning | None = TUNING, settings: Mapping[str, Any] | None = None, **client: Any
    ) -> None:
        """With a `tuning`, the script begins once the bucket is enabled."""
        super().__init__(1)
        self.create_cluster(bookies, settings, {**SHORT_TIMEOUTS, "readEntryTimeoutSec": 5, **client}, checked=False)
        self.time_limit = 150.0
        self.bucket = self.world.bucket(URL)
        self._tuning = tuning

    def play(self, script: Callable[[Tiered], Awaitable[T]]) -> T | None:
        async def main() -> T:
            self.healer = Healer(self, "h")
            await self.healer.start()
            self.bk = await self.connect("c")
            self.driver = self.cluster.driver("c")
            self.directory = await self.do(cluster_directory(self.driver))
            self.config = StoredTierConfig(self.driver.tree, self.directory)
            if self._tuning is not None:
                await self.enable(self._tuning)
            return await script(self)

        return self.execute(main)

    async def do(self, call: Awaitable[T]) -> T:
        """Run a call on the client's machine."""

        async def run() -> T:
            return await call

        return await self.on("c", run())

    async def enable(self, tuning: Tuning = TUNING) -> None:
        await self.do(enable(self.driver, self.bk, URL, tuning))

    async def configure(self, **changes: Any) -> TierConfig:
        return await self.do(self.config.update(lambda old: replace(old, **changes)))

    async def reports(self) -> dict[str, BookieReport]:
        return await self.do(bookie_reports(self.driver.tree, self.directory).read())

    async def eventually(self, condition: Callable[[], Awaitable[object]]) -> None:
        while not await condition():
            await asyncio.sleep(0.2)

    # --- ledgers ---

    async def write(self, count: int = 100, size: int = 100, quorums: tuple[int, int, int] = (3, 3, 2)) -> int:
        """Write and close a ledger, and return its id."""

        async def write() -> int:
            ensemble, write, ack = quorums
            writer = await self.bk.create_ledger(
                ensemble_size=ensemble, write_quorum=write, ack_quorum=ack, password=PASSWORD
            )
            await asyncio.gather(*(writer.append(content(entry_id, size)) for entry_id in range(count)))
            await writer.close()
            return writer.id

        return await self.do(write())

    async def uploaded(self, count: int = 100, size: int = 100, quorums: tuple[int, int, int] = (3, 3, 2)) -> int:
        ledger_id = await self.write(count, size, quorums)
        await self.eventually(lambda: self.is_tiered(ledger_id))
        return ledger_id

    async def evicted(self, count: int = 100, size: int = 100, quorums: tuple[int, int, int] = (3, 3, 2)) -> int:
        ledger_id = await self.uploaded(count, size, quorums)
        await until(lambda: not self.holders(ledger_id))
        return ledger_id

    def holders(self, ledger_id: int) -> list[str]:
        """Return the running bookies that have more of a ledger than its packed fence."""
        running = filter(self.cluster.is_serving, self.cluster.names)
        return [name for name in running if self.cluster.bookies[name].storage.has_record(ledger_id)]

    async def record(self, ledger_id: int) -> LedgerMetadata:
        return (await self.do(self.driver.ledgers.read(ledger_id, fresh=True))).value

    async def members(self, ledger_id: int) -> list[str]:
        return [bookie.partition(":")[0] for bookie in (await self.record(ledger_id)).last_ensemble[1]]

    async def is_tiered(self, ledger_id: int) -> bool:
        return is_tiered(await self.record(ledger_id))

    async def change(self, ledger_id: int, change: Callable[[LedgerMetadata], LedgerMetadata]) -> None:
        stored = await self.do(self.driver.ledgers.read(ledger_id, fresh=True))
        await self.do(self.driver.ledgers.write(ledger_id, change(stored.value), stored.version))

    async def retain(self, ledger_id: int, **retention: Any) -> None:
        await self.change(ledger_id, lambda old: with_local_retention(old, LocalRetention(ledger_id, **retention)))
        await self.do(request_scan(self.config))

    async def read_all(self, ledger_id: int) -> list[bytes]:
        async def read() -> list[bytes]:
            async with await self.bk.open_ledger(ledger_id, password=PASSWORD) as reader:
                return [bytes(entry.data) for entry in await reader.read(0, reader.last_add_confirmed)]

        return await self.do(read())

    async def ask(self, bookie: str, *requests: m.Request) -> list[Any]:
        """Send requests to a bookie one after another, and return the responses."""

        async def exchange() -> list[Any]:
            async with self._connected(bookie) as (client, _):
                return [
                    await (client.v2 if isinstance(request, m.BatchReadRequest) else client.v3)(request)
                    for request in requests
                ]

        return await self.do(exchange())

    async def status(self, bookie: str, request: m.Request) -> m.Status:
        (response,) = await self.ask(bookie, request)
        return m.Status(response.status)

    async def serves(self, bookie: str, request: m.Request) -> bool:
        return await self.status(bookie, request) is m.Status.EOK

    async def first_response(self, bookie: str, requests: list[m.ReadRequest]) -> Any:
        """Send requests on one connection without waiting, and return the response that arrives first."""

        async def exchange() -> Any:
            async with self._connected(bookie) as (client, transport):
                for txn_id, request in enumerate(requests):
                    transport.write(v3.encode_request(replace(request, txn_id=txn_id, version=m.V3)))
                return v3.decode_response(await client.body())

        return await self.do(exchange())

    @asynccontextmanager
    async def _connected(self, bookie: str) -> AsyncIterator[tuple[RawClient, Any]]:
        reader = asyncio.StreamReader()
        network = self.cluster.client_runtime("c").network
        transport, _ = await network.connect(bookie, 3181, lambda: asyncio.StreamReaderProtocol(reader), timeout=5)
        with closing(transport):
            yield RawClient(reader, transport), transport

    # --- disks and objects ---

    def has_file(self, bookie: str, path: str) -> bool:
        return self.cluster.client_runtime(bookie).files.exists(path)

    def limit_disk(self, bookie: str, root: str, size: int | None) -> None:
        """Put a directory on a volume of this size, or else on one that it nearly fills."""
        disk = self.cluster.machine(bookie).disk
        volume = disk.volumes.setdefault(root, Volume(1 << 40))
        volume.size = size or int((volume.size - disk.free_bytes(root)) / 0.97)

    def corrupt(self, key: str) -> None:
        """Change an object's first byte."""
        stored = self.bucket.objects[key]
        self.bucket.objects[key] = stored._replace(data=bytes([stored.data[0] ^ 1]) + stored.data[1:])

    def keys_of(self, ledger_id: int) -> list[str]:
        return sorted(key for key in self.bucket.objects if key.startswith(f"ledgers/{ledger_id:019}/"))
