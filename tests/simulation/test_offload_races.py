"""Offload jobs, retention, truncation and deletion race on their own machines, and are interrupted at random.

The stream never has a gap, every retained copy has its file, and no offloaded record expires before the user has chosen
that. Once the stream is deleted with its files, no listed file is left.
"""

import asyncio
import random
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

from bookkeeper import BookKeeperError, Position, TruncatedError
from bookkeeper.streams.reading.segment_list import missing_ids, retained
from bookkeeper.streams.stream import Stream
from tests.simulator.workloads.simulation import Simulation
from tests.simulator.workloads.streams.base import namespace_on
from tests.support.archives import write_file
from tests.support.scale import scaled

SECONDS = 12


class Race:
    def __init__(self, seed, archive):
        self.rng, self.archive, self.numbers = random.Random(seed), archive, count()
        self.may_expire, self.truncated_before = False, 0
        self.listed = {}
        """The file of each segment that a reader has found in the index."""

    async def write(self, ns):
        async with ns.open_writer("a") as writer:
            await writer.append(b"%d" % next(self.numbers))

    async def offload(self, ns):
        await asyncio.sleep(self.rng.choice((0, 1, 3)))
        stream = await Stream.load(ns.context, "a")
        segments = [each for each in retained((await stream.segments.load()).segments) if each.completed]
        done = await stream.offloads.load()
        for segment in self.rng.sample(segments, len(segments)):  # as parallel tasks finish
            if segment.number not in done:
                await stream.offloads.add(await write_file(stream, segment, self.archive), stream.records.incarnation)
        if self.rng.random() < 0.5:
            await stream.release_offloaded(segments[:-1])

    async def purge(self, ns):
        await ns.purge("a")

    async def operate(self, ns):
        await asyncio.sleep(self.rng.uniform(2, 8))
        if self.rng.random() < 0.5:
            self.may_expire = True
            await ns.update_policy("a", offloaded_files="delete")
        elif self.listed:
            number = self.rng.choice(sorted(self.listed))
            self.truncated_before = max(self.truncated_before, number)
            await ns.truncate("a", Position(number, 0, 0), delete=True)

    async def check(self, ns):
        stream = await Stream.load(ns.context, "a")
        earlier = list(self.listed)
        assert missing_ids(await stream.history.segments()) == []
        copies = await stream.offloads.load()
        self.listed |= {number: Path(copy.uri) for number, copy in copies.items()}
        if not self.may_expire:
            assert {number for number in earlier if number >= self.truncated_before} <= copies.keys()
            assert all(path.exists() for path in self.listed.values())
        with suppress(TruncatedError):  # retention has overtaken the reader
            async with ns.open_reader("a", tail=False, recover_abandoned=False) as reader:
                read = [record.sequence_id async for record in reader]
            assert read == [*range(read[0], read[-1] + 1)] if read else True

    async def repeat(self, program, ns, until):
        while ns.context.runtime.now() < until:
            limit = self.rng.random() * 0.05 if program != self.check and self.rng.random() < 0.3 else None
            with suppress(TimeoutError, *([] if program == self.check else [BookKeeperError])):
                async with asyncio.timeout(limit):
                    await program(ns)
            await asyncio.sleep(self.rng.random() * 0.5)

    async def finish(self, ns):
        await self.check(ns)
        assert [each.findings async for each in ns.verify("a") if each.findings] == []
        await ns.delete("a", offloaded_files="delete")
        assert not any(path.exists() for path in self.listed.values())


@pytest.mark.parametrize("seed", range(scaled(4, 200)))
def test_no_race_leaves_a_gap_or_loses_a_file(seed, tmp_path):
    sim, race = Simulation(seed), Race(seed, tmp_path)
    sim.create_cluster(3, {"flushInterval": 60_000}, checked=False)

    async def run(name, program):
        ns = await namespace_on(sim, name)
        await sim.on(name, race.repeat(program, ns, ns.context.runtime.now() + SECONDS))

    async def main():
        ns = await namespace_on(sim, "operator")
        await sim.on("operator", ns.create("a"))
        await sim.on("operator", ns.add_archive(str(tmp_path)))
        await sim.on("operator", ns.update_policy("a", max_age=race.rng.choice((0.5, 2))))
        programs = race.write, race.offload, race.offload, race.purge, race.purge, race.operate, race.check
        await asyncio.gather(*(run(f"c{number}", each) for number, each in enumerate(programs)))
        await sim.on("operator", race.finish(ns))

    sim.execute(main)
    assert race.listed, "nothing was offloaded"
