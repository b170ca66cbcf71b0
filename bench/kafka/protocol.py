"""The same Kafka client on our broker and on warm Apache Kafka, with synced and with default topics.

    python -m bench.kafka.protocol --rounds 3 --warm 60
    python -m bench.kafka.protocol --alone               without Kafka
    python -m bench.kafka.protocol --only "1 KB" --python /usr/bin/python3.11

Both clusters run throughout, and each workload alternates between them. Prints medians, and the median and range of the
paired ratios. A ratio above 1 is in our favour. Server CPU includes the bookies.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient

from bookkeeper.broker import BrokerConfiguration

from .. import processor_time
from . import brokers
from .__main__ import bookies, command
from .processes import run
from .rows import P50, RATE

OURS, OTHER_PYTHON, SYNCED, DEFAULT = "ours", "other-python", "synced", "default"
FILLER_BYTES = 900_000


class Workload(NamedTuple):
    name: str
    figure: str
    client: str
    what: str
    size: int = 100


WORKLOADS = (
    Workload("Produce in batches, 100 B", RATE, "confluent", "write"),
    Workload("Produce in batches, 1 KB", RATE, "confluent", "write", 1024),
    Workload("Produce one record at a time, p50", P50, "confluent", "alone"),
    Workload("Consume at the tail, 100 B", RATE, "confluent", "follow"),
    Workload("Produce to consume at 1,000/s, p50", P50, "aiokafka", "tail"),
    Workload("Consume a backlog, 100 B", RATE, "confluent", "read"),
    Workload("Consume a backlog, 1 KB", RATE, "confluent", "read", 1024),
)


class Sample(NamedTuple):
    value: float
    cpu_us: float
    """Server CPU time per record."""


class System(NamedTuple):
    name: str
    servers: str
    pids: Sequence[int]

    def measure(self, work: Workload, label: str, seconds: float) -> Sample:
        topic = self.topic(work, label)
        words = [self.servers, work.client, work.what, "--topic", topic, "--size", work.size, "--seconds", seconds]
        if work.what == "read" and self.name in (OURS, OTHER_PYTHON):
            self._displace_tail_cache()
        before = self._cpu()
        found = run("-m", "bench.kafka.theirs", *map(str, words), *["--sync"] * (self.name == SYNCED))
        sample = Sample(found[work.figure], (self._cpu() - before) / found["total"] * 1e6)
        os.sync()  # unsynced writes must not slow the next system down
        print(f"{label}, {work.name}, {self.name}: {sample.value:,.2f}, {sample.cpu_us:.2f} µs", file=sys.stderr)
        return sample

    def topic(self, work: Workload, label: str) -> str:
        return f"{self.name}-{label}-{'write' if work.what == 'read' else work.what}-{work.size}"

    def _displace_tail_cache(self) -> None:
        """Fill our broker's cache with another topic, so that all of a backlog comes from the bookies."""
        producer = Producer({"bootstrap.servers": self.servers})
        for _ in range(BrokerConfiguration().tail_cache_bytes // FILLER_BYTES + 1):
            producer.produce("filler", bytes(FILLER_BYTES))
        producer.flush()

    def delete(self, label: str, workloads: Sequence[Workload]) -> None:
        admin = AdminClient({"bootstrap.servers": self.servers})
        for deletion in admin.delete_topics(list({self.topic(work, label) for work in workloads})).values():
            deletion.result(60)

    def _cpu(self) -> float:
        return sum(map(processor_time.of_process, self.pids))


@contextmanager
def broker(
    uri: str, python: str | None = None, options: Sequence[str] = ()
) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Our broker with its default settings and these command-line options, and its address."""
    words = [*command(python), "broker", "--uri", uri, "--port", "0", "--log-level", "ERROR"]
    with subprocess.Popen([*words, *options], stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            if not (servers := process.stdout.readline().strip().partition("=")[2]):
                raise RuntimeError("our broker did not start")
            yield process, servers
        finally:
            process.kill()


def _descendants(pid: int) -> list[int]:
    children = [int(each) for path in Path(f"/proc/{pid}/task").glob("*/children") for each in path.read_text().split()]
    return [each for child in children for each in (child, *_descendants(child))]


def table(samples: Mapping[tuple[Workload, str], Sequence[Sample]], names: Sequence[str]) -> Iterator[str]:
    ratios = [f"Ratio to {name}" for name in names[1:]]
    columns = ["Workload", "Ours", *(f"Kafka, {name}" for name in names[1:]), *ratios, "Server CPU per record, µs"]
    yield f"| {' | '.join(columns)} |"
    yield "|---" * len(columns) + "|"
    for work in dict.fromkeys(work for work, _ in samples):
        values = [[sample.value for sample in samples[work, name]] for name in names]
        cells = [("{:,.0f}/s" if work.figure == RATE else "{:.2f} ms").format(statistics.median(v)) for v in values]
        for theirs in values[1:]:
            paired = [a / b if work.figure == RATE else b / a for a, b in zip(values[0], theirs, strict=True)]
            cells.append(f"{statistics.median(paired):.2f} ({min(paired):.2f}-{max(paired):.2f})")
        cpu = (statistics.median(sample.cpu_us for sample in samples[work, name]) for name in names)
        yield f"| {work.name} | {' | '.join(cells)} | {', '.join(f'{each:.1f}' for each in cpu)} |"


def chosen(text: str) -> list[Workload]:
    """Return the workloads with this text in their name, and those that write their backlogs."""
    backlogs = {("write", work.size) for work in WORKLOADS if text in work.name and work.what == "read"}
    return [work for work in WORKLOADS if text in work.name or (work.what, work.size) in backlogs]


def warm_up(kafka: System, workloads: Sequence[Workload], seconds: float) -> None:
    """A JVM compiles code by the number of requests, so small ones get the time, even if they are not measured."""
    workloads = [work for work in WORKLOADS if work in workloads or work.figure == P50]
    for work in workloads:
        kafka.measure(work, "warm", seconds * (0.4 if work.figure == P50 else 0.05))
    kafka.delete("warm", workloads)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2.0, help="of each measurement, after 1 s of warm-up")
    parser.add_argument("--warm", type=float, default=60.0, help="seconds of all workloads on Kafka before the first")
    parser.add_argument("--alone", action="store_true", help="without Kafka")
    parser.add_argument("--only", default="", metavar="TEXT", help="only the workloads with this text in their name")
    parser.add_argument("--python", help="also run our servers on this build of the same Python version")
    arguments = parser.parse_args()
    if not (workloads := chosen(arguments.only)):
        parser.error(f"--only matches none of: {'; '.join(work.name for work in WORKLOADS)}")
    samples: dict[tuple[Workload, str], list[Sample]] = defaultdict(list)
    pythons = {OURS: None} | ({OTHER_PYTHON: arguments.python} if arguments.python else {})
    systems: list[System] = []

    def new_processes() -> list[int]:
        return [pid for pid in _descendants(os.getpid()) if all(pid not in system.pids for system in systems)]

    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-kafka-")))
        for name, python in pythons.items():
            uri = stack.enter_context(bookies(directory / name, python=python))
            systems.append(System(name, stack.enter_context(broker(uri, python))[1], new_processes()))
        if not arguments.alone:
            servers = stack.enter_context(brokers.running(directory / "kafka", sync=False))
            systems += [System(name, servers, new_processes()) for name in (SYNCED, DEFAULT)]
            warm_up(systems[-2], workloads, arguments.warm)
        for label in map(str, range(arguments.rounds)):
            for work in workloads:
                for system in systems:
                    samples[work, system.name].append(system.measure(work, label, arguments.seconds))
            for system in systems:
                system.delete(label, workloads)
    kafka = [system.name for system in systems[len(pythons) :]]
    for name, python in pythons.items():
        print(f"Our servers on {python or sys.executable}:", *table(samples, [name, *kafka]), sep="\n")
    print(f"load average: {os.getloadavg()[1]:.1f}")


if __name__ == "__main__":
    main()
