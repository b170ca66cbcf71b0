"""The exit codes of a bookie process (spec bookie-server §1.11)."""

from __future__ import annotations

from enum import IntEnum


class ExitCode(IntEnum):
    """Why the process exited. The first reason to stop decides the code."""

    OK = 0
    INVALID_CONF = 1
    """An invalid option or configuration file."""
    SERVER_EXCEPTION = 2
    """Startup failed because of the cookies, the directories, the port or the metadata store."""
    ZK_EXPIRED = 3
    """Auto-recovery lost its metadata session."""
    ZK_REG_FAIL = 4
    """Registration with the metadata store failed."""
    BOOKIE_EXCEPTION = 5
    """Journal, storage or disk failed; recovery from disk happens at the next start."""
