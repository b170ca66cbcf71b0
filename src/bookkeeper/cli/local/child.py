"""Runs a command that must not outlive its parent: `python -m bookkeeper.cli.local.child PARENT COMMAND...`.

COMMAND is a `bookkeeper` subcommand, or `--exec` followed by any program. When the parent exits, even by SIGKILL, the
kernel sends the command SIGTERM, so a bookie shuts down cleanly. Without Linux's `prctl`, a watchdog process sends it.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys
import time

PR_SET_PDEATHSIG = 1
POLL_SECONDS = 0.5


def _start_watchdog(parent: int) -> None:
    """Fork a watchdog that terminates this process when `parent` exits. Unlike a thread, it survives `exec`."""
    command = os.getpid()
    if os.fork():
        return
    try:
        os.closerange(0, 3)  # readers of the command's output must see its end
        while os.getppid() == command:
            os.kill(parent, 0)
            time.sleep(POLL_SECONDS)
    except OSError:
        os.kill(command, signal.SIGTERM)
    finally:
        os._exit(0)


def main() -> None:
    parent = int(sys.argv.pop(1))
    prctl = getattr(ctypes.CDLL(None, use_errno=True), "prctl", None)
    if prctl is None or prctl(PR_SET_PDEATHSIG, signal.SIGTERM) != 0:
        _start_watchdog(parent)
    if os.getppid() != parent:  # the parent has exited already
        sys.exit(128 + signal.SIGTERM)
    if sys.argv[1:2] == ["--exec"]:
        os.execv(sys.argv[2], sys.argv[2:])  # the parent-death signal survives exec
    from ..main import main as command

    command()


if __name__ == "__main__":
    main()
