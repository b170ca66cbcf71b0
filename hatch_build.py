"""Compiles the data path with mypyc: as Hatch's hook for wheels, and in place as `python hatch_build.py`.

The hook also records the commit in the distribution.

If compiling fails, the package is still installed and reports the reason, unless BOOKKEEPER_COMPILED=1.
"""

from __future__ import annotations

import ast
import contextlib
import importlib.util
import json
import os
import runpy
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PACKAGE = Path(__file__).resolve().parent / "src" / "bookkeeper"
SUFFIX = EXTENSION_SUFFIXES[0]

_spec = importlib.util.spec_from_file_location("compiled", PACKAGE / "compiled.py")
assert _spec is not None
assert _spec.loader is not None
compiled = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(compiled)

PROBE_SOURCE = """
from librt.strings import BytesWriter
from librt.vecs import vec
from mypy_extensions import i64
BytesWriter().getvalue()
vec[i64]([0])
"""

# An isolated build lacks the dependencies. Ignoring them everywhere gives developers the same binaries as users.
SETUP = """
import sys
from setuptools import setup
from mypyc.build import mypycify
options = ["--config-file=", "--no-site-packages", "--ignore-missing-imports", "--follow-imports=silent"]
extensions = mypycify(options + sys.argv[1:], opt_level="2", debug_level="0", group_name="bookkeeper._data_path")
setup(name="native", packages=[], ext_modules=extensions, script_args=["-q", "build_ext", "--build-lib", "out"])
"""


def missing_tool() -> str | None:
    """Name what this machine lacks for compiling, if anything."""
    if not shutil.which(shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc")[0]):
        return "a C compiler"
    if not Path(sysconfig.get_path("include"), "Python.h").exists():
        return "Python's header files"
    return None


def imported_files(path: Path) -> Iterator[Path]:
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.ImportFrom) and node.level:
            origin = path.parents[node.level - 1].joinpath(*(node.module or "").split("."))
            for module in (origin, *(origin / alias.name for alias in node.names)):
                yield from filter(Path.is_file, (module.with_suffix(".py"), module / "__init__.py"))


def checksums(package: Path) -> dict[str, int]:
    """Cover the compiled modules and all that they import, because mypyc builds imported constants and types in."""
    found: set[Path] = set()
    pending = {package / source for source in (*compiled.SOURCES, "compiled.py")}
    while pending:
        found |= pending
        pending = {each for path in pending for each in imported_files(path)} - found - {package / "__init__.py"}
    return {path.relative_to(package).as_posix(): compiled.checksum(path) for path in sorted(found)}


def run_mypyc(target: Path) -> dict[str, Any]:
    """Put the binaries into `target` and return their manifest. Works on a copy, so edits meanwhile are detected."""
    if compiled.mode() == "0":
        return {"failure": f"it was built with {compiled.VARIABLE}=0"}
    if missing := missing_tool():
        return {"failure": f"it was built without {missing}"}
    print("compiling the data path with mypyc; this takes one to two minutes", file=sys.stderr)
    with tempfile.TemporaryDirectory() as work:
        copy, out = Path(work, "bookkeeper"), Path(work, "out")
        shutil.copytree(PACKAGE, copy, ignore=shutil.ignore_patterns("__pycache__", compiled.BINARIES))
        for package in (copy, copy / "broker"):
            (package / "__init__.py").write_text("")  # its imports would make mypy analyse the whole package
        (copy / f"{compiled.PROBE}.py").write_text(PROBE_SOURCE)
        sources = [f"bookkeeper/{source}" for source in (*compiled.SOURCES, f"{compiled.PROBE}.py")]
        if subprocess.run([sys.executable, "-c", SETUP, *sources], cwd=work, check=False).returncode:
            return {"failure": "compiling failed; `pip install -v` shows the cause"}
        binaries = {".".join(path.relative_to(out).parts): path for path in sorted(out.rglob(f"*{SUFFIX}"))}
        for name, path in binaries.items():
            shutil.copy(path, target / name)
        modules = [name.removesuffix(SUFFIX) for name in binaries]
        return {"suffix": SUFFIX, "modules": modules, "sources": checksums(copy)}


def build(target: Path) -> bool:
    """Replace the directory `target`. Returns whether it now holds binaries."""
    shutil.rmtree(target, ignore_errors=True)  # overwriting a binary would crash the processes that have mapped it
    target.mkdir()
    manifest = run_mypyc(target)
    (target / compiled.MANIFEST).write_text(json.dumps(manifest, indent=1))
    if failure := manifest.get("failure"):
        if compiled.mode() == "1":
            sys.exit(f"{compiled.VARIABLE}=1, but {failure}")
        print(f"bookkeeper will run uncompiled, which is slower: {failure}", file=sys.stderr)
    return not failure


def build_in_place() -> None:
    with contextlib.suppress(ImportError):
        compiled.current_binaries()
        return
    if compiled.mode() != "0":
        build(PACKAGE / compiled.BINARIES)


class CompileHook(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":
            build_in_place()
            return
        self._temporary = tempfile.TemporaryDirectory()
        self._record_commit(build_data)
        if self.target_name == "sdist":
            return
        target = Path(self._temporary.name, compiled.BINARIES)
        if build(target):
            build_data.update(pure_python=False, infer_tag=True)
        build_data["force_include"][str(target)] = f"bookkeeper/{compiled.BINARIES}"

    def _record_commit(self, build_data: dict[str, Any]) -> None:
        found = runpy.run_path(str(PACKAGE / "cli" / "commit.py"))
        record = Path(self._temporary.name, found["RECORD"])
        if not (PACKAGE / record.name).exists():  # a source distribution has it already
            record.write_text(found["commit"]() + "\n")
            prefix = "src/" if self.target_name == "sdist" else ""
            build_data["force_include"][str(record)] = f"{prefix}bookkeeper/{record.name}"

    def finalize(self, version: str, *_: object) -> None:
        if version != "editable":
            self._temporary.cleanup()


if __name__ == "__main__":
    build_in_place()
