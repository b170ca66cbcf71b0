"""A bookie's lifecycle: its phases, their transitions and their exit codes (spec bookie-server §1.11).

The first reason to stop decides the exit code, except that a failure during a clean shutdown replaces code 0.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum

from ..errors import ConfigurationError, FatalBookieError
from .host.exit_code import ExitCode


class Phase(Enum):
    """A phase of a bookie's lifecycle. The value is its name in spec bookie-server §1.11."""

    NEW = "new"
    STARTING = "starting"
    RECOVERING = "recovering"
    REGISTERING = "registering"
    SERVING = "serving"
    STOPPING = "stopping"
    FAILING = "failing"
    ENDED = "ended"


@dataclass(frozen=True, slots=True)
class Stage:
    """Describes one lifecycle phase of a bookie: its meaning, the phases that may follow, and its exit code."""

    meaning: str
    then: tuple[Phase, ...]
    """The phases that may follow."""
    exit_code: ExitCode | None
    """The process's exit code after an error in this phase; None in phases where the exit code is already set."""


LIFE: Mapping[Phase, Stage] = {
    Phase.NEW: Stage("`start` was not called", (Phase.STARTING,), ExitCode.SERVER_EXCEPTION),
    Phase.STARTING: Stage(
        "checks settings, directories, metadata store, identity, cookies, port and disks; opens the storage",
        (Phase.RECOVERING, Phase.FAILING),
        ExitCode.SERVER_EXCEPTION,
    ),
    Phase.RECOVERING: Stage(
        "replays the journals, checkpoints, starts new journal files, writes the DIRTY marker",
        (Phase.REGISTERING, Phase.FAILING),
        ExitCode.BOOKIE_EXCEPTION,
    ),
    Phase.REGISTERING: Stage(
        "serves requests and registers in the metadata store",
        (Phase.SERVING, Phase.STOPPING, Phase.FAILING),
        ExitCode.ZK_REG_FAIL,
    ),
    Phase.SERVING: Stage("registered and serving", (Phase.STOPPING, Phase.FAILING), ExitCode.BOOKIE_EXCEPTION),
    Phase.STOPPING: Stage(
        "unregisters, finishes adds, flushes, closes everything", (Phase.ENDED,), ExitCode.SERVER_EXCEPTION
    ),
    Phase.FAILING: Stage("drops connections, closes everything without a checkpoint", (Phase.ENDED,), None),
    Phase.ENDED: Stage("everything is closed or abandoned", (), None),
}
"""The bookie's lifecycle state machine: each phase's meaning, allowed transitions and exit code on failure. An invalid
setting exits with INVALID_CONF in any phase."""

SERVES = frozenset({Phase.REGISTERING, Phase.SERVING})
"""The phases in which the bookie serves requests. In these phases a shutdown begins at once; in earlier ones, startup
has to abort first."""

ENDS = frozenset({Phase.STOPPING, Phase.FAILING, Phase.ENDED})


class Life:
    """Tracks a bookie's lifecycle phase, and the exit code and error with which it stops."""

    def __init__(self) -> None:
        self.phase = Phase.NEW
        self.exit_code: ExitCode | None = None
        """The process's exit code; None until the bookie has a reason to stop."""
        self.failure: BaseException | None = None
        """The fatal error that stopped the bookie, if any."""

    def enter(self, phase: Phase) -> None:
        """Move to `phase`. Raises `FatalBookieError` to abort startup if the bookie was told to stop or has failed."""
        if phase not in ENDS and self.exit_code is not None:
            why = "it was stopped" if self.failure is None else str(self.failure)
            raise FatalBookieError(f"bookie startup aborted before {phase.value}: {why}") from self.failure
        assert phase in LIFE[self.phase].then, f"{self.phase} -> {phase}"
        self.phase = phase

    def exit_code_of(self, error: BaseException) -> ExitCode:
        """The process's exit code for an error raised in the bookie's current lifecycle phase, such as startup."""
        if self.exit_code is not None:
            return self.exit_code
        if isinstance(error, ConfigurationError):
            return ExitCode.INVALID_CONF
        code = LIFE[self.phase].exit_code
        assert code is not None, f"no exit code was recorded before {self.phase}"
        return code

    def ends_with(self, code: ExitCode) -> None:
        """Record the process's exit code, unless one is already set. The caller starts the shutdown."""
        if self.exit_code is None:
            self.exit_code = code

    def stop_failed(self) -> None:
        """Record that the shutdown failed, so that the process does not exit with 0."""
        if self.exit_code is ExitCode.OK:
            self.exit_code = LIFE[Phase.STOPPING].exit_code

    def __str__(self) -> str:
        return self.phase.value if self.exit_code is None else f"{self.phase.value}, exit code {int(self.exit_code)}"
