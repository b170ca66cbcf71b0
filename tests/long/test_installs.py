"""The package works in fresh environments. These tests download from the package index."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path
from urllib.parse import quote

import pytest
from packaging.requirements import Requirement

from bookkeeper.testing import EmbeddedCluster
from tests.support.pages import check_quick_start
from tests.support.tables import FORMATS, rows

from .process import ROOT, run

pytestmark = pytest.mark.long

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
NO_COMPILER = {"CC": "/nonexistent/cc"}
TEST_TOOLS = ("pytest", "pytest-asyncio", "pytest-timeout", "hypothesis", "prometheus-client")
LIBRARY_TESTS = (
    "tests/conformance/test_ledgers.py",
    "tests/unit/http_api/test_http.py",
    "tests/unit/runtime/test_rocks.py",
    "tests/unit/cli/test_app.py",
    "tests/unit/cli/test_bad_input.py",
    "tests/unit/cli/test_shell.py",
    "tests/unit/client/reads/test_read_arrow.py",
    "tests/unit/protocol/test_digest.py",
    "tests/unit/protocol/test_protobuf.py",
    "tests/unit/spark/test_archive.py",
    "tests/unit/spark/test_record_arrays.py",
    "tests/unit/streams/test_entry.py",
    "tests/unit/streams/test_rows.py",
    "tests/unit/test_config.py",
    "tests/spark/test_tables.py",
)
"""Tests of the code that calls the dependencies."""


class Environment:
    """An empty virtual environment outside the source tree."""

    def __init__(self, directory, python=sys.executable):
        self.directory = directory
        self.python = directory / "venv" / "bin" / "python"
        run(python, "-m", "venv", directory / "venv")

    def install(self, *arguments, **environ):
        run(self.python, "-m", "pip", "install", "--no-compile", *arguments, **environ)

    def check_commands(self, build="compiled"):
        command = self.python.with_name("bookkeeper")
        imported = run(self.python, "-c", "import bookkeeper; print(bookkeeper.__file__)", cwd=self.directory)
        assert imported.startswith(str(self.directory / "venv")), "the checkout is in use: unset PYTHONPATH"
        versions = run(command, "version", cwd=self.directory)
        assert f"build {build}" in versions
        assert re.search(r"^commit [0-9a-f]{8}", versions, re.M)
        for words in ([], ["ledger"], ["stream", "append"], ["shell", "recover"]):
            assert "Usage" in run(command, *words, "--help", cwd=self.directory)
        source = self.directory / "input.txt"
        source.write_text("".join(f"line {number}\n" for number in range(5000)))
        assert "lost = 0" in run(command, "demo", source, cwd=self.directory)

    def check_quick_start(self):
        check_quick_start(self.directory, self.python.parent)

    def check_tests(self, *paths):
        self.install("--constraint", ROOT / "constraints.txt", *TEST_TOOLS)
        options = ("-p", "no:cacheprovider", "--tb=short", f"--basetemp={self.directory / 'tmp'}")
        run(self.python, "-m", "pytest", *options, *paths, FULL_TESTS="0", SPARK_FULL="0")


def requirements_of(*extras):
    """Yield the requirements of these extras, and of the extras that they include."""
    for extra in extras:
        for text in PROJECT["optional-dependencies"][extra]:
            requirement = Requirement(text)
            if requirement.name == PROJECT["name"]:
                yield from requirements_of(*requirement.extras)
            else:
                yield text


def lowest(requirements):
    """Pin requirements to their lowest declared versions."""
    return sorted({each.replace(">=", "==", 1) for each in requirements if ">=" in each})


def newest_python():
    """NEWEST_PYTHON if it is set, otherwise the newest interpreter on PATH or in pyenv."""
    if chosen := os.environ.get("NEWEST_PYTHON"):
        return chosen
    pyenv = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv"))
    for minor in range(30, sys.version_info.minor, -1):
        name = f"python3.{minor}"
        for python in (shutil.which(name), *pyenv.glob(f"versions/*/bin/{name}")):
            if python and subprocess.run([python, "-V"], capture_output=True, check=False).returncode == 0:
                return python
    return sys.executable


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    directory = tmp_path_factory.mktemp("dist")
    run("make", "wheel", f"PYTHON={sys.executable}", f"DIST={directory}")
    (built,) = directory.glob("*.whl")
    return built


def check_without_a_compiler(wheel, environment):
    """Only the environment's own programs are on PATH, and no dependency is built."""
    assert "-manylinux" in wheel.name
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(environment.python.parent))
        environment.install("--only-binary", ":all:", wheel)
        environment.check_commands()
        environment.install("--only-binary", ":all:", f"{wheel}[broker]", "confluent-kafka")
    environment.check_quick_start()


def test_install_from_a_wheel(wheel, tmp_path):
    assert f"-cp3{sys.version_info.minor}-" in wheel.name
    check_without_a_compiler(wheel, Environment(tmp_path))


def test_a_wheel_for_the_newest_python_needs_no_compiler(tmp_path):
    run("make", "wheel", f"PYTHON={newest_python()}", f"DIST={tmp_path}")
    (built,) = tmp_path.glob("*.whl")
    check_without_a_compiler(built, Environment(tmp_path, newest_python()))


def test_broken_compiler_builds_a_pure_wheel(tmp_path):
    environment = Environment(tmp_path)
    run(environment.python, "-m", "pip", "wheel", "--no-deps", "--wheel-dir", tmp_path, ROOT, CC="false")
    (built,) = tmp_path.glob("*-py3-none-any.whl")
    with zipfile.ZipFile(built) as archive:
        assert not [name for name in archive.namelist() if name.endswith(".so")]
    environment.install(built)
    environment.check_commands("uncompiled (compiling failed")


@pytest.mark.parametrize(
    ("environ", "build"),
    [({}, "compiled"), (NO_COMPILER, "uncompiled (it was built without a C compiler)")],
    ids=["compiler", "no_compiler"],
)
def test_install_from_a_git_url(tmp_path, environ, build):
    """This installs the last commit, not the working tree."""
    environment = Environment(tmp_path)
    url = f"git+file://localhost{quote(str(ROOT))}"
    environment.install(f"bookkeeper-ledger[broker,zookeeper] @ {url}", "confluent-kafka", **environ)
    run(environment.python, "-c", "import bookkeeper.metadata.stores.zookeeper", cwd=tmp_path)
    environment.check_commands(build)
    environment.check_quick_start()


@pytest.mark.parametrize("installer", ["uv", "pip"])
def test_make_creates_an_environment_with_a_working_pip(tmp_path, installer):
    run("make", "-C", ROOT, f"VENV={tmp_path}", f"PYTHON={sys.executable}", tmp_path / ".base", INSTALLER=installer)
    assert f"Installer: {installer}" in run(tmp_path / "bin" / "pip", "show", "--verbose", "bookkeeper-ledger")
    assert "Usage" in run(tmp_path / "bin" / "bookkeeper", "--help")


def test_lowest_declared_versions(wheel, tmp_path):
    environment = Environment(tmp_path)
    pins = lowest([*PROJECT["dependencies"], *requirements_of("etcd", "spark", "broker")])
    environment.install(f"{wheel}[broker,spark]", "confluent-kafka", *pins)
    environment.check_commands()
    environment.check_quick_start()
    environment.check_tests(*LIBRARY_TESTS)


def test_a_fresh_install_turns_json_into_a_table(wheel, tmp_path):
    """The table formats' libraries have their lowest declared versions, whose NumPy the newest PyArrow refuses."""
    environment = Environment(tmp_path)
    pins = lowest(requirements_of("delta-platform", "iceberg-platform"))
    environment.install(f"{wheel}[delta,iceberg]", *(each for each in pins if not each.startswith("pyarrow")))
    command, source = environment.python.with_name("bookkeeper"), tmp_path / "orders.jsonl"
    source.write_text('{"id": 1}\n{"id": 2, "paid": true}\n')
    with EmbeddedCluster(3) as cluster:
        run(command, "stream", "append", "orders", source, "--create", cwd=tmp_path, BOOKKEEPER_URI=cluster.uri)
        with pytest.raises(AssertionError, match="to keep NumPy 1, `pip install 'pyarrow==18"):
            run(command, "spark", "to-table", "orders", "refused", cwd=tmp_path, BOOKKEEPER_URI=cluster.uri)
        environment.install("pyarrow==18.*")
        for name in FORMATS:
            run(command, "spark", "to-table", "orders", name, "-f", name, cwd=tmp_path, BOOKKEEPER_URI=cluster.uri)
            assert rows(tmp_path / name, "id, paid") == [(1, None), (2, True)]


def test_the_platform_extras_leave_pyspark_alone(wheel, tmp_path):
    environment = Environment(tmp_path)
    environment.install("pyspark==3.5.*")
    environment.install(f"{wheel}[delta-platform,iceberg-platform]")
    assert run(environment.python, "-c", "import pyspark; print(pyspark.__version__)").startswith("3.5.")
    command, source = environment.python.with_name("bookkeeper"), tmp_path / "orders.jsonl"
    source.write_text('{"id": 1}\n')
    with EmbeddedCluster(3) as cluster:
        run(command, "stream", "append", "orders", source, "--create", cwd=tmp_path, BOOKKEEPER_URI=cluster.uri)
        for name in FORMATS:
            run(command, "spark", "to-table", "orders", name, "-f", name, cwd=tmp_path, BOOKKEEPER_URI=cluster.uri)
            assert rows(tmp_path / name, "id") == [(1,)]


def test_newest_python(tmp_path):
    environment = Environment(tmp_path, newest_python())
    environment.install(f"{ROOT}[spark,etcd]")  # a compiled wheel fits only one version of Python
    environment.check_commands()
    environment.check_tests(*LIBRARY_TESTS, "tests/unit/runtime", "tests/simulation/test_seeds.py")
