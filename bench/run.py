"""What every case uses to measure: temporary directories, shared servers, and alternating pairs."""

from __future__ import annotations

import argparse
import os
import platform
import shutil
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from typing import Any, TypeVar

from . import meter
from .report import number
from .results import Figures, Results
from .servers import OURS, System

T = TypeVar("T")
Part = Callable[["Run"], None]

STOLEN_SHARE = 0.01
"""The report names a part during which the hypervisor took more than this share of the cores' time, and over 1 s."""


class Run:
    def __init__(self, options: argparse.Namespace, results: Results, save: Callable[[], object]) -> None:
        self.options, self.results, self._save = options, results, save
        self._held = ExitStack()
        self._shared: dict[object, Any] = {}
        self._shared_held = ExitStack()
        self._directories: list[Path] = []

    @property
    def baseline(self) -> System:
        if self.options.baseline is None:
            raise ValueError("this part needs --baseline DIRECTORY")
        return System("baseline", checkout=self.options.baseline)

    @property
    def checkouts(self) -> tuple[System, ...]:
        """This checkout, and the baseline if there is one."""
        return (OURS,) if self.options.baseline is None else (OURS, self.baseline)

    def scaled(self, count: int, least: int = 1) -> int:
        return max(least, round(count * self.options.scale))

    def hold(self, resource: AbstractContextManager[T]) -> T:
        """Enter a context until the part ends."""
        return self._held.enter_context(resource)

    def directory(self) -> Path:
        """Return a new directory, which is deleted when the part ends."""
        directory = Path(self.hold(tempfile.TemporaryDirectory(prefix="data-", dir=self.options.directory)))
        self._directories.append(directory)
        return directory

    def shared(self, start: Callable[[Run], T]) -> T:
        """Return `start(self)`, which is called once. What it holds stays until a part fails or the run ends."""
        if start not in self._shared:
            of_part, self._held = self._held, self._shared_held
            try:
                self._shared[start] = start(self)
            finally:
                self._held = of_part
        return self._shared[start]

    def compare(self, row: str, sides: Mapping[str, Callable[[], Figures]], pairs: int | None = None) -> None:
        """Measure the sides in turn, each on quiet servers. The order is reversed in every other pair."""
        for pair in range(self.results.pairs(row), pairs or self.options.pairs):
            found = {}
            for side in reversed(list(sides)) if pair % 2 else sides:
                meter.wait_idle()
                found[side] = sides[side]()
            for side in sides:
                self._add(row, side, found[side])
            self._save()

    def record(self, row: str, figures: Figures, side: str = OURS.name) -> None:
        """Save a measurement that is not part of a pair."""
        self._add(row, side, figures)
        self._save()

    def _add(self, row: str, side: str, figures: Figures) -> None:
        self.results.rows.setdefault(row, {}).setdefault(side, []).append(figures)
        log(f"  {row}: {side}: " + "; ".join(f"{name} {number(value)}" for name, value in figures.items()))

    def perform(self, parts: Mapping[str, Part]) -> None:
        """Run the parts that have not finished with this many pairs."""
        pairs = sum(getattr(self.options, name, 0) for name in ("pairs", "java_pairs", "large_pairs"))
        with self._shared_held:
            for name, part in parts.items():
                if self.results.finished.get(name, -1) < pairs and self._attempt(name, part):
                    self.results.finished[name] = pairs
                self._save()

    def _attempt(self, name: str, part: Part) -> bool:
        log(name)
        began, stolen = time.monotonic(), meter.host_seconds()["stolen s"]
        self.results.failures.pop(name, None)
        evidence = ""
        try:
            with self._held:
                try:
                    part(self)
                except Exception:
                    evidence = self._keep_evidence()
                    raise
        except Exception as error:
            traceback.print_exc()
            self.results.failures[name] = f"{type(error).__name__}: {error}"[:500] + evidence
            self._shared.clear()
            self._shared_held.close()
        seconds, stolen = time.monotonic() - began, meter.host_seconds()["stolen s"] - stolen
        self.results.durations[name] = round(seconds, 1)
        if stolen > max(1.0, STOLEN_SHARE * seconds * (os.cpu_count() or 1)):
            self.results.notes.append(f"The hypervisor took {stolen:.1f} s of the cores' time during: {name}")
        return name not in self.results.failures

    def _keep_evidence(self) -> str:
        """Save the servers' logs from deletion, and say where they are and whether the disk was full."""
        kept = Path(self.options.directory) / "failed"
        logs = f"Any server logs are in {kept}"
        try:
            for directory in self._directories:
                for path in list(directory.rglob("*.txt")):
                    target = kept / path.relative_to(directory.parent)
                    target.parent.mkdir(parents=True, exist_ok=True)
                    path.rename(target)  # a copy could fail on a full disk
        except OSError as error:  # must not replace the part's own error
            logs = f"Not all server logs could be kept: {error}"
        disk = shutil.disk_usage(self.options.directory)
        return f" (The disk had {disk.free / 1e9:.1f} GB free. {logs}.)"


def log(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def environment(baseline: Path | None) -> str:
    """Byte-compile each checkout, and describe its commit and build, and the machine."""
    systems = [OURS, *([System("baseline", checkout=baseline)] if baseline else [])]
    machine = f"{platform.machine()}, {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}"
    text = "; ".join([machine, f"Python {platform.python_version()}", *map(_describe, systems)])
    if 0 < text.count("uncompiled") < len(systems):
        text += ". **Only one checkout is compiled: run `make compile` in the other.**"
    log(text)
    return text


def _describe(system: System) -> str:
    def output(*argv: str) -> str:
        done = subprocess.run(argv, cwd=system.checkout, env=system.environment(), capture_output=True, text=True)
        return done.stdout.strip() or "unknown"

    output(sys.executable, "-m", "compileall", "-q", "src")  # or one side could pay for this at every start
    commit = output("git", "describe", "--always", "--dirty", "--exclude=*")
    build = output(sys.executable, "-c", "from bookkeeper import compiled; print(compiled.describe())")
    return f"{system.name} at {commit}, {build}"
