"""The searches that detect mutations.

A search stops at its first detection. A failed run counts only if it passes without the mutation, and did not fail
merely because the patch no longer fits the code.
"""

from __future__ import annotations

import inspect
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from itertools import count, islice
from pathlib import Path
from typing import Any, Protocol

import pytest

from tests.chaos.process import REPOSITORY
from tests.simulation.scenario import play
from tests.simulator.checkers.history import Violation
from tests.simulator.runner import run_seed
from tests.simulator.workloads.combined.configuration import draw_combined
from tests.simulator.workloads.options import Options

Applied = Callable[[], AbstractContextManager[None]]

OUTDATED = re.compile(r"^(Attribute|Name|Import)Error|^TypeError: .*argument")
"""Matches the failure of a patch that was written for other code."""


class Search(Protocol):
    def detect(self, applied: Applied, first: int = 0, limit: int | None = None) -> str | None:
        """Describe the first detection among `limit` runs from seed `first` on, or return None."""


class Seeds:
    """Random runs of the simulation with `options`, of which one must report a violation that matches `violation`.

    `where` selects runs of the combined workload by their `Configuration`, to skip those that cannot reach the bug.
    """

    def __init__(
        self,
        workload: str = "ledgers",
        *,
        violation: str = "",
        where: Callable[[Any], object] | None = None,
        limit: int = 400,
        **options: Any,
    ) -> None:
        self.options, self._violation, self._where, self._limit = Options(workload, **options), violation, where, limit

    def seeds(self, first: int = 0) -> Iterator[int]:
        for seed in count(first):
            if self._where is None or self._where(draw_combined(random.Random(f"{seed}/configuration"), self.options)):
                yield seed

    def detect(self, applied: Applied, first: int = 0, limit: int | None = None) -> str | None:
        for runs, seed in enumerate(islice(self.seeds(first), limit or self._limit), 1):
            with applied():
                violation = run_seed(seed, self.options).violation
            if violation is None or run_seed(seed, self.options).violation is not None:
                continue
            assert not OUTDATED.search(violation), f"the patch is outdated: {violation}"
            if re.search(self._violation, violation):
                return f"run {runs}, seed {seed}: {violation.splitlines()[0]}"
        return None


class Script:
    """A scenario that must pass on the real code, and raise `error` with the mutation. `settings` go to `play`."""

    def __init__(
        self, scenario: Callable, error: type[Exception] = Violation, match: str = "", limit: int = 12, **settings: Any
    ) -> None:
        self._scenario, self._error, self._match, self._limit, self._settings = scenario, error, match, limit, settings

    def play(self, seed: int) -> None:
        play(self._scenario, seed=seed, **self._settings)

    def detect(self, applied: Applied, first: int = 0, limit: int | None = None) -> str | None:
        for runs, seed in enumerate(range(first, first + (limit or self._limit)), 1):
            self.play(seed)
            try:
                with applied():
                    self.play(seed)
            except self._error as error:
                if re.search(self._match, str(error)):
                    return f"run {runs}, seed {seed}: {(str(error) or repr(error)).splitlines()[0]}"
        return None


class BrokerScript(Script):
    """A test on the simulated brokers of the unit tests, which have their own seed."""

    def play(self, seed):
        with pytest.MonkeyPatch.context() as monkeypatch:
            wanted = inspect.signature(self._scenario).parameters.keys() & {"monkeypatch"}
            self._scenario(**dict.fromkeys(wanted, monkeypatch), **self._settings)


class GateCase:
    """A test of the gate that must pass on the real code, and fail with a message that matches `error` with `patch`.

    Each Python process of that test applies the patch as it starts, so the search does not use `applied`.
    """

    def __init__(self, test_id: str, error: str, patch: Callable) -> None:
        self.test_id, self._error = test_id, error
        self._hook = (
            f"import pytest\nfrom {patch.__module__} import {patch.__name__}\n{patch.__name__}(pytest.MonkeyPatch())\n"
        )

    def _run(self, hook: str) -> subprocess.CompletedProcess[str]:
        with tempfile.TemporaryDirectory() as directory:
            Path(directory, "sitecustomize.py").write_text(hook)
            environ = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
            environ |= {"PYTHONPATH": f"{directory}{os.pathsep}{REPOSITORY}", "BOOKKEEPER_COMPILED": "0"}
            command = [sys.executable, "-m", "pytest", "-x", "--tb=short", f"--basetemp={directory}/tmp", self.test_id]
            return subprocess.run(command, cwd=REPOSITORY, env=environ, text=True, capture_output=True)

    def detect(self, applied: Applied, first: int = 0, limit: int | None = None) -> str | None:
        broken = self._run(self._hook)
        assert "Error in sitecustomize" not in broken.stderr, f"the patch is outdated: {broken.stderr}"
        if broken.returncode == 0:
            return None
        errors = [line.removeprefix("E").strip() for line in broken.stdout.splitlines() if line.startswith("E ")]
        assert not any(map(OUTDATED.search, errors)), f"the patch is outdated: {errors}"
        found = [line for line in errors if re.search(self._error, line)]
        assert found, f"{self.test_id} fails for another reason: {errors or broken.stdout + broken.stderr}"
        sound = self._run("")
        assert sound.returncode == 0, f"{self.test_id} also fails without the mutation: {sound.stdout}"
        return found[0]


class Chaos:
    """A scenario of the chaos campaign on real processes, which must lose data. It needs a JDK.

    Each process disables `safeguard` itself, so the search does not use `applied`.
    """

    def __init__(self, safeguard: str, scenario: str) -> None:
        self._command = [sys.executable, "-m", "tests.chaos", "--revert", safeguard, scenario]

    def detect(self, applied: Applied, first: int = 0, limit: int | None = None) -> str | None:
        done = subprocess.run(self._command, cwd=REPOSITORY, text=True, capture_output=True)
        if done.returncode == 0:
            return None
        assert (done.returncode, "DATA LOSS" in done.stdout) == (1, True), done.stdout + done.stderr
        shutil.rmtree(re.search(r"logs in (\S+)", done.stdout)[1])
        return "data loss"
