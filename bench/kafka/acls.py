"""Produce and fetch with 1,000 ACLs and with none.

    python -m bench.kafka.acls

Two brokers share three bookies, and each workload alternates between them. One has an authorizer, and the client is no
super user there. Prints medians, and the median and range of the paired ratios. CPU time is the broker's alone.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import tempfile
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path

import bookkeeper
from bookkeeper.streams.opening import open_namespace
from bookkeeper.streams.topics.acls import Acl, Acls, Operation, PatternType, Permission, ResourceType

from .__main__ import bookies
from .protocol import Sample, System, Workload, broker
from .rows import RATE

WORKLOADS = (
    Workload("Produce in batches, 100 B", RATE, "confluent", "write"),
    Workload("Consume those records", RATE, "confluent", "read"),
    Workload("Produce one record at a time", RATE, "confluent", "alone"),
)
CLIENT = "User:ANONYMOUS"


async def store_acls(uri: str, count: int) -> None:
    """Store the two ACLs that the client needs, among others of all kinds, half of which also name it."""
    acls = [
        Acl(CLIENT, Operation.ALL, ResourceType.TOPIC, "acls-", PatternType.PREFIXED),
        Acl(CLIENT, Operation.READ, ResourceType.GROUP, "bench"),
    ]
    for n in range(count - len(acls)):
        principal, name = (CLIENT, f"acls-{'x' * (n % 40)}-{n}") if n % 2 else (f"User:team{n}", "acls-")
        pattern = PatternType.PREFIXED if n % 3 else PatternType.LITERAL
        operation, permission = (
            Operation.READ if n % 5 else Operation.WRITE,
            Permission.ALLOW if n % 7 else Permission.DENY,
        )
        acls.append(Acl(principal, operation, ResourceType.TOPIC, name, pattern, permission))
    async with bookkeeper.connect(uri) as client, open_namespace("/acls", client=client, create=True) as namespace:
        await Acls(namespace).add(acls)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--seconds", type=float, default=1.0, help="of each measurement, after 1 s of warm-up")
    parser.add_argument("--acls", type=int, default=1000)
    arguments = parser.parse_args()
    samples: dict[tuple[Workload, str], list[Sample]] = defaultdict(list)
    with ExitStack() as stack:
        uri = stack.enter_context(bookies(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-acls-")))))
        asyncio.run(store_acls(uri, arguments.acls))
        systems = []
        for name, authorizer in (("none", ""), ("acls", "StandardAuthorizer")):
            options = "--namespace", f"/{name}", "-X", f"authorizer.class.name={authorizer}"
            process, servers = stack.enter_context(broker(uri, options=options))
            systems.append(System(name, servers, [process.pid]))
        for label in map(str, range(arguments.rounds)):
            systems.reverse()
            for work in WORKLOADS:
                for system in systems:
                    samples[work, system.name].append(system.measure(work, label, arguments.seconds))
    print(f"| Workload | No ACLs | {arguments.acls:,} ACLs | Ratio | CPU per record, µs |\n{'|---' * 5}|")
    for work in WORKLOADS:
        both = samples[work, "none"], samples[work, "acls"]
        paired = [secured.value / plain.value for plain, secured in zip(*both, strict=True)]
        rates = " | ".join(f"{statistics.median(each.value for each in side):,.0f}/s" for side in both)
        cpu = ", ".join(f"{statistics.median(each.cpu_us for each in side):.2f}" for side in both)
        print(
            f"| {work.name} | {rates} | {statistics.median(paired):.2f} ({min(paired):.2f}-{max(paired):.2f}) | {cpu} |"
        )
    print(f"load average: {os.getloadavg()[1]:.1f}")


if __name__ == "__main__":
    main()
