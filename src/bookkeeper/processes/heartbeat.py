"""Shows a supervisor, or systemd's watchdog, that this process's event loop runs (spec bookie-server §1.16).

systemd cannot tell a slow disk from a hang. So a thread feeds its watchdog, and judges the loop as a supervisor would.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress

from . import notification
from .hangs import HANG_SECONDS, HEARTBEAT_SECONDS, HangDetector
from .link import supervisor_link

log = logging.getLogger(__name__)


@contextmanager
def heartbeats() -> Iterator[None]:
    """Send heartbeats from the running loop during the block, if anything watches this process."""
    loop = asyncio.get_running_loop()
    with ExitStack() as stack:
        if link := supervisor_link():
            loop.add_reader(link.fileno(), link.accept)
            stack.callback(loop.remove_reader, link.fileno())
            stack.callback(loop.create_task(_repeat(link.send_heartbeat), name="heartbeat").cancel)
        elif timeout := notification.take_watchdog_timeout():
            heartbeat = threading.Event()
            arguments = (os.environ[notification.VARIABLE], min(timeout, HANG_SECONDS), heartbeat)
            threading.Thread(target=_feed_watchdog, args=arguments, name="watchdog", daemon=True).start()
            stack.callback(loop.create_task(_repeat(heartbeat.set), name="heartbeat").cancel)
        yield


async def _repeat(send: Callable[[], None]) -> None:
    while True:
        send()
        await asyncio.sleep(HEARTBEAT_SECONDS)


def _feed_watchdog(address: str, timeout: float, heartbeat: threading.Event) -> None:
    detector = HangDetector(os.getpid(), timeout)
    while not detector.hangs:
        with suppress(OSError):
            notification.send(address, b"WATCHDOG=1")
        heartbeat.clear()
        time.sleep(detector.interval)
        detector.check(had_heartbeat=heartbeat.is_set(), is_starting=notification.VARIABLE in os.environ)
    log.critical("the event loop has hung for %g s: asking the service manager to end this process", timeout)
    time.sleep(detector.interval)  # lets that line leave the output queue
    with suppress(OSError):  # the watchdog then expires by itself
        notification.send(address, b"WATCHDOG=trigger")
