"""The choice between the binaries and the source."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import hatch_build
import pytest

import bookkeeper
from bookkeeper import compiled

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
