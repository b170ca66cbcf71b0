"""A server whose event loop stops as its argument says, after which it reports that it has survived."""

import asyncio
import ctypes
import os
import signal
import sys
import threading
import time

from bookkeeper.cli.logs import log_warnings
from bookkeeper.cli.output import execute, print_line, print_ready


def deadlock():
    threading.Event().wait()


def spin():
    while True:
        pass


def hold_interpreter():
    ctypes.PyDLL(None).sleep(600)


def stop():
    os.kill(os.getpid(), signal.SIGSTOP)
    deadlock()


def ignore_signal():
    signal.signal(signal.SIGUSR2, signal.SIG_IGN)
    deadlock()


def wait_uninterruptibly():
    """Enter the state of a thread that waits for a disk: `posix_spawn` does while its child opens a FIFO."""
    opening = (os.POSIX_SPAWN_OPEN, 0, sys.argv[2], os.O_RDONLY, 0)
    os.posix_spawn("/bin/true", ["true"], {}, file_actions=[opening])


def replay():
    end = time.monotonic() + float(sys.argv[2])
    while time.monotonic() < end:
        pass


async def main(_runtime):
    if sys.argv[1] != "replay":
        print_ready("ready")
    await asyncio.sleep(0.5)
    globals()[sys.argv[1]]()
    print_line("survived")
    await asyncio.Event().wait()


if __name__ == "__main__":
    log_warnings()
    execute(main)
