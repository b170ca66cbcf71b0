"""The choice between the binaries and the source."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import bookkeeper
from bookkeeper import compiled
from tools import hatch_build

REPORT = """
from bookkeeper import compiled
from bookkeeper.protocol import codec
print(codec.COMPILED, compiled.describe())
"""


def report(path, mode="auto", more=""):
    environ = {**os.environ, "PYTHONPATH": str(path), compiled.VARIABLE: mode}
    done = subprocess.run([sys.executable, "-c", REPORT + more], env=environ, capture_output=True, text=True)
    return (done.stdout + done.stderr).strip()


@pytest.fixture
def package(tmp_path):
    """A copy of the compiled package, with only the files that the binaries depend on."""
    if hatch_build.missing_tool() or compiled.mode() == "0":
        assert not os.environ.get("REQUIRE_PROGRAMS"), "CI must test the compiled build"
        pytest.skip("needs the compiled build")
    try:
        compiled.current_binaries()
    except ImportError as error:
        pytest.fail(f"run `make compile`: {error}")
    original, copy = Path(compiled.PACKAGE), tmp_path / "bookkeeper"
    shutil.copytree(original / "_native", copy / "_native")
    for name in ("__init__.py", *json.loads((copy / "_native/manifest.json").read_text())["sources"]):
        (copy / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(original / name, copy / name)
    return copy


def test_variable_selects_the_build(package):
    assert report(package.parent) == "True compiled"
    assert report(package.parent, "0") == "False uncompiled (BOOKKEEPER_COMPILED=0)"
    assert report(package.parent, "yes").endswith("expected 0, 1 or auto")


@pytest.mark.parametrize("name", ["protocol/codec.py", "protocol/messages.py"])
def test_edit_to_a_compiled_module_or_its_import_takes_effect(package, name):
    path = package / name
    path.write_text(path.read_text() + "V3 = 33\n")
    assert (
        report(package.parent, more="print(codec.V3)") == f"False uncompiled ({name} has changed since the build)\n33"
    )
    assert f"ImportError: BOOKKEEPER_COMPILED=1, but {name} has changed" in report(package.parent, "1")


def test_unusable_binaries_fall_back_to_source(package):
    (library,) = package.glob("_native/*__mypyc*")
    library.write_bytes(b"for another system")
    assert report(package.parent).startswith("False uncompiled (the binaries do not load")
    library.unlink()
    assert report(package.parent) == "False uncompiled (no complete build was found)"


def test_package_runs_from_a_zip_file_as_spark_ships_it(package, tmp_path):
    archive = shutil.make_archive(str(tmp_path / "shipped"), "zip", tmp_path, package.name)
    assert report(archive).startswith("False uncompiled")


def test_missing_compiler_fails_the_build_only_on_request(tmp_path, monkeypatch):
    monkeypatch.setenv("CC", str(tmp_path / "cc"))
    monkeypatch.setenv(compiled.VARIABLE, "auto")
    monkeypatch.setattr(compiled, "PACKAGE", str(tmp_path))
    assert not hatch_build.build(tmp_path / "_native")
    with pytest.raises(ImportError, match="without a C compiler"):
        compiled.current_binaries()
    monkeypatch.setenv(compiled.VARIABLE, "1")
    with pytest.raises(SystemExit, match="without a C compiler"):
        hatch_build.build(tmp_path / "_native")


def test_public_classes_are_not_compiled():
    modules = {f"bookkeeper.{source.removesuffix('.py').replace('/', '.')}" for source in compiled.SOURCES}
    bases = [base for name in bookkeeper.__all__ for base in getattr(getattr(bookkeeper, name), "__mro__", ())]
    assert bookkeeper.LedgerWriter in bases
    assert [base for base in bases if base.__module__ in modules] == []


@pytest.fixture
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    return hatch_build.Cache()


def test_incomplete_cache_entry_is_replaced(cache):
    cache.get("key", lambda: b"first")
    os.truncate(cache.directory / "key", 34)
    assert cache.get("key", lambda: b"second") == cache.get("key", lambda: b"third") == b"second"


def test_unusable_cache_is_ignored(cache):
    cache.directory.touch()
    assert cache.get("key", lambda: b"result") == b"result"


def test_cache_evicts_the_least_recently_used(cache, monkeypatch):
    monkeypatch.setattr(hatch_build, "CACHE_BYTES", 2500)
    for time, key in enumerate("ab"):
        cache.get(key, lambda: bytes(1000))
        os.utime(cache.directory / key, (time, time))
    for key in "ac":
        cache.get(key, lambda: bytes(1000))
    assert sorted(os.listdir(cache.directory)) == ["a", "c"]


@pytest.mark.slow
@pytest.mark.skipif(bool(hatch_build.missing_tool()), reason="needs a C compiler")
def test_build_repeats_only_the_steps_whose_input_changed(cache, tmp_path, monkeypatch):
    source, steps, run = tmp_path / "source", [], hatch_build.Toolchain.run
    (source / "broker").mkdir(parents=True)
    files = {"a.c": "int a;", "b.c": "int b;", "shared.h": ""}

    def generate_c(work):
        steps.append("mypyc")
        for name, text in files.items():
            (work / name).write_text(text)
        return [{"name": "both", "sources": ["a.c", "b.c"], "include_dirs": [], "extra_compile_args": []}]

    def recording_run(self, *command):
        steps.extend(files.keys() & command)
        return run(self, *command)

    def build(python):
        steps.clear()
        (source / "compiled.py").write_text(python)
        return sorted(steps) if hatch_build.build(tmp_path / "_native") else None

    monkeypatch.setenv(compiled.VARIABLE, "auto")
    monkeypatch.setattr(hatch_build, "PACKAGE", source)
    monkeypatch.setattr(hatch_build, "generate_c", generate_c)
    monkeypatch.setattr(hatch_build.compiled, "SOURCES", ())
    monkeypatch.setattr(hatch_build.Toolchain, "run", recording_run)
    assert build("1") == ["a.c", "b.c", "mypyc"]
    assert build("1") == []
    assert build("2") == ["mypyc"]
    files["a.c"] = "long a;"
    assert build("3") == ["a.c", "mypyc"]
    files["shared.h"] = "extern int b;"
    assert build("4") == ["a.c", "b.c", "mypyc"]
    monkeypatch.setenv("CFLAGS", "-fno-inline")
    assert build("4") == ["a.c", "b.c", "mypyc"]
    files["a.c"] = "not C"
    assert build("5") is None
