"""Keeps the import paths of the modules that were part of this package up to release 0.6.0.

An old path yields the same module object as the new one. Type checkers use the stubs at the old paths instead.
"""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType

_PREFIX = "bookkeeper.streams."
_HOMES = {
    "topics": "bookkeeper",
    "restoring": "bookkeeper",
    "namespace": "bookkeeper.namespace",
    "opening": "bookkeeper.namespace",
    "tools": "bookkeeper.namespace",
}


def _new_name(name: str) -> str | None:
    rest = name.removeprefix(_PREFIX)
    home = _HOMES.get(rest.partition(".")[0]) if rest != name else None
    return home and f"{home}.{rest}"


class MovedModules:
    """A finder and loader for `sys.meta_path`."""

    def find_spec(self, name: str, _path: object = None, _target: object = None, /) -> ModuleSpec | None:
        new = _new_name(name)
        return ModuleSpec(name, self, loader_state=new) if new and find_spec(new) else None  # type: ignore[arg-type]

    def create_module(self, _spec: ModuleSpec, /) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        sys.modules[module.__name__] = importlib.import_module(module.__spec__.loader_state)
