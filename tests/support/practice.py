"""The secure cluster of docs/start/practice-cluster.md, started and removed by that page's commands."""

import re
from contextlib import contextmanager

from bookkeeper.runtime.ports import free_port

from .pages import page, terminal
from .programs import require

PORTS = {"12379": 3, "19100": 36, "13180": 4, "19090": 4}
"""The first port and the length of each range that the page uses."""


@contextmanager
def practice_cluster(directory):
    """Yield the terminal in which the cluster runs."""
    require("etcd")
    text = page("start/practice-cluster.md")
    text, replaced = re.subn("|".join(PORTS), lambda port: str(free_port(PORTS[port[0]])), text)
    assert replaced == len(PORTS)
    start, clean_up = text.replace("/tmp/", f"{directory}/").split("## Clean up")
    with terminal(directory) as shell:
        shell.follow(start)
        yield shell
        shell.follow(clean_up)
