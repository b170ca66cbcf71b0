"""What the wire formats cost: microseconds of CPU for one operation.

    python bench/protocol.py [--size 100] [--count 2000] [--rounds 15] [--ledgers 1] [--uneven] [--json]

Each stage handles `count` entries of `size` payload bytes; the best of all rounds counts, because a busy machine can
only make a round slower. `--ledgers` spreads the adds over so many ledgers, one after the other. `--uneven` gives
the ledgers different ages and varies the sizes by half.
"""

from __future__ import annotations

import argparse
import gc
import json
import random
import time
from collections.abc import Callable, Iterator

from bookkeeper.protocol import codec
from bookkeeper.protocol.digest import digest_for, master_key
from bookkeeper.protocol.frames import FrameSplitter
from bookkeeper.protocol.messages import V2, V3
from bookkeeper.types import DigestType

Stage = tuple[str, Callable[[], object]]
FIRST_LEDGER = 4660
FIRST_ENTRY = 50_000
FIRST_TXN = 100_000
KEY = master_key(b"")


def stages(size: int, count: int, ledgers: int, uneven: bool = False) -> Iterator[Stage]:
    """Name and work of each stage, in the order in which an entry meets them."""
    rng = random.Random(1)
    ages = [rng.getrandbits(rng.randint(1, 28)) if uneven else FIRST_ENTRY for _ in range(ledgers)]
    sizes = [rng.randint(size // 2, size * 3 // 2) if uneven else size for _ in range(count)]
    adds = [(FIRST_LEDGER + n % ledgers, ages[n % ledgers] + n // ledgers, bytes(sizes[n])) for n in range(count)]
    yield from _digest_stages(size, count)
    for version in (V2, V3):
        for name, work in _codec_stages(version, adds):
            yield f"v{version} {name}", work


def _digest_stages(size: int, count: int) -> Iterator[Stage]:
    payload = bytes(size)
    numbers = range(count)
    for kind in DigestType:
        digest = digest_for(kind, b"")
        entries = [digest.package(FIRST_LEDGER, n, n - 1, n * size, payload) for n in numbers]
        body = b"".join(len(entry).to_bytes(4, "big") + entry for entry in entries)
        package, verify, verify_batch = digest.package, digest.verify, digest.verify_batch
        yield f"{kind.name}: package", lambda: [package(FIRST_LEDGER, n, n - 1, n * size, payload) for n in numbers]  # noqa: B023
        yield f"{kind.name}: verify", lambda: [verify(FIRST_LEDGER, n, entries[n]) for n in numbers]  # noqa: B023
        yield f"{kind.name}: verify in a batch", lambda: verify_batch(FIRST_LEDGER, 0, body)  # noqa: B023


def _codec_stages(version: int, adds: list[tuple[int, int, bytes]]) -> Iterator[Stage]:
    encode = codec.AddEncoder(version, KEY, digest_for(DigestType.CRC32C, b"")).encode
    split, count = FrameSplitter().feed, len(adds)

    def encode_adds() -> list[bytes]:
        return [encode(ledger_id, entry_id, entry_id - 1, 1000, payload) for ledger_id, entry_id, payload in adds]

    requests = b"".join(encode_adds())
    batch = codec.decode_adds(split(requests), 0, count)
    assert batch is not None
    assert len(batch) == count
    acks = codec.encode_add_responses(batch)
    read_requests = codec.encode_read_requests(version, FIRST_LEDGER, batch.entry_ids, FIRST_TXN)
    reads = codec.decode_reads(split(read_requests), 0, count)
    assert reads is not None
    assert len(reads) == count
    responses = codec.encode_read_responses(reads, batch.entries, FIRST_ENTRY)
    yield "client: package and encode adds", encode_adds
    yield "bookie: decode adds", lambda: codec.decode_adds(split(requests), 0, count)
    yield "bookie: encode acks", lambda: codec.encode_add_responses(batch)
    yield "client: decode acks", lambda: codec.split_acks(version, split(acks))
    yield "client: encode reads", lambda: codec.encode_read_requests(version, FIRST_LEDGER, batch.entry_ids, FIRST_TXN)
    yield "bookie: decode reads", lambda: codec.decode_reads(split(read_requests), 0, count)
    yield "bookie: encode read responses", lambda: codec.encode_read_responses(reads, batch.entries, FIRST_ENTRY)
    yield "client: decode read responses", lambda: codec.decode_read_responses(version, split(responses), 0)


def measure(size: int, count: int, rounds: int, ledgers: int, uneven: bool = False) -> dict[str, float]:
    """Microseconds for one entry in each stage."""
    costs = {}
    for name, work in stages(size, count, ledgers, uneven):
        best = float("inf")
        for _ in range(rounds):
            gc.collect()
            started = time.process_time()
            work()
            best = min(best, time.process_time() - started)
        costs[name] = round(best / count * 1e6, 3)
    return costs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--size", type=int, default=100, help="payload bytes")
    parser.add_argument("--count", type=int, default=2000, help="entries in a round")
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--ledgers", type=int, default=1)
    parser.add_argument("--uneven", action="store_true", help="vary ids and sizes")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    arguments = parser.parse_args()
    costs = measure(arguments.size, arguments.count, arguments.rounds, arguments.ledgers, arguments.uneven)
    if arguments.json:
        print(json.dumps({"unit": "us", "compiled": codec.COMPILED, **vars(arguments), "costs": costs}))
        return
    for name, cost in costs.items():
        print(f"{name:36} {cost:8.3f} us")


if __name__ == "__main__":
    main()
