"""Runs the `sh` and `python` blocks of the README and the tutorial, each page in one shell.

`tests/spark/test_tutorial.py` also runs the tutorial's sections that need Spark.
"""

from tests.support.pages import check_quick_start


def test_quick_start(tmp_path):
    check_quick_start(tmp_path)
