"""Three nodes with default settings write more than their disks hold. DISK_TURNS=5 sets how many times."""

import os
import shutil

import pytest

from tests.chaos.process import until
from tests.support.scale import scaled

from . import retained_load
from .hosts import MOUNT_POINT
from .nodes import note, three_hosts

pytestmark = [pytest.mark.long, pytest.mark.timeout(7200)]

DISK = 1 << 30
TURNS = float(os.environ.get("DISK_TURNS", scaled(1, 5)))


async def test_nodes_stay_writable_and_return_every_retained_record(tmp_path):
    async with three_hosts(tmp_path, disk_bytes=DISK) as cluster:
        await cluster.ready()
        servers, free = ",".join(f"{host.name}:9092" for host in cluster.hosts), []
        load = cluster.client.spawn("load", "python", "-I", retained_load.__file__, servers, DISK, TURNS)

        def has_ended():
            for host, node in cluster.nodes.items():
                free.append(shutil.disk_usage(host.path(MOUNT_POINT)).free)
                assert "is full" not in node.output()
            return not load.running

        await until(has_ended, "the load to end", seconds=7000, interval=2)
        assert await load.exit_code() == 0, load.output()
        note(f"at least {min(free) >> 20} MiB stayed free\n{load.output()}")
        for node in cluster.nodes.values():
            assert "by punching holes" in node.output()
            assert "Traceback" not in node.output()
