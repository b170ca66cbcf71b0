"""Each demo on its default input."""

import sys

import pytest

from .process import run

pytestmark = pytest.mark.long


@pytest.mark.parametrize("demo", ["demo", "demo-heal", "spark demo", "spark demo-pipeline"])
def test_the_demo_loses_nothing(demo, tmp_path):
    assert "lost = 0" in run(sys.executable, "-m", "bookkeeper", *demo.split(), cwd=tmp_path)
