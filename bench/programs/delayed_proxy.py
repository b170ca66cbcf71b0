"""A TCP proxy on loopback that delays each HTTP/1.1 request, and counts the requests and the responses' bytes.

Takes its own port, the server's port, the delay in milliseconds, and a file for the counts. A request begins with the
first bytes of a connection, and with the first bytes after a response.
"""

from __future__ import annotations

import asyncio
import mmap
import struct
import sys
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

HOST = "127.0.0.1"
CHUNK_BYTES = 1 << 20
_COUNTS = struct.Struct("QQQ")
_BYTES, _WRITES, _READS = range(3)


def downloaded_bytes(counter: Path) -> int:
    return int(_COUNTS.unpack(counter.read_bytes())[_BYTES])


def request_counts(counter: Path) -> tuple[int, int]:
    """Return the number of writes and listings, which have one price, and that of reads. Deletions are free."""
    return _COUNTS.unpack(counter.read_bytes())[_WRITES:]


def _add(counter: mmap.mmap, index: int, amount: int) -> None:
    counts = [*_COUNTS.unpack(counter)]
    counts[index] += amount
    _COUNTS.pack_into(counter, 0, *counts)


def _count_request(counter: mmap.mmap, line: bytes) -> None:
    if line.startswith(b"PUT") or b"list-type=" in line:
        _add(counter, _WRITES, 1)
    elif line.startswith((b"GET", b"HEAD")):
        _add(counter, _READS, 1)


async def relay(
    port: int, delay: float, counter: mmap.mmap, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter
) -> None:
    from_server, to_server = await asyncio.open_connection(HOST, port, limit=CHUNK_BYTES)
    is_between_requests = True

    async def pass_requests() -> None:
        nonlocal is_between_requests
        with closing(to_server), suppress(OSError):
            while data := await from_client.read(CHUNK_BYTES):
                if is_between_requests:
                    is_between_requests = False
                    _count_request(counter, data[:2000].partition(b"\r\n")[0])
                    await asyncio.sleep(delay)
                to_server.write(data)
                await to_server.drain()

    async def pass_responses() -> None:
        nonlocal is_between_requests
        with closing(to_client), suppress(OSError):
            while data := await from_server.read(CHUNK_BYTES):
                is_between_requests = True
                _add(counter, _BYTES, len(data))
                to_client.write(data)
                await to_client.drain()

    await asyncio.gather(pass_requests(), pass_responses())


async def serve(own_port: int, port: int, delay: float, counter: mmap.mmap) -> None:
    server = await asyncio.start_server(partial(relay, port, delay, counter), HOST, own_port, limit=CHUNK_BYTES)
    print("listening", flush=True)
    await server.serve_forever()


def main(own_port: str, port: str, ms: str, path: str) -> None:
    with Path(path).open("w+b") as file:
        file.truncate(_COUNTS.size)
        asyncio.run(serve(int(own_port), int(port), float(ms) / 1000, mmap.mmap(file.fileno(), 0)))


if __name__ == "__main__":
    main(*sys.argv[1:])
