"""`python -m tests.long.idle_nodes` prints the CPU time and memory of three idle nodes with join files and brokers."""

import asyncio
import tempfile
from pathlib import Path

from tests.integration.test_instances import children
from tests.support.joined import joined_cluster

SETTLE_SECONDS, SECONDS = 180, 120
"""A new node takes its first backup, and polls more often, in its first minutes."""


def cpu_seconds(node):
    """Return the CPU time of a node and its children, by command."""
    found = {}
    for process in (Path(f"/proc/{pid}") for pid in (node, *children(node))):
        words = (process / "cmdline").read_text().split("\0")
        command = next((each for each in words[1:] if each.isalpha() and each != "bookkeeper"), Path(words[0]).name)
        name = f"{command} ({process.name})"
        found[name] = sum(int(each.read_text().split()[0]) for each in process.glob("task/*/schedstat")) / 1e9
    return found


def memory_text(node):
    """Describe the memory of a node's Python processes together."""
    totals = dict.fromkeys(("Rss", "Pss", "Anonymous"), 0.0)
    for process in (Path(f"/proc/{pid}") for pid in (node, *children(node))):
        if (process / "comm").read_text().startswith("etcd"):
            continue
        for line in (process / "smaps_rollup").read_text().splitlines():
            name, _, size = line.partition(":")
            if name in totals:
                totals[name] += int(size.split()[0]) * 1024 / 1e6
    return ", ".join(f"{name} {megabytes:.0f} MB" for name, megabytes in totals.items())


async def main(root):
    async with joined_cluster(root, 3, "--broker") as cluster:
        await asyncio.sleep(SETTLE_SECONDS)
        before = {machine: cpu_seconds(machine.process.pid) for machine in cluster.machines}
        await asyncio.sleep(SECONDS)
        for machine, earlier in before.items():
            used = {name: (now - earlier[name]) / SECONDS for name, now in cpu_seconds(machine.process.pid).items()}
            print(f"{sum(used.values()):.1%} of a core:", ", ".join(f"{k} {v:.2%}" for k, v in used.items()))
            print(memory_text(machine.process.pid))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(main(Path(directory)))
