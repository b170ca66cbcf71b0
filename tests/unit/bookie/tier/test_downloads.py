"""Readers share downloads, and do not evict each other's blocks (TI-3)."""

import asyncio
from contextlib import closing
from types import SimpleNamespace

import pytest

from bookkeeper.bookie.stats import TierStats
from bookkeeper.bookie.tier.downloads import Downloads
from bookkeeper.bookie.tier.framed import FramedEntries
from bookkeeper.bookie.tier.records import Uploaded
from bookkeeper.bucket.index import Block, Index
from bookkeeper.bucket.keys import Upload
from bookkeeper.metadata.ledger_metadata import LedgerMetadata
from bookkeeper.protocol.availability import decode_availability, encode_all_except
from bookkeeper.protocol.checked_entries import join_entries, split_entries
from bookkeeper.protocol.stripe import EVERY_ENTRY, Stripe
from tests.simulator.world.world import World

MIB = 1 << 20
BLOCKS, BLOCK_ENTRIES = 24, 4


class FakeBucket:
    """Uploads of `BLOCKS` blocks that count as 1 MiB each."""

    def __init__(self):
        self.requests = []

    async def read_index(self, upload):
        blocks = [Block(n * BLOCK_ENTRIES, BLOCK_ENTRIES, n // 16, n % 16 * MIB, MIB, MIB, 0) for n in range(BLOCKS)]
        return Index(upload, uploaded(upload.ledger_id).metadata, blocks)

    async def read_blocks(self, _index, blocks):
        self.requests.append(len(blocks))
        await asyncio.sleep(0.03)
        return [b""] * len(blocks)


def uploaded(ledger_id):
    metadata = LedgerMetadata(ledger_id, 1, 1, 1, {0: ("b:1",)}).close(BLOCKS * BLOCK_ENTRIES - 1, 0)
    return Uploaded(metadata, Upload(ledger_id, "token"), None, 0.0)


def replay(ledger_ids, limit):
    """Read the ledgers concurrently, entry by entry, and return the number of blocks in each request."""
    world, bucket = World(1), FakeBucket()
    runtime = world.machine("b").start()

    async def read(downloads, ledger):
        for entry_id in range(BLOCKS * BLOCK_ENTRIES):
            block = await downloads.block_with(ledger, entry_id)
            assert downloads.memory.used <= limit
            if entry_id == block.end - 1:
                downloads.finish(ledger, block)
            await asyncio.sleep(0.05)

    async def main():
        downloads = Downloads(runtime, SimpleNamespace(bucket=lambda: bucket), TierStats(), limit)
        await asyncio.gather(*(read(downloads, uploaded(each)) for each in ledger_ids))
        await downloads.close()

    with closing(world):
        world.run(main())
    return bucket.requests


def test_a_sequential_reader_gets_ranges_after_its_first_blocks():
    requests = replay([1], 256 * MIB)
    assert (requests[0], max(requests), sum(requests)) == (1, 4, BLOCKS)
    assert len(requests) < BLOCKS // 2


def test_readers_of_one_ledger_share_its_downloads():
    assert sum(replay([1] * 5, 256 * MIB)) == BLOCKS


@pytest.mark.parametrize(("readers", "limit"), [(12, 256), (12, 8), (200, 256), (200, 64)])
def test_concurrent_readers_download_little_more_than_is_stored(readers, limit):
    assert sum(replay(range(readers), limit * MIB)) <= 1.2 * readers * BLOCKS


@pytest.mark.parametrize(
    ("first", "count", "size", "stripe", "expected"),
    [
        (10, 100, 1000, EVERY_ENTRY, range(10, 20)),
        (12, 3, 1000, EVERY_ENTRY, range(12, 15)),
        (12, 100, 12, EVERY_ENTRY, range(12, 14)),
        (12, 100, 0, EVERY_ENTRY, [12]),
        (12, 100, 1000, Stripe(3, (0, 1)), [12, 13, 15, 16, 18, 19]),
        (12, 100, 18, Stripe(3, (0, 1)), [12, 13, 15]),
    ],
)
def test_a_run_keeps_its_limits(first, count, size, stripe, expected):
    block = FramedEntries(10, 10, join_entries([b"%d" % each for each in range(10, 20)]))
    body, found = block.run(first, count, size, stripe)
    assert ([*map(int, split_entries(body, 100))], found) == ([*expected], len(expected))


def test_the_list_of_a_tiered_ledger_omits_only_its_losses():
    assert list(decode_availability(encode_all_except(8, [0, 3, 4, 7, 9]))) == [1, 2, 5, 6]
    assert decode_availability(encode_all_except(2**33, ())).count == 2**33
    assert decode_availability(encode_all_except(0, ())).count == 0
