"""Connects network namespaces through links with a delay, also on kernels without netem.

Takes a control file, and a process of each namespace. A packet goes to the namespace whose number, from 1, ends its
IPv4 destination. Prints a line once each namespace has its device.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import mmap
import os
import select
import struct
import sys
import time
from heapq import heappop, heappush
from pathlib import Path

DEVICE = "delayed"
_DELAY, _LIMIT = struct.Struct("d"), struct.Struct("II")
_QUEUE_SECONDS = 1.0
_TUNSETIFF, _TUN_WITHOUT_HEADERS = 0x400454CA, 0x1001


def set_round_trip(control: Path, ms: float) -> None:
    control.touch()
    with control.open("r+b") as file:
        file.write(_DELAY.pack(ms / 2000))
        file.truncate(_DELAY.size + _LIMIT.size)


def limit_machine(control: Path, number: int, bytes_per_second: int) -> None:
    """Give one machine a narrow link in each direction, which drops what overflows its queue. 0 ends that."""
    with control.open("r+b") as file:
        file.seek(_DELAY.size)
        file.write(_LIMIT.pack(number, bytes_per_second))


def open_device(pid: str) -> int:
    with Path(f"/proc/{pid}/ns/net").open("rb") as namespace:
        if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
            raise OSError(ctypes.get_errno(), "cannot enter a network namespace")
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), _TUN_WITHOUT_HEADERS))
    return device


def main(control: str, *pids: str) -> None:
    settings, busy_until = mmap.mmap(os.open(control, os.O_RDWR), 0), [0.0, 0.0]
    devices = [*map(open_device, pids)]
    packets: list[tuple[float, bytes]] = []
    os.nice(-10)  # a network does not wait for a CPU
    print(flush=True)
    while True:
        for device in select.select(devices, [], [], max(packets[0][0] - time.monotonic(), 0) if packets else None)[0]:
            packet = os.read(device, 1 << 16)
            if packet[0] >> 4 == 4 and 1 <= packet[19] <= len(devices):
                sent, (machine, rate) = time.monotonic(), _LIMIT.unpack_from(settings, _DELAY.size)
                if machine and machine in (packet[15], packet[19]):
                    if busy_until[is_incoming := machine == packet[19]] > sent + _QUEUE_SECONDS:
                        continue
                    sent = busy_until[is_incoming] = max(sent, busy_until[is_incoming]) + len(packet) / rate
                heappush(packets, (sent + _DELAY.unpack_from(settings)[0], packet))
        while packets and packets[0][0] <= time.monotonic():
            _, packet = heappop(packets)
            with contextlib.suppress(OSError):  # the device is not up yet
                os.write(devices[packet[19] - 1], packet)


if __name__ == "__main__":
    main(*sys.argv[1:])
