"""Compiles the data path with mypyc: as Hatch's hook for wheels, and in place as `python tools/hatch_build.py`.

The C files are compiled concurrently. A cache holds complete builds by their Python source, and object files by their C
source. The hook also records the commit in the distribution.

If compiling fails, the package is still installed and reports the reason, unless BOOKKEEPER_COMPILED=1.
"""

from __future__ import annotations

import ast
import contextlib
import hashlib
import importlib.metadata
import importlib.util
import json
import marshal
import os
import runpy
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PACKAGE = Path(__file__).resolve().parents[1] / "src" / "bookkeeper"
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
GENERATE = """
import gc, json, pathlib, sys
gc.disable()
from mypyc.build import mypycify
options = ["--config-file=", "--no-site-packages", "--ignore-missing-imports", "--follow-imports=silent"]
extensions = mypycify(
    options + sys.argv[1:], opt_level="2", debug_level="0", multi_file=True, group_name="bookkeeper._data_path"
)
pathlib.Path("extensions.json").write_text(json.dumps([vars(each) for each in extensions]))
gc.freeze()
"""

CACHE_BYTES = 200 << 20


def digest(*parts: object) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()


class Cache:
    """Stores results by a digest of their inputs, and evicts the least recently used.

    Each entry starts with its checksum. So one that is damaged, or that another build is still writing, is only a miss.
    """

    def __init__(self) -> None:
        home = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
        self.directory = Path(home, "bookkeeper-build")

    def get(self, key: str, produce: Callable[[], bytes]) -> bytes:
        path = self.directory / key
        with contextlib.suppress(OSError):
            entry = path.read_bytes()
            if entry[:32] == hashlib.sha256(entry[32:]).digest():
                os.utime(path)
                return entry[32:]
        result = produce()
        with contextlib.suppress(OSError):
            self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            path.write_bytes(hashlib.sha256(result).digest() + result)
            self._evict()
        return result

    def _evict(self) -> None:
        size = 0
        for entry in sorted(os.scandir(self.directory), key=lambda each: -each.stat().st_mtime_ns):
            size += entry.stat().st_size
            if size > CACHE_BYTES:
                os.unlink(entry)


class Toolchain:
    """Runs the compiler and linker that setuptools would choose, in the directory `work`."""

    def __init__(self, work: Path) -> None:
        importlib.import_module("setuptools")  # provides distutils
        from distutils.ccompiler import new_compiler
        from distutils.sysconfig import customize_compiler

        customize_compiler(chosen := new_compiler())
        self.work = work
        self.compiler = [*chosen.compiler_so, *(f"-I{sysconfig.get_path(each)}" for each in ("include", "platinclude"))]
        self.linker = chosen.linker_so
        # The macros identify the target processor and the versions of the C library and Python.
        macros = self.run(*self.compiler, "-dM", "-E", "-include", "Python.h", "-xc", os.devnull)
        versions = self.run(*self.compiler, "--version"), importlib.metadata.version("mypy"), SUFFIX
        self.key = digest(chosen.compiler_so, self.linker, macros, versions, Path(__file__).read_bytes())

    def run(self, *command: str) -> bytes:
        return subprocess.check_output(command, cwd=self.work)

    def build(self, extensions: list[dict[str, Any]]) -> dict[str, bytes]:
        """Return the binary of each extension by its module's name."""
        headers = digest([path.read_bytes() for path in sorted(self.work.rglob("*.h"))])
        owners = {source: each for each in extensions for source in each["sources"]}
        largest_first = sorted(owners, key=lambda source: -(self.work / source).stat().st_size)
        cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
        pool = ThreadPoolExecutor(min(cores, 8))  # a container may have many cores but little memory
        try:
            results = pool.map(lambda source: self._compile(source, owners[source], headers), largest_first)
            for done, _ in enumerate(results, 1):
                if done % 10 == 0 or done == len(owners):
                    print(f"compiled {done} of {len(owners)} C files", file=sys.stderr)
            return dict(pool.map(self._link, extensions))
        finally:
            pool.shutdown(cancel_futures=True)

    def _compile(self, source: str, extension: dict[str, Any], headers: str) -> None:
        flags, output = extension["extra_compile_args"], self.work / f"{source}.o"

        def produce() -> bytes:
            includes = (f"-I{each}" for each in extension["include_dirs"])
            self.run(*self.compiler, *includes, *flags, "-c", source, "-o", str(output))
            return output.read_bytes()

        key = digest(self.key, flags, headers, source, (self.work / source).read_bytes())
        output.write_bytes(Cache().get(key, produce))

    def _link(self, extension: dict[str, Any]) -> tuple[str, bytes]:
        output = extension["name"] + SUFFIX
        self.run(*self.linker, *(f"{source}.o" for source in extension["sources"]), "-o", output)
        return extension["name"], (self.work / output).read_bytes()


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


def generate_c(work: Path) -> list[dict[str, Any]]:
    """Translate the copy of the package in `work`, and return the attributes of each setuptools extension."""
    print("compiling the data path with mypyc; this takes about a minute", file=sys.stderr)
    sources = [f"bookkeeper/{source}" for source in (*compiled.SOURCES, f"{compiled.PROBE}.py")]
    environ = os.environ | {"PYTHONHASHSEED": "0"}  # the same source must give the same C
    subprocess.run([sys.executable, "-c", GENERATE, *sources], cwd=work, env=environ, check=True)
    library, *shims = json.loads((work / "extensions.json").read_text())
    library["include_dirs"].append("build/bookkeeper")  # mypyc omits it for a group inside a package
    # As one file, mypyc's runtime library parses Python's headers only once.
    runtime = [source for source in library["sources"] if "__native" not in source]
    (work / "runtime.c").write_text("".join((work / source).read_text() for source in runtime))
    library["sources"] = ["runtime.c", *(source for source in library["sources"] if source not in runtime)]
    return [library, *shims]


def run_mypyc(target: Path) -> dict[str, Any]:
    """Put the binaries into `target` and return their manifest. Works on a copy, so edits meanwhile are detected."""
    if compiled.mode() == "0":
        return {"failure": f"it was built with {compiled.VARIABLE}=0"}
    if missing := missing_tool():
        return {"failure": f"it was built without {missing}"}
    with tempfile.TemporaryDirectory() as work:
        copy = Path(work, "bookkeeper")
        shutil.copytree(PACKAGE, copy, ignore=shutil.ignore_patterns("__pycache__", compiled.BINARIES))
        for package in (copy, copy / "broker"):
            (package / "__init__.py").write_text("")  # its imports would make mypy analyse the whole package
        (copy / f"{compiled.PROBE}.py").write_text(PROBE_SOURCE)
        sources = checksums(copy)
        try:
            tools = Toolchain(Path(work))
            key = digest(tools.key, {name: (copy / name).read_bytes() for name in sources})
            binaries = marshal.loads(Cache().get(key, lambda: marshal.dumps(tools.build(generate_c(tools.work)))))
        except (subprocess.CalledProcessError, OSError) as error:
            if isinstance(error, OSError):  # a tool that ran has printed its own message
                print(error, file=sys.stderr)
            return {"failure": "compiling failed; `pip install -v` shows the cause"}
    for name, binary in binaries.items():
        (target / (name + SUFFIX)).touch(0o755)
        (target / (name + SUFFIX)).write_bytes(binary)
    return {"suffix": SUFFIX, "modules": sorted(binaries), "sources": sources}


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
    try:
        build_in_place()
    except KeyboardInterrupt:
        sys.exit(130)
