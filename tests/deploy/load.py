"""Runs `kafka_load` on a host, and follows its events."""

import json
import os
import signal
import sys
import time
from functools import partial

from tests.chaos.process import until

from . import kafka_load
from .kafka_load import GROUPS, PARTITIONS, Record, summary, violations


class Load:
    """An idempotent producer and a dynamic and a static consumer on one host. It can be started again, as a new run."""

    def __init__(self, host, servers):
        self._host, self._servers, self._run = host, servers, 0
        self._epoch_bumps = []
        self.acknowledged, self.consumed = {}, set()
        """`acknowledged` maps each record to the time and the latency of its acknowledgement."""

    def start(self):
        self._run += 1
        self._process = self._host.spawn(f"load{self._run}", *self._command("produce", self._run))
        self._position, self._finished, self._sent_at = 0, False, [0.0] * PARTITIONS
        self._consumed_by = {group: set() for group in GROUPS}

    def _command(self, action, *arguments):
        return sys.executable, "-I", kafka_load.__file__, action, self._servers, *arguments

    def _events(self, output):
        for line in output.splitlines():
            assert line.startswith("["), f"the Kafka client failed:\n{output[output.index(line) :][:100_000]}"
            event, *fields = json.loads(line)
            yield event, fields

    def _update(self):
        with self._process.log.open("rb") as log:
            log.seek(self._position)
            lines, newline, _ = log.read().rpartition(b"\n")
        self._position += len(lines + newline)
        for event, fields in self._events(lines.decode()):
            if event == "acknowledged":
                record, at, latency = Record(*fields[0]), *fields[1:]
                self.acknowledged[record] = at, latency
                self._sent_at[record.partition] = at - latency
            elif event == "consumed":
                self.consumed.add(record := Record(*fields[0]))
                self._consumed_by[fields[1]].add(record[:2])
            elif event == "bumped":
                self._epoch_bumps += fields
            self._finished |= event == "finished"

    async def _until(self, condition, what):
        def check():
            self._update()
            assert self._process.running, "the Kafka client has exited"
            return condition()

        await until(check, what)

    async def progress(self):
        """Wait until every partition has acknowledged a record that was sent after this call."""
        now = time.time()
        await self._until(lambda: min(self._sent_at) > now, "an acknowledgement from every partition")

    def slowest(self, since):
        """Return the longest latency of the records that were acknowledged after a time."""
        return max((latency for at, latency in self.acknowledged.values() if at > since), default=0)

    async def finish(self):
        """Stop producing, and wait until every record is acknowledged and each group has consumed it."""
        os.kill(self._process.pid, signal.SIGTERM)
        await self._until(lambda: self._finished, "the remaining acknowledgements")
        own = {record[:2] for record in self.acknowledged if record.run == self._run}
        for group, consumed in self._consumed_by.items():
            await self._until(partial(own.issubset, consumed), f"the {group} member to consume every record")
        await self.kill()

    async def kill(self):
        await self._process.kill()
        self._update()

    def forget(self, records):
        """Stop expecting records that were allowed to be lost, and those that were consumed but never acknowledged."""
        self.acknowledged = {record: times for record, times in self.acknowledged.items() if record not in records}
        self.consumed.intersection_update(self.acknowledged)

    async def stored(self):
        """Return the topic's records, with each partition's in order."""
        return [Record(*fields[0]) for _, fields in self._events((await self._host.run(*self._command("read"))).stdout)]

    async def verify(self):
        faults = violations(await self.stored(), self.acknowledged, self.consumed)
        assert not faults, f"{summary(faults)}; the producer's epoch bumps: {self._epoch_bumps}"
