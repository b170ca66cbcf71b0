"""Repeats the tests of the etcd store, which otherwise use the distribution's etcd, on the release in the image."""

import os
import subprocess
import sys

import pytest

from bookkeeper.node.etcd.program import Program, dotted
from tests.support.newest_etcd import VERSION, newest_etcd
from tests.support.references import ROOT

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

PARTS = {
    "conformance": ["conformance"],
    "driver": ["unit/metadata", "unit/node"],
    "operations": [f"integration/test_{name}.py" for name in ("etcd_*", "external_etcd", "local_etcd", "admin*")],
}


@pytest.mark.parametrize("part", PARTS)
def test_the_stores_tests_pass(part, tmp_path_factory):
    environ = {key: value for key, value in os.environ.items() if not key.startswith("PYTEST_")}
    environ["PATH"] = f"{newest_etcd()}:{environ['PATH']}"
    assert dotted(Program.find(environ).version) == VERSION
    paths = [path for pattern in PARTS[part] for path in sorted((ROOT / "tests").glob(pattern))]
    options = ["-q", "-k", "etcd", "-m", "not interop", "--basetemp", tmp_path_factory.mktemp("e")]
    subprocess.run([sys.executable, "-m", "pytest", *options, *paths], cwd=ROOT, env=environ, check=True)
