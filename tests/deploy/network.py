"""A network between namespaces that delays and drops packets. It needs no netem, bridge or firewall in the kernel.

Each host has a TUN device and no other link, so nothing can leave. One thread forwards the packets.
"""

import contextlib
import ctypes
import fcntl
import math
import os
import select
import socket
import struct
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from heapq import heappop, heappush
from typing import NamedTuple

CLONE_NEWNET, TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x40000000, 0x400454CA, 0x1, 0x1000
INTERFACE, MTU = "eth0", 9000
QUEUE_SECONDS = 3


class Packet(NamedTuple):
    source: str
    destination: str
    port: int | None
    """The destination port of a TCP segment."""

    @classmethod
    def parse(cls, data):
        header = 4 * (data[0] & 0xF)
        port = int.from_bytes(data[header + 2 : header + 4]) if data[9] == socket.IPPROTO_TCP else None
        return cls(socket.inet_ntoa(data[12:16]), socket.inet_ntoa(data[16:20]), port)


def _open_device(pid):
    """Create a TUN device in the network namespace of a process. The calling thread stays in that namespace."""
    with open(f"/proc/{pid}/ns/net") as namespace:
        if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "cannot enter the host's network namespace")
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", INTERFACE.encode(), IFF_TUN | IFF_NO_PI))
    return device


class Network:
    """A context manager. Every packet takes `delay` seconds."""

    def __init__(self, delay=0.0):
        self._delay, self._devices, self._rules, self._in_flight = delay, {}, (), []
        self._lock, self._readable, self._running = threading.Lock(), select.epoll(), True
        self._thread = threading.Thread(target=self._forward, name="network", daemon=True)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._running = False
        self._thread.join()
        for address in list(self._devices):
            self.unplug(address)
        self._readable.close()

    def plug(self, address, pid):
        with ThreadPoolExecutor(1) as thread:
            device = thread.submit(_open_device, pid).result()
        with self._lock:
            self._devices[address] = device
            self._readable.register(device, select.EPOLLIN)

    def unplug(self, address):
        """Remove a host's device. Its peers get no notice, and their packets to it vanish."""
        with self._lock:
            if (device := self._devices.pop(address, None)) is not None:
                self._readable.unregister(device)
                os.close(device)

    def dropping(self, rule):
        """Drop every `Packet` for which `rule` is true."""
        return self._delaying(rule, lambda _: math.inf)

    def narrowing(self, rule, bytes_per_second):
        """Send those packets through one narrow link, which drops what overflows its queue."""
        busy_until = 0.0

        def seconds(size):
            nonlocal busy_until
            if busy_until > (now := time.monotonic()) + QUEUE_SECONDS:
                return math.inf
            busy_until = max(now, busy_until) + size / bytes_per_second
            return busy_until - now

        return self._delaying(rule, seconds)

    @contextlib.contextmanager
    def _delaying(self, rule, seconds):
        before, self._rules = self._rules, (*self._rules, (rule, seconds))
        try:
            yield
        finally:
            self._rules = before

    def _forward(self):
        while self._running:
            wait = self._in_flight[0][0] - time.monotonic() if self._in_flight else 0.1
            events = self._readable.poll(max(wait, 0))
            with self._lock:
                for device, _ in events:
                    if device in self._devices.values():
                        self._receive(device)
                while self._in_flight and self._in_flight[0][0] <= time.monotonic():
                    _, destination, data = heappop(self._in_flight)
                    with contextlib.suppress(KeyError, OSError):  # the host is off, or its link is not up yet
                        os.write(self._devices[destination], data)

    def _receive(self, device):
        try:
            data = os.read(device, MTU)
        except BlockingIOError:
            return
        if data[0] >> 4 == 4:
            packet = Packet.parse(data)
            delay = self._delay + sum(seconds(len(data)) for rule, seconds in self._rules if rule(packet))
            if delay < math.inf:
                heappush(self._in_flight, (time.monotonic() + delay, packet.destination, data))
