"""Where servers listen, and what a local cluster takes from its environment."""

import asyncio
import socket
from pathlib import Path

import pytest

from bookkeeper.processes.cluster import LocalCluster
from bookkeeper.runtime.ports import free_port
from bookkeeper.runtime.real import RealRuntime


def listening_on(port):
    """The local addresses, as the kernel prints them, of the sockets that listen on a port."""
    rows = [line.split() for path in Path("/proc/net").glob("tcp*") for line in path.read_text().splitlines()[1:]]
    return [row[1].partition(":")[0] for row in rows if row[3] == "0A" and row[1].endswith(f":{port:04X}")]


async def test_a_local_cluster_keeps_to_loopback_and_its_own_directory(tmp_path, monkeypatch):
    monkeypatch.setenv("BK_metadataServiceUri", "memory://other")
    monkeypatch.setenv("BK_ledgerDirectories", str(tmp_path / "other"))
    monkeypatch.setenv("BK_httpServerEnabled", "true")
    http = free_port()
    async with LocalCluster(RealRuntime(), tmp_path, 1, settings={"httpServerPort": http}) as cluster:
        assert listening_on(cluster.bookies[0].port) == listening_on(http) == ["0100007F"]
    assert not (tmp_path / "other").exists()


async def test_the_wildcard_listener_accepts_ipv4_and_ipv6():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6")
    peers = asyncio.Queue()

    class Server(asyncio.Protocol):
        def connection_made(self, transport):
            peers.put_nowait(transport.get_extra_info("peername")[0])
            transport.close()

    listener = await RealRuntime().network.listen(None, 0, Server)
    try:
        for host in ("127.0.0.1", "::1"):
            with socket.create_connection((host, listener.port)):
                assert await peers.get() == host
    finally:
        await listener.close()
    assert listening_on(listener.port) == []
