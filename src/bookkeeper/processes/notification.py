"""Reports this process's state to a service manager, by systemd's notification protocol (`sd_notify`)."""

from __future__ import annotations

import logging
import os
import socket

log = logging.getLogger(__name__)

VARIABLE = "NOTIFY_SOCKET"


def notify_ready() -> None:
    """Report readiness if a service manager expects it. Only the first call does; child processes never do."""
    if not (address := os.environ.pop(VARIABLE, "")):
        return
    try:
        send(address, b"READY=1")
    except OSError as error:
        log.warning("cannot report readiness to %s=%s: %s", VARIABLE, address, error)


def take_watchdog_timeout() -> float | None:
    """Return the timeout in seconds if a service manager's watchdog observes this process. Only the first call does."""
    if not os.environ.get(VARIABLE) or os.environ.get("WATCHDOG_PID") not in (None, str(os.getpid())):
        return None
    microseconds = os.environ.pop("WATCHDOG_USEC", "")
    return int(microseconds) / 1e6 if microseconds.isdecimal() else None


def send(address: str, message: bytes) -> None:
    """Send one notification. Raises `OSError`."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.settimeout(5)
        manager.sendto(message, "\0" + address[1:] if address.startswith("@") else address)
