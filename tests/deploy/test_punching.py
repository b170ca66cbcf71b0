"""Holes in entry logs on real file systems, with power cuts and without a free block (BI-27)."""

import asyncio
import contextlib
import subprocess

import pytest

from bookkeeper.bookie.storage.engines import DB, ENGINES
from tests.chaos.process import until
from tests.support.programs import require
from tests.support.scale import scaled

from .hosts import WITH_TEST, Host, cut_power, require_hosts
from .network import Network
from .punching import CUTTING, MOMENTS

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800), pytest.mark.parametrize("file_system", ["ext4", "xfs"])]

PROGRAM = "python", "-m", "tests.deploy.punching"


@contextlib.asynccontextmanager
async def host_with_a_log(root, file_system, engine):
    require_hosts(file_system)
    with Network(0.0) as network:
        host = Host(root, "host1", network, file_system, disk_bytes=512 << 20)
        if file_system == "ext4":  # root would fill the reserved blocks too, and holes would only refill those
            await asyncio.to_thread(subprocess.run, [require("tune2fs"), "-m", "0", host.home / "disk.img"], check=True)
        try:
            await host.boot()
            await host.run(*PROGRAM, "write", engine)
            yield host
        finally:
            await host.switch_off()
            host.discard_disk()


async def cut_while_punching(host, step, engine, number):
    parent = "sh", "-c", '"$@" & wait', "sh", *WITH_TEST  # which can be killed while the program waits for the disk
    program = host.spawn(f"cut{number}", *parent, *PROGRAM, step, engine, number, host.disk_pid)
    await until(lambda: CUTTING in program.output() or not program.running, "the moment for the cut")
    assert CUTTING in program.output()
    await cut_power(host)
    await host.boot()


@pytest.mark.parametrize("engine", ENGINES)
async def test_a_power_cut_at_each_step_leaves_a_valid_log(file_system, engine, tmp_path):
    async with host_with_a_log(tmp_path, file_system, engine) as host:
        for number in range(scaled(1, 2) * len(MOMENTS)):
            await cut_while_punching(host, "cut", engine, number)
        await host.run(*PROGRAM, "finish", engine)


async def test_a_power_cut_damages_the_log_if_fillers_are_not_synced(file_system, tmp_path):
    """The control: the same cut and the same check must detect a missing sync."""
    for attempt in range(5):  # the disk may happen to store every filler
        async with host_with_a_log(tmp_path / str(attempt), file_system, DB) as host:
            await cut_while_punching(host, "cut_without_sync", DB, MOMENTS.index("half of the holes"))
            if "finds no record" in (await host.run(*PROGRAM, "verify", DB, check=False)).stdout:
                return
    pytest.fail("the power cuts damaged nothing")


@pytest.mark.parametrize("reserve_mb", [4, 0])
@pytest.mark.parametrize("engine", ENGINES)
async def test_a_disk_without_a_free_block_is_freed(file_system, engine, reserve_mb, tmp_path):
    async with host_with_a_log(tmp_path, file_system, engine) as host:
        await host.run("sync", "--file-system", "/var/lib")
        await host.run(*PROGRAM, "fill", engine, reserve_mb)
