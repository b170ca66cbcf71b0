"""The registry of mutations. Every other module of this package adds to it with the `mutation` decorator."""

from __future__ import annotations

import importlib
import pkgutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

import pytest

from bookkeeper.client.adds.encoding import add_encoder

from .searches import Search

Patch = Callable[[pytest.MonkeyPatch], None]


class Stage(Enum):
    """When a mutation's searches run."""

    STANDARD = auto()
    """In the gate. The search takes seconds."""
    LONG = auto()
    """In the release set."""
    MANUAL = auto()
    """Only in `make mutations`."""
    RARE = auto()
    """Only in `make mutations`, where a miss is expected."""


@dataclass(frozen=True)
class Mutation:
    """One deliberate bug. Each of its searches must detect it."""

    name: str
    patch: Patch
    searches: tuple[Search, ...]
    stage: Stage

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Patch the code for the duration of the block."""
        add_encoder.cache_clear()  # an encoder keeps the methods that its digest had when it was made
        try:
            with pytest.MonkeyPatch.context() as monkeypatch:
                self.patch(monkeypatch)
                yield
        finally:
            add_encoder.cache_clear()


_registered: dict[str, Mutation] = {}


def mutation(*searches: Search, stage: Stage = Stage.LONG, name: str = "") -> Callable[[Patch], Patch]:
    """Register a patch function, by default under its own name."""

    def register(patch: Patch) -> Patch:
        key = name or patch.__name__
        assert searches, f"{key} has no search"
        assert key not in _registered, f"{key} is registered twice"
        _registered[key] = Mutation(key, patch, searches, stage)
        return patch

    return register


def mutations() -> dict[str, Mutation]:
    """Return all mutations by name, in a fixed order."""
    for module in pkgutil.iter_modules([str(Path(__file__).parent)]):
        if not module.name.startswith(("_", "test_")):
            importlib.import_module(f"{__package__}.{module.name}")
    return dict(sorted(_registered.items(), key=lambda item: item[1].patch.__module__))


def mutated(name: str):
    """Return a context manager that applies one mutation, for a directed test."""
    return mutations()[name].applied()


def returning(value):
    """Return a coroutine function that ignores its arguments and returns `value`."""

    async def constant(*_, **__):
        return value

    return constant
