"""A client process: ledger writers with tailing readers, and a writer that competes for a stream.

Calls may fail with a `BookKeeperError`; the client then continues with a new ledger or writer. Any other exception ends
the process, which fails the campaign. The rate is low, so that faults rather than load decide what happens.
"""

import asyncio
import contextlib
import logging
import random
import sys
import time
import uuid
from pathlib import Path

import bookkeeper
from bookkeeper import BookKeeperError

from . import reverts
from .history import History, payload

log = logging.getLogger("workload")
NAMESPACE = "/streams"


class Appender:
    """Appends to one ledger or stream writer, and records each acknowledgement."""

    def __init__(self, history, process, handle, stream=None):
        self._history, self.handle, self._stream = history, handle, stream
        self.name = f"{process}/{uuid.uuid4().hex[:12]}"
        self.count = 0

    async def append(self, count):
        numbers = range(self.count, self.count + count)
        self.count += count
        for outcome in await asyncio.gather(*map(self._append, numbers), return_exceptions=True):
            if outcome is not None:
                raise outcome

    async def _append(self, number):
        result = await self.handle.append_nowait(payload(self.name, number))
        if self._stream is not None:
            self._history.record("record", self._stream, self.name, number, str(result))
        else:
            assert result == number
            self._history.record("confirmed", self.handle.id, number + 1)


@contextlib.asynccontextmanager
async def new_ledger(client, history, quorums, process="operator"):
    ensemble, write, ack = quorums
    ledger = await client.create_ledger(ensemble_size=ensemble, write_quorum=write, ack_quorum=ack)
    appender = Appender(history, process, ledger)
    history.record("created", ledger.id, appender.name)
    try:
        yield appender
    finally:
        with contextlib.suppress(BookKeeperError):
            await ledger.close()
        history.record("ended", ledger.id)


async def write_bursts(appender, rng, bursts):
    for _ in range(bursts):
        await appender.append(rng.randint(1, 12))
        await asyncio.sleep(rng.uniform(0, 0.8))


async def write_ledger(client, history, process, rng, quorums):
    async with new_ledger(client, history, quorums, process) as appender:
        reader = asyncio.create_task(tail(client, history, appender))
        try:
            await write_bursts(appender, rng, rng.randint(0, 80))
            await appender.handle.close()
            history.record("closed", appender.handle.id, appender.count)
        finally:
            reader.cancel()
            with contextlib.suppress(asyncio.CancelledError, BookKeeperError):
                await reader


async def tail(client, history, appender):
    async with client.open_ledger(appender.handle.id) as reader, contextlib.aclosing(reader.tail()) as entries:
        count = 0
        async for entry in entries:
            if entry.data != payload(appender.name, count):
                history.record("violation", f"a tailing reader got a wrong entry {count} of ledger {reader.id}")
            count += 1
            history.record("confirmed", reader.id, count)


async def write_stream(namespace, history, process, rng):
    name = f"events-{int(time.monotonic()) // 120}"
    writer = await namespace.open_writer(name, create=True, lock_timeout=30)
    try:
        appender = Appender(history, process, writer, name)
        await write_bursts(appender, rng, rng.randint(1, 12))
        if rng.random() < 0.3:
            await writer.roll()
        await write_bursts(appender, rng, rng.randint(0, 12))
        if rng.random() < 0.5:
            await writer.close()
    finally:
        await writer.abort()


async def repeat(step, *arguments):
    while True:
        try:
            await step(*arguments)
        except BookKeeperError as error:
            log.warning("%s: %r", step.__name__, error)
            await asyncio.sleep(1)


async def main(process, uri, protocol, path, seed):
    history, rng = History(Path(path)), random.Random(seed)
    config = bookkeeper.ClientConfiguration.from_mapping({"protocol": protocol})

    async def session():
        async with (
            bookkeeper.connect(uri, config=config) as client,
            bookkeeper.open_namespace(NAMESPACE, client=client) as namespace,
            asyncio.TaskGroup() as tasks,
        ):
            tasks.create_task(repeat(write_stream, namespace, history, process, rng))
            for quorums in ((3, 3, 2), (3, 2, 2)):
                tasks.create_task(repeat(write_ledger, client, history, process, rng, quorums))

    await repeat(session)


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    reverts.apply()
    asyncio.run(main(*sys.argv[1:]))
