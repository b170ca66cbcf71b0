"""The connector and the jobs on the oldest and the newest Spark release. Downloads from the package index."""

import os
import sys

import pytest

from .process import run

SUITES = ("typed", "read", "tables", "ingest", "ingest_exact", "s3", "offload", "jobs", "scrub", "to_table")


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("requirement", ["pyspark==4.0.*", "pyspark"], ids=["oldest", "newest"])
def test_spark_version(requirement, tmp_path):
    target = tmp_path / "packages"
    run(sys.executable, "-m", "pip", "install", "--target", target, requirement)
    path = os.pathsep.join(filter(None, (str(target), os.environ.get("PYTHONPATH"))))
    environ = {"PYTHONPATH": path, "SPARK_HOME": str(target / "pyspark"), "FULL_TESTS": "0", "SPARK_FULL": "0"}
    assert str(target) in run(sys.executable, "-c", "import pyspark; print(pyspark.__file__)", **environ)
    pytest_command = (sys.executable, "-m", "pytest", "-p", "no:cacheprovider", f"--basetemp={tmp_path / 'tmp'}")
    files = (f"tests/spark/test_{name}.py" for name in SUITES)
    run(*pytest_command, "--tb=short", "-m", "", "-k", "test_typed.py or not long", *files, **environ)
