"""Appends with the released API alone, so that every checkout gets the same load. Prints the number of entries.

Arguments: the URI, seconds, the entry size, the number of ledgers, the protocol, and how many consecutive entries go to
one ledger.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections import deque
from itertools import cycle, islice

import bookkeeper
from bookkeeper.errors import BackpressureError
from bookkeeper.runtime import Runtime
from bookkeeper.runtime.real import run

BATCH, BATCHES_IN_FLIGHT = 64, 78


async def main(runtime: Runtime) -> None:
    uri, seconds, size, ledgers, protocol, consecutive = sys.argv[1:]
    config, payload = bookkeeper.ClientConfiguration.from_mapping({"protocol": protocol}), bytes(int(size))
    runtime.keep_freed_memory()
    async with bookkeeper.connect(uri, config=config, runtime=runtime) as client:
        creating = (client.create_ledger(ensemble_size=3, write_quorum=3, ack_quorum=2) for _ in range(int(ledgers)))
        writers = await asyncio.gather(*creating)
        order = cycle([writer for writer in writers for _ in range(int(consecutive))])
        in_flight: deque[list[asyncio.Future[int]]] = deque()
        end = runtime.now() + float(seconds)
        while runtime.now() < end:
            in_flight.append(batch := [])
            for writer in islice(order, BATCH):
                try:
                    batch.append(writer.append_nowait(payload))
                except BackpressureError:  # the writer's limit is lower while a connection is congested
                    await writer.append(payload)
            for future in reversed(in_flight.popleft()) if len(in_flight) == BATCHES_IN_FLIGHT else ():
                await future
        await asyncio.gather(*(writer.close(drain=True) for writer in writers))
    print(json.dumps({"total": sum(writer.last_add_confirmed + 1 for writer in writers)}))


if __name__ == "__main__":
    run(main)
